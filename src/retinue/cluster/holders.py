"""The holders of a directory: the programs that have opened it with `LocalCluster`.

Each locks a file of its own. The system releases that lock however the program ends, and a forked child shares it.
"""

from __future__ import annotations

import fcntl
import os
import secrets
from collections.abc import Iterator
from contextlib import AbstractContextManager, suppress
from pathlib import Path

import psutil

from retinue.cluster import state as cluster_state
from retinue.errors import ClusterError
from retinue.files import PRIVATE

FOLDER = "holders"
LOCK_FILE = "holders.lock"


def locked(data_dir: Path) -> AbstractContextManager[None]:
    """Hold the lock for opening, closing and supervising the directory. Take it before the lock of the state file."""
    return cluster_state.locked(data_dir, LOCK_FILE)


class Hold:
    """This program's hold on a directory. Take it under `locked`. Raises `ClusterError`."""

    def __init__(self, data_dir: Path) -> None:
        self.file = data_dir / FOLDER / f"{os.getpid()}-{_namespaces()}-{secrets.token_hex(4)}"
        try:
            self.file.parent.mkdir(exist_ok=True)
            self._descriptor = os.open(self.file, os.O_RDWR | os.O_CREAT, PRIVATE)
        except OSError as error:
            raise ClusterError(f"{self.file.parent} cannot be written: {error.strerror}.") from None
        fcntl.flock(self._descriptor, fcntl.LOCK_EX)

    def sharing_children(self) -> Iterator[int]:
        """The process ids of the children that have inherited this hold, or that cannot be inspected."""
        for child in psutil.Process().children():
            try:
                if any(Path(opened.path).name == self.file.name for opened in child.open_files()):
                    yield child.pid
            except psutil.AccessDenied:
                yield child.pid
            except psutil.NoSuchProcess:
                continue

    def release(self, *, with_children: bool) -> None:
        """End this program's hold. Forked children keep theirs, unless it ends `with_children`."""
        if with_children:
            fcntl.flock(self._descriptor, fcntl.LOCK_UN)
        os.close(self._descriptor)


def is_held(data_dir: Path) -> bool:
    """Whether any program holds the directory."""
    return any(map(_is_locked, _files(data_dir)))


def remaining(data_dir: Path) -> list[int]:
    """Remove the files of former holders, and return the process ids of the others. Call it under `locked`.

    Raises `ClusterError` if one is in another container, because this program could neither see nor reach its nodes.
    """
    pids = set()
    for file in _files(data_dir):
        pid, namespaces, _ = file.name.split("-")
        if not _is_locked(file):
            file.unlink(missing_ok=True)
        elif namespaces == _namespaces():
            pids.add(int(pid))
        else:
            raise ClusterError(
                f"{data_dir} is in use by a program in another container, whose nodes this one cannot reach: give each "
                "container a directory of its own, or let them share nodes that run as a service "
                "(docs/reference/containers.md)."
            )
    return sorted(pids)


def _files(data_dir: Path) -> Iterator[Path]:
    with suppress(FileNotFoundError, NotADirectoryError):
        for file in (data_dir / FOLDER).iterdir():
            if file.name.count("-") == 2 and file.name.partition("-")[0].isdecimal():
                yield file


def _is_locked(file: Path) -> bool:
    try:
        with file.open("rb") as opened:
            fcntl.flock(opened, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except FileNotFoundError:
        return False
    except OSError:  # Any other error than the lock's leaves it open, and a store that is in use must not end.
        return True
    return False


def _namespaces() -> str:
    """Identifies the processes and the loopback network that this program sees."""
    try:
        return ".".join(str(Path("/proc/self/ns", kind).stat().st_ino) for kind in ("pid", "net"))
    except OSError:  # not Linux
        return ""
