"""The handout: a folder with one project's results, for its author. It reveals no path of the grader's machine."""

import os
import re
import unicodedata
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

import retinue
from retinue.lab.grader import graders, page
from retinue.lab.grader.compose import scratch
from retinue.lab.grader.result import Checked
from retinue.lab.reports.folder import not_writable, write_file
from retinue.plumbing.escaping import escape_controls
from retinue.plumbing.files import make_directory

LOGS = "logs"
NAME_CHARS = 60

_COLOURS = re.compile(r"\x1b\[[0-9;]*m")


def absolute(given: Path) -> Path:
    """The absolute form of a path, without resolving symbolic links."""
    return Path(os.path.abspath(given))  # noqa: PTH100


def folder_names(projects: Sequence[Path]) -> list[str]:
    """A folder name for each project, made of as much of its path as tells the projects apart.

    The names are distinct on a case-insensitive file system too.
    """
    paths = [absolute(path.parent if os.path.isfile(path) else path) for path in projects]  # noqa: PTH113 - never raises
    depth = 1
    while len({path.parts[-depth:] for path in paths}) < len({*paths}):
        depth += 1
    names: dict[str, str] = {}
    for path in paths:
        text = unicodedata.normalize("NFC", "-".join(path.parts[1:][-depth:]))
        name = stem = re.sub(r"[^\w .,+@()-]", "_", text)[:NAME_CHARS].strip(" .-") or "project"
        number = 1
        while name.casefold() in names:
            number += 1
            name = f"{stem}-{number}"
        names[name.casefold()] = name
    return [*names.values()]


def path_remover(project: Path) -> Callable[[str], str]:
    """A function that rewrites this machine's paths in a text: relative to the project, or as `~` or `$TMPDIR`."""
    root = Path(os.path.realpath(project.parent if os.path.isfile(project) else project))  # noqa: PTH113
    places = {parent: "/".join([".."] * up) for up, parent in enumerate(root.parents, 1)}
    places |= {Path.home(): "~", scratch.parent(): "$TMPDIR", Path(retinue.__file__).parent: "retinue", root: "."}
    # A folder such as /home or /tmp reveals nothing, and containers have it too.
    names = {str(place): name for place, name in places.items() if len(place.parts) > 2}
    longest_first = "|".join(map(re.escape, sorted(names, key=len, reverse=True)))
    pattern = re.compile(rf"(?:{longest_first})(?![\w-]|\.\w)")
    return lambda text: pattern.sub(lambda match: names[match[0]], text) if names else text


def write_handout(folder: Path, checked: Checked, name: str) -> None:
    """Write the report, as a page and as JSON, and the logs, with `name` for the project. Raises `SettingsError`."""
    own = [msgspec.structs.replace(checked, name=name, report="", folder="", is_reused=False)]
    try:
        make_directory(folder / LOGS if checked.logs else folder, mode=None)
    except OSError as error:
        raise not_writable(folder, error) from None
    for service, text in checked.logs.items():
        lines = _COLOURS.sub("", text).expandtabs().splitlines()
        content = "".join(f"{escape_controls(line)}\n" for line in lines)
        write_file(folder / LOGS, f"{service}.log", content.encode())
    write_file(folder, "report.json", graders.as_json(own).encode())
    page.write_report(folder, own)
