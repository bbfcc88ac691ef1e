"""The holders of a directory: the programs that have opened it with `LocalCluster`.

Each locks a file of its own. The system releases that lock however the program ends, and a forked child shares it.
The hold on a temporary directory also ends with the process that has taken it.
"""

import ctypes
import mmap
import os
import re
import secrets
from collections.abc import Iterator
from contextlib import AbstractContextManager, suppress
from pathlib import Path

import psutil

from retinue.cluster.local import state as cluster_state
from retinue.errors import ClusterError
from retinue.plumbing import processes
from retinue.plumbing.file_locks import flock
from retinue.plumbing.files import PRIVATE, PRIVATE_DIRECTORY

FOLDER = "holders"
LOCK_FILE = "holders.lock"
_TEMPORARY = "temporary"
_NAME = re.compile(rf"\d+-[\d.]*-([0-9a-f]{{8}}|{_TEMPORARY}[\d.]+)")


def locked(data_dir: Path) -> AbstractContextManager[None]:
    """Hold the lock for opening, closing and supervising the directory. Take it before the lock of the state file."""
    return cluster_state.locked(data_dir, LOCK_FILE)


class Hold:
    """This program's hold on a directory. Take it under `locked`. Raises `ClusterError`."""

    def __init__(self, data_dir: Path, *, is_temporary: bool) -> None:
        suffix = f"{_TEMPORARY}{processes.started_s(psutil.Process())}" if is_temporary else secrets.token_hex(4)
        self._file = data_dir / FOLDER / f"{os.getpid()}-{_namespaces()}-{suffix}"
        try:
            self._file.parent.mkdir(PRIVATE_DIRECTORY, exist_ok=True)
            self._descriptor = os.open(self._file, os.O_RDWR | os.O_CREAT, PRIVATE)
        except OSError as error:
            raise ClusterError(f"{self._file.parent} cannot be written: {error.strerror}.") from None
        flock(self._descriptor, wait=True)
        self._inode = os.fstat(self._descriptor)
        # A daemon closes all descriptors, and a mapping keeps the lock. Python's `mmap` would later close a descriptor
        # that the daemon uses for something else by then.
        self._libc = ctypes.CDLL(None)
        self._libc.mmap.restype = ctypes.c_void_p
        self._address = self._libc.mmap(
            None, ctypes.c_size_t(1), mmap.PROT_READ, mmap.MAP_PRIVATE, self._descriptor, ctypes.c_long(0)
        )

    def exists(self) -> bool:
        """Whether the hold's file is still at its path, and is no copy. Raises `OSError` if that cannot be read."""
        with suppress(FileNotFoundError, NotADirectoryError):
            return os.path.samestat(self._file.stat(), self._inode)
        return False

    def release(self, *, with_children: bool) -> None:
        """End this program's hold. Forked children keep theirs, unless it ends `with_children`."""
        if with_children:
            with suppress(OSError):
                self._file.unlink()
        self._libc.munmap(ctypes.c_void_p(self._address), ctypes.c_size_t(1))
        with suppress(OSError):
            if os.path.samestat(os.fstat(self._descriptor), self._inode):
                os.close(self._descriptor)


def is_held(data_dir: Path) -> bool:
    """Whether any program holds the directory."""
    return any(map(_holds, _files(data_dir)))


def is_temporary(data_dir: Path) -> bool:
    """Whether the directory is that of a temporary cluster that runs."""
    return any(_TEMPORARY in file.name and _holds(file) for file in _files(data_dir))


def remaining(data_dir: Path) -> list[int]:
    """Remove the files of former holders, and return the process ids of the others. Call it under `locked`.

    Raises `ClusterError` if one is in another container, because this program could neither see nor reach its nodes.
    """
    pids = set()
    for file in _files(data_dir):
        pid, namespaces, _ = file.name.split("-")
        if not _holds(file):
            file.unlink(missing_ok=True)
        elif namespaces == _namespaces():
            pids.add(int(pid))
        else:
            raise ClusterError(
                f"{data_dir} is in use by a program in another container, whose nodes this one cannot reach: give each "
                "container a directory of its own, or let them share nodes that run as a service "
                "(docs/reference/deployment.md#containers)."
            )
    return sorted(pids)


def _files(data_dir: Path) -> Iterator[Path]:
    with suppress(FileNotFoundError, NotADirectoryError):
        yield from (file for file in (data_dir / FOLDER).iterdir() if _NAME.fullmatch(file.name))


def _holds(file: Path) -> bool:
    if not is_locked(file):
        return False
    pid, _, suffix = file.name.split("-")
    if not suffix.startswith(_TEMPORARY):
        return True
    process = processes.find(int(pid), float(suffix.removeprefix(_TEMPORARY)))
    with suppress(psutil.NoSuchProcess):
        return process is not None and process.status() != psutil.STATUS_ZOMBIE
    return False


def is_locked(file: Path) -> bool:
    """Whether any program has the exclusive lock of this file."""
    try:
        with file.open("rb") as opened:
            return not flock(opened.fileno(), "shared")
    except FileNotFoundError:
        return False
    except OSError:  # The answer is unknown, and a store that is in use must not end.
        return True


def _namespaces() -> str:
    """Identifies the processes and the loopback network that this program sees."""
    try:
        return ".".join(str(Path("/proc/self/ns", kind).stat().st_ino) for kind in ("pid", "net"))
    except OSError:  # not Linux
        return ""
