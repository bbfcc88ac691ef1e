"""The atomic write: a file has its old content or all of its new one, also after a kill or a power cut."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from retinue.platforms import sync_path

PRIVATE = 0o600
_SUFFIX = ".new"


def replace_file(file: Path, content: bytes, mode: int | None = PRIVATE) -> None:
    """Replace a file or symbolic link durably. Without `mode`, the umask decides. Raises `OSError`."""
    new = _beside(file)
    with _temporary(new, 0o666 if mode is None else PRIVATE) as opened:
        opened.write(content)
        opened.flush()
        sync_path(new)
        new.replace(file)
        if mode not in (None, PRIVATE):  # Only now: the next writer could not open a read-only leftover.
            os.fchmod(opened.fileno(), mode)
    _sync_directory(file.parent)


def delete_file(file: Path) -> None:
    """Delete a file durably, with what a killed `replace_file` has left of it. Raises `OSError`."""
    file.unlink(missing_ok=True)
    remove_leftover(file)
    _sync_directory(file.parent)


def remove_leftover(file: Path) -> None:
    """Delete what a killed `replace_file` has left of a file. A running one is awaited. Raises `OSError`."""
    if (new := _beside(file)).exists():
        with _temporary(new, PRIVATE):
            pass


def _beside(file: Path) -> Path:
    """The temporary file. Its name is fixed, so that a repeat removes what a killed attempt has left."""
    return file.with_name(f".{file.name}{_SUFFIX}")


def _sync_directory(directory: Path) -> None:
    try:
        sync_path(directory)
    except OSError as error:
        if error.errno != errno.EINVAL:  # Some network file systems cannot.
            raise


@contextmanager
def _temporary(new: Path, mode: int) -> Iterator[BinaryIO]:
    """Open this file empty and locked, and delete it afterwards unless it was renamed."""
    import fcntl  # not at the top: Windows lacks it

    def is_named(descriptor: int) -> bool:
        with suppress(FileNotFoundError):
            return os.path.samestat(os.fstat(descriptor), new.stat())
        return False

    if new.exists() and not os.access(new, os.W_OK):  # Another user's process has left it.
        new.unlink(missing_ok=True)
    while True:
        with os.fdopen(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, mode), "wb") as opened:
            with suppress(OSError):  # Some network file systems have no locks.
                fcntl.flock(opened, fcntl.LOCK_EX)
            if is_named(opened.fileno()):  # Else another writer has just renamed it.
                try:
                    opened.truncate()
                    yield opened
                    return
                finally:
                    if is_named(opened.fileno()):
                        new.unlink()
