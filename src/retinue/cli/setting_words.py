"""Settings among a subcommand's arguments: `NAME=VALUE` is an environment variable, and any name works as an option."""

import argparse
import re
from collections.abc import Collection, Iterable
from pathlib import Path

from retinue.plumbing.settings import PREFIX, named, unknown_setting

FOLLOWER_COUNT_NAMES = (f"{PREFIX}FOLLOWER_COUNT", "FOLLOWER_COUNT")

_USERS_TEXT = {"KEY", "PREFIX", "NAME=VALUE", "NAME=ROLE"}
"""The arguments that are a user's text. A subcommand that has one of them takes no variables."""

_ASSIGNMENT = re.compile(r"([A-Za-z][\w-]*)=(.*)", re.DOTALL)


def split_variables(words: Iterable[str], parser: argparse.ArgumentParser) -> tuple[list[str], dict[str, str]]:
    """Split a subcommand's words into the arguments for its `parser`, and the environment variables that they set.

    Raises `SettingsError` for an assignment to an unknown name, unless that word may be another argument.
    """
    options = parser._option_string_actions
    positionals = {action.metavar for action in parser._actions if not action.option_strings}
    is_strict = positionals <= {"NODE"} or parser.get_default("takes_settings")
    arguments: list[str] = []
    variables: dict[str, str] = {}
    remaining = iter(words)
    for word in remaining:
        # An option's value and a file's name may look like an assignment.
        is_value = bool(arguments) and arguments[-1] in options and options[arguments[-1]].nargs != 0
        assignment = None if is_value or positionals & _USERS_TEXT else _ASSIGNMENT.fullmatch(word)
        if word == "--":
            arguments += [word, *remaining]
        elif assignment is None or Path(word).exists():
            arguments.append(word if is_value else _with_own_flag(word, options.keys()))
        elif variable := _variable(assignment[1]):
            variables[variable] = assignment[2]
        elif is_strict:
            raise unknown_setting(assignment[1], "follower_count")
        else:
            arguments.append(word)
    return arguments, variables


def _variable(name: str) -> str | None:
    """The environment variable for a name of a setting: that name in capitals if it is one, else the setting's own."""
    capitals, setting = name.upper().replace("-", "_"), named(name)
    if setting is None:
        return capitals if capitals in FOLLOWER_COUNT_NAMES else None
    return capitals if capitals in setting.environment else setting.environment[0]


def _with_own_flag(word: str, flags: Collection[str]) -> str:
    """Replace another name of a setting in an option, as in `--quorum-size=2`, if `flags` has the setting's own."""
    flag, equals, value = word.partition("=")
    if not flag.startswith("--") or flag in flags or _variable(flag[2:]) is None:
        return word
    own = setting.flag if (setting := named(flag[2:])) else "--follower-count"
    return own + equals + value if own in flags else word
