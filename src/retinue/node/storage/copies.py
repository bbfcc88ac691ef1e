"""The copy of damaged files in a data directory, and the record of how often its store was healed.

A directory keeps only one such copy. Functions raise `OSError`.
"""

import errno
import os
import shutil
import time
from contextlib import suppress
from pathlib import Path

import msgspec

from retinue.node.storage.directory import COPY_NAME, DATABASE_NAME, STORE_FILES, DataDirectory
from retinue.node.storage.wal import HEADER_BYTES, is_empty, size_of, wal_of
from retinue.node.storage.watermark import WATERMARK_NAME
from retinue.plumbing.files import make_directory, replace_file, replacing

MAX_HEALINGS, WITHIN_S = 3, 3600
"""A disk that has needed so many healings in this time counts as failing."""

_RECORD_NAME = "damage.json"
_SPARE_BYTES = 1 << 20


class _Record(msgspec.Struct):
    what: str
    times_s: list[float]


def _read_record(data_dir: Path) -> _Record:
    with suppress(OSError, ValueError, msgspec.MsgspecError):
        return msgspec.json.decode((data_dir / COPY_NAME / _RECORD_NAME).read_bytes(), type=_Record)
    return _Record("", [])


def _recent_times(data_dir: Path) -> list[float]:
    return [each for each in _read_record(data_dir).times_s if abs(time.time() - each) < WITHIN_S]


def last_damage(data_dir: Path) -> str:
    """What the last healing had found; empty if that is unknown."""
    return _read_record(data_dir).what


def is_failing(data_dir: Path) -> bool:
    """Whether the disk counts as failing: its store has needed too many healings recently to get another now."""
    return len(_recent_times(data_dir)) >= MAX_HEALINGS


def has_copy(data_dir: Path) -> bool:
    """Whether files are set aside that may hold data. A copy without its database is unfinished."""
    database = data_dir / COPY_NAME / DATABASE_NAME
    with suppress(OSError):
        return database.exists() and (not is_empty(database) or size_of(wal_of(database)) > HEADER_BYTES)
    return True


def make_way_for_copy(data_dir: Path, *, lost_commits: bool) -> None:
    """Delete the earlier copy of damaged files, to make room for a new one.

    With `lost_commits`, the earlier copy stays: the node has lost commits and is not admitted as a voter again yet, and
    only that copy may have them.
    """
    if lost_commits and has_copy(data_dir):
        return
    for name in STORE_FILES:
        (data_dir / COPY_NAME / name).unlink(missing_ok=True)


def begin_copy(data_dir: Path, what: str, *, blames_disk: bool = True) -> Path:
    """Record that the store is being healed of the damage `what`, and return the directory for the damaged files.

    With `blames_disk`, this healing counts towards `is_failing`.
    """
    copy = data_dir / COPY_NAME
    make_directory(copy)
    record = _Record(what, _recent_times(data_dir) + ([time.time()] if blames_disk else []))
    replace_file(copy / _RECORD_NAME, msgspec.json.encode(record) + b"\n")
    return copy


def copy_files(directory: DataDirectory, what: str) -> None:
    """Copy a store that stays in use, in place of the earlier copy."""
    make_way_for_copy(directory.path, lost_commits=False)
    wal = wal_of(directory.database)
    if shutil.disk_usage(directory.path).free < size_of(directory.database) + 2 * size_of(wal) + _SPARE_BYTES:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    copy = begin_copy(directory.path, what)
    for file in (wal, directory.path / WATERMARK_NAME):
        if file.exists():
            with file.open("rb") as source, replacing(copy / file.name) as target:
                shutil.copyfileobj(source, target)
    directory.database_file().seek(0)
    with replacing(copy / DATABASE_NAME) as target:
        shutil.copyfileobj(directory.database_file(), target)
