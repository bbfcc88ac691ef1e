"""The other ways to write a setting's option: `WRITE_QUORUM=2` and `--quorum-size 2` mean `--write-quorum 2`."""

import argparse
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from retinue.plumbing.settings import PREFIX, named, unknown_setting

FOLLOWER_COUNT_NAMES = (f"{PREFIX}FOLLOWER_COUNT", "FOLLOWER_COUNT")

_WORD = re.compile(r"(?P<dashes>--)?(?P<name>[A-Za-z][\w-]*)(?:=(?P<value>.*))?", re.DOTALL)


def with_own_options(words: Iterable[str], options: Mapping[str, argparse.Action], *, is_strict: bool) -> Iterator[str]:
    """A subcommand's arguments, in which each name of a setting is replaced by the option that it has among `options`.

    With `is_strict`, an assignment to an unknown name raises `SettingsError`.
    """
    remaining, is_value = iter(words), False
    for word in remaining:
        if word == "--":
            yield from (word, *remaining)
            return
        # An option's value and a file's name may look like an assignment.
        stays = is_value or word in options or Path(word).exists()
        own = word if stays else _own_option(word, options, is_strict=is_strict)
        is_value = own in options and options[own].nargs != 0
        yield own


def _own_option(word: str, options: Mapping[str, argparse.Action], *, is_strict: bool) -> str:
    match = _WORD.fullmatch(word)
    if match is None or not (match["dashes"] or match["value"] is not None):
        return word
    name, value = match["name"], match["value"]
    setting = named(name)
    is_count = name.upper().replace("-", "_") in FOLLOWER_COUNT_NAMES
    flag = setting.flag if setting is not None else "--follower-count" if is_count else None
    if flag is None and not match["dashes"] and is_strict:
        raise unknown_setting(name, "follower_count")
    if flag is None or flag not in options:
        return word
    if value is None:
        return flag
    if setting is not None and isinstance(options[flag], argparse.BooleanOptionalAction):
        return flag if setting.read(name, value) else f"--no-{flag[2:]}"
    return f"{flag}={value}"
