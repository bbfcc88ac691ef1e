"""Setting a directory aside: its contents get a new name, and nothing is deleted."""

import itertools
import os
from datetime import UTC, datetime
from pathlib import Path

from retinue.errors import DataDirError
from retinue.plumbing.files import entries, make_directory, move

_INSIDE = "retinue.aside-"
_UNFINISHED = ".retinue-aside"


def contents(directory: Path) -> list[Path]:
    """The entries of a directory, except those that were set aside within it."""
    return [each for each in entries(directory) if not each.name.startswith(_INSIDE)]


def is_interrupted(directory: Path) -> bool:
    """Whether `set_aside` has begun to empty this directory, and must be called again."""
    return os.path.isdir(directory / _UNFINISHED)  # noqa: PTH112 - never raises


def set_aside(directory: Path, first: str) -> Path | None:
    """Rename a directory, and return its new path; `None` if it is missing or empty. Raises `DataDirError`.

    A mount point, a symbolic link, and a directory whose parent is not writable stay in place. Their entries move into
    a subdirectory instead. The entry named `first` moves first, so the others must mean nothing without it.
    """
    try:
        if not (directory.is_dir() and contents(directory)):
            return None
        if not (directory.is_symlink() or is_interrupted(directory)):
            try:
                return _renamed(directory, f"{directory.name}.aside-")
            except OSError:
                if not directory.exists():  # It was the sync that failed.
                    raise
        unfinished = directory / _UNFINISHED
        make_directory(unfinished)
        for entry in sorted({*contents(directory)} - {unfinished}, key=lambda entry: entry.name != first):
            move(entry, unfinished / entry.name)
        return _renamed(unfinished, _INSIDE)
    except OSError as error:
        raise DataDirError(
            f"{error.filename or directory} cannot be set aside ({error.strerror}): correct that, and run this again."
        ) from None


def _renamed(directory: Path, prefix: str) -> Path:
    name = f"{prefix}{datetime.now(UTC):%Y%m%dT%H%M%SZ}"
    names = itertools.chain([name], (f"{name}-{number}" for number in itertools.count(2)))
    return move(directory, next(each for each in map(directory.with_name, names) if not each.exists()))
