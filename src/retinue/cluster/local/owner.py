"""Running as root in another user's directory: the cluster's files and processes are left to that owner."""

import os
import stat
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path

import psutil

from retinue.plumbing import interpreter, processes
from retinue.plumbing.files import GIT_RULES, replacing

LOCK_FILE = "cluster.lock"

_NODES = ("leader", "follower[0-9]", "follower[0-9]*[0-9]")
OWN_NAMES = (
    *(node + ending for node in _NODES for ending in ("", ".log")),
    *(f"{sidecar}.{ending}" for sidecar in ("supervisor", "proxy", "dashboard") for ending in ("json", "log")),
    "leader.aside-*",
    "cluster.json",
    LOCK_FILE,
    "holders",
    "holders.lock",
    "simulated-network.json",
    "peer-secret",
    "peer-secret.rotation",
    "ca.pem",
    "has-served",
    GIT_RULES,
)
"""The patterns of the cluster's files. The directory may also have files that are not the cluster's."""

_PASSED_VARIABLES = ("RETINUE_", "PYTHON", "LANG", "LC_", "LD_LIBRARY_PATH", "PATH", "TZ")
"""The prefixes of root's variables that the owner's processes get.

The others may be secrets, and the owner can read the environment of those processes.
"""

_PROBE = """
import os, sys, retinue.cluster.local.state
sys.exit(not (os.access(sys.argv[1], os.W_OK) and all(os.access(file, os.R_OK) for file in sys.argv[2:])))
"""


def _other_owner(data_dir: Path) -> tuple[int, int] | None:
    """The uid and gid of the cluster's owner, if this process is root and the owner is not; else `None`.

    The owner is the user who has opened the directory first, or else the user who has the directory.
    """
    if os.geteuid() != 0:
        return None
    with suppress(OSError):
        lock = (data_dir / LOCK_FILE).lstat()
        if lock.st_uid != 0 and stat.S_ISREG(lock.st_mode) and lock.st_nlink == 1:
            return lock.st_uid, lock.st_gid
    with suppress(OSError):
        if (found := data_dir.stat()).st_uid != 0:
            return found.st_uid, found.st_gid
    return None


def open_flags(data_dir: Path) -> int:
    """The extra `os.open` flags for a file in the cluster's directory.

    They keep root, in another user's directory, from following a symbolic link that this owner has made.
    """
    return os.O_NOFOLLOW if _other_owner(data_dir) else 0


def write_record(file: Path, content: bytes) -> None:
    """Replace a file in the directory atomically. Its owner can read it at all times. Raises `OSError`."""
    with replacing(file) as opened:
        opened.write(content)
        if owner := _other_owner(file.parent):
            with suppress(OSError):  # Some file systems have no owners.
                os.fchown(opened.fileno(), *owner)


def hand_over_files(data_dir: Path) -> None:
    """Give the cluster's files that root has created to the directory's owner."""
    if owner := _other_owner(data_dir):
        with suppress(OSError):
            for entry in data_dir.iterdir():
                if any(fnmatchcase(entry.name, pattern) for pattern in OWN_NAMES):
                    _hand_over(str(entry), None, owner)


def _hand_over(name: str, parent: int | None, owner: tuple[int, int]) -> None:
    """Give root's file or directory tree to `owner`. Links are skipped: the owner could point one at any file."""
    with suppress(OSError):
        found = os.stat(name, dir_fd=parent, follow_symlinks=False)
        is_directory = stat.S_ISDIR(found.st_mode)
        # A file is not opened, because closing it would release the locks that SQLite has on it in this process.
        if found.st_uid == 0 and (is_directory or (stat.S_ISREG(found.st_mode) and found.st_nlink == 1)):
            os.chown(name, *owner, dir_fd=parent, follow_symlinks=False)
        if is_directory:
            descriptor = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
            try:
                for child in os.listdir(descriptor):  # noqa: PTH208 - a descriptor
                    _hand_over(child, descriptor, owner)
            finally:
                os.close(descriptor)


def spawn(
    command: Sequence[str],
    environment: Mapping[str, str],
    log_file: Path,
    settings: Mapping[str, str],
    descriptors: Sequence[int] = (),
) -> psutil.Process:
    """Start a process as the owner of the directory that has `log_file`.

    The process stays root's if the owner could not run this Python, or read the files that the `settings` name.
    """
    data_dir, user = log_file.parent, None
    if owner := _other_owner(data_dir):
        hand_over_files(data_dir)
        files = (text for name, text in settings.items() if name.endswith("_file") and text)
        if _can_run(owner[0], str(data_dir), *files):
            user, environment = owner[0], _without_secrets(environment)
    return processes.spawn(
        command, environment, log_file, descriptors=descriptors, user=user, log_flags=open_flags(data_dir)
    )


def _without_secrets(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: text for name, text in environment.items() if name.startswith(_PASSED_VARIABLES)}


@cache
def _can_run(user: int, *paths: str) -> bool:
    command = processes.as_user(user, [interpreter.real_python(), "-Pc", _PROBE, *paths])
    environment = interpreter.with_import_path(_without_secrets(os.environ))
    probe = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    return probe.returncode == 0


def can_take_over(process: psutil.Process) -> bool:
    """Whether this program may stop a process that runs as root, because it runs as the directory's owner.

    Such a process had to stay root's when it was started, and has let the owner signal it (`accept_signals`).
    """
    with suppress(psutil.Error):
        users = process.uids()
        return users.effective == 0 and users.saved == os.geteuid() != 0
    return False


def accept_signals(data_dir: Path) -> None:
    """If this process runs as root in another user's directory, let that user stop it.

    The user becomes the process's saved user id, which Linux allows to send signals.
    """
    if (owner := _other_owner(data_dir)) and hasattr(os, "setresuid"):
        with suppress(OSError):
            os.setresuid(-1, -1, owner[0])
