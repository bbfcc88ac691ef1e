"""Finished measurements. A run keeps them in its folder, where later runs find them by a fingerprint of their input."""

import functools
import hashlib
import json
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from retinue import lab
from retinue.lab.grader.handout import absolute
from retinue.lab.grader.result import Checked
from retinue.lab.reports.folder import not_writable, write_file
from retinue.plumbing.files import make_directory

FINISHED = ".finished"
HASHED_BYTES = 64 << 20
"""The largest file whose content is hashed. A larger one is identified by its size and modification time."""

_SKIPPED = (".git", "__pycache__", ".DS_Store")
_NOT_MEASURED = ("name", "grading", "report", "folder", "is_reused")


def fingerprint(project: Path, options: object, runs: Path) -> str:
    """A hash of the project's path and files, these options, and the code that checks it.

    The folder `runs` is left out, in case it is inside the project.
    """
    root = project.parent if os.path.isfile(project) else project  # noqa: PTH113 - never raises
    return _hash([absolute(project), options, _own_code(), *_files(root, runs)])


def _hash(parts: object) -> str:
    return hashlib.sha256(ascii(parts).encode()).hexdigest()[:32]


@functools.cache
def _own_code() -> str:
    return _hash([*_files(Path(lab.__file__).parent, None)])


def _files(root: Path, runs: Path | None) -> Iterator[tuple[Path, object]]:
    """Each entry below a folder, with what identifies its content. Links are not followed."""
    left_out = runs and os.path.realpath(runs)
    top = os.path.realpath(root)
    for place, folders, files in os.walk(top):
        folders[:] = sorted(name for name in folders if name not in _SKIPPED and f"{place}/{name}" != left_out)
        for path in (Path(place, name) for name in (*folders, *sorted(files)) if name not in _SKIPPED):
            try:
                yield path.relative_to(top), _content(path)
            except OSError as error:
                yield path.relative_to(top), error.errno


def _content(path: Path) -> object:
    status = path.lstat()
    if not stat.S_ISREG(status.st_mode):
        return path.readlink() if path.is_symlink() else stat.S_IFMT(status.st_mode)
    if status.st_size > HASHED_BYTES:
        return status.st_size, status.st_mtime_ns
    with path.open("rb") as file:
        return status.st_mode & stat.S_IXUSR, hashlib.file_digest(file, "sha256").hexdigest()


def _as_fields(checked: Checked) -> dict[str, Any]:
    fields = msgspec.structs.asdict(checked)
    return {name: msgspec.to_builtins(value) for name, value in fields.items() if name not in _NOT_MEASURED}


def _from_fields(fields: dict[str, Any], name: str) -> Checked:
    return msgspec.convert(fields | {"name": name}, Checked)


def with_texts(checked: Checked, change: Callable[[str], str]) -> Checked:
    """A copy of a result in which `change` has been applied to every text except the name."""

    def changed(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: each if key == "png" else changed(each) for key, each in value.items()}
        if isinstance(value, list | tuple):
            return [*map(changed, value)]
        return change(value) if isinstance(value, str) else value

    return _from_fields(changed(_as_fields(checked)), checked.name)


def save(run: Path, key: str, checked: Checked) -> None:
    """Keep a measurement under its fingerprint. Raises `SettingsError`."""
    try:
        make_directory(run / FINISHED, mode=None)
    except OSError as error:
        raise not_writable(run, error) from None
    write_file(run / FINISHED, f"{key}.json", json.dumps(_as_fields(checked)).encode())


def find(runs: Path, key: str, name: str) -> Checked | None:
    """The latest measurement with this fingerprint in any run below `runs`. A damaged one does not count."""
    found = []
    for file in runs.glob(f"*-check*/{FINISHED}/{key}.json"):
        with suppress(OSError, ValueError, TypeError, msgspec.ValidationError):
            found.append(_from_fields(json.loads(file.read_bytes()), name))
    return max(found, key=lambda checked: checked.measured_at, default=None)
