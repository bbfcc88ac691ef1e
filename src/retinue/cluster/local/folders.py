"""The cluster of a folder: the directory `.retinue` in the current folder, or in the nearest folder above it."""

import os
import shlex
import stat
from contextlib import suppress
from pathlib import Path

from retinue.cluster.local.identity import STATE_FILE
from retinue.errors import SettingsError
from retinue.plumbing.platforms import IS_WINDOWS
from retinue.plumbing.settings import DATA_PARENT


def folder_directory() -> Path | None:
    """The directory of the current folder's cluster; `None` if neither this folder nor one above it has a cluster.

    A folder above in which everyone creates files, such as /tmp, is no project, so its cluster does not count.
    """
    if IS_WINDOWS:
        return None
    if DATA_PARENT.is_dir():
        return DATA_PARENT
    with suppress(OSError):  # The current folder may be deleted.
        for folder in Path.cwd().parents:
            if (folder / DATA_PARENT).is_dir() and not folder.stat().st_mode & stat.S_ISVTX:
                return folder / DATA_PARENT
    return None


def is_own(file: Path) -> bool:
    """Whether a file exists and belongs to this user."""
    try:
        return file.stat().st_uid == os.getuid()
    except OSError:
        return False


def is_above(directory: Path) -> bool:
    """Whether a result of `folder_directory` is in a folder above the current one."""
    return directory != DATA_PARENT


def is_unused(directory: Path) -> bool:
    """Whether a directory has neither a cluster's state nor a node's data, as after a failed first start."""
    with suppress(OSError):
        return not any(each.name == STATE_FILE or each.is_dir() for each in directory.iterdir())
    return False


def is_project(directory: Path) -> bool:
    """Whether a cluster's directory belongs to a project of this user. The user's home folder is no project."""
    return is_own(directory) and os.path.realpath(directory.parent) != os.path.realpath(os.path.expanduser("~"))  # noqa: PTH111 - never raises


def check_owner(directory: Path) -> None:
    """Raise `SettingsError` if a result of `folder_directory` is in a folder above, and belongs to another user.

    That user could put any address and any setting into it.
    """
    if is_above(directory) and not is_own(directory):
        advice = choice(directory, f"run `retinue start --data-dir {DATA_PARENT}`")
        raise SettingsError(f"The cluster of the folder {directory.parent} belongs to another user. {advice}")


def choice(directory: Path, step_for_own: str) -> str:
    """The advice for a user who must choose between a cluster in a folder above, and one for the current folder."""
    return (
        f"To use it, run this in that folder, or set DATA_DIR={shlex.quote(str(directory))}. To give the current "
        f"folder a cluster of its own, {step_for_own}."
    )
