"""Reading and changing files. A change survives a power cut once its call has returned. All calls raise `OSError`.

`replacing` is the atomic write: a file has its old content or all of its new one, also after a kill or a power cut.
"""

import errno
import io
import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import IO, Any, BinaryIO

from retinue.plumbing.file_locks import flock
from retinue.plumbing.platforms import IS_MACOS, IS_WINDOWS, sync_descriptor, sync_path

PRIVATE = 0o600
PRIVATE_DIRECTORY = 0o700
SMALL_BYTES = 16 << 20
"""A size limit that no file of settings, tokens or certificates reaches."""
GIT_RULES, _GIT_HEADER = ".gitignore", "# Created by retinue, to keep data and secrets out of git."
_DISK_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO)


def read_at_most(file: BinaryIO, limit_bytes: int = SMALL_BYTES) -> bytes:
    """Read the rest of an open file. Raises `OSError`, with `EFBIG` if the rest is longer than `limit_bytes`."""
    chunks, size_bytes = [], 0
    while chunk := file.read(1 << 16):
        chunks.append(chunk)
        size_bytes += len(chunk)
        if size_bytes > limit_bytes:
            raise OSError(errno.EFBIG, f"it is larger than the limit of {limit_bytes >> 20} MiB")
    return b"".join(chunks)


@contextmanager
def replacing(file: Path, mode: int | None = PRIVATE, temporary: Path | None = None) -> Iterator[BinaryIO]:
    """Replace a file or symbolic link atomically with what the block writes, unless the block raises.

    Without `mode`, the umask decides. Writers of one file take turns, unless each names its own `temporary` beside it.
    """
    temporary = temporary or _beside(file)
    with _created(temporary, 0o666 if mode is None else PRIVATE) as opened:
        yield opened
        opened.flush()
        if mode not in (None, PRIVATE):
            os.fchmod(opened.fileno(), mode)
        sync_descriptor(opened.fileno())
        if IS_WINDOWS:  # Windows cannot rename an open file. Elsewhere the lock must be held until the rename.
            opened.close()
        move(temporary, file)


def replace_file(file: Path, content: bytes, mode: int | None = PRIVATE) -> None:
    """Replace a file or symbolic link. Without `mode`, the umask decides."""
    with replacing(file, mode) as opened:
        opened.write(content)


def write_output(file: Path, content: bytes) -> None:
    """Write to a path that the user has chosen, and change nothing about the file but its content.

    The write is atomic if a new file can replace the old one. A link, pipe, device or mount point is written in place.
    """
    try:
        if not os.path.lexists(file):
            replace_file(file, content, mode=None)
            return
        if _is_replaceable(file):
            replace_file(file, content, stat.S_IMODE(file.stat().st_mode))
            return
    except OSError as error:
        if error.errno in _DISK_ERRNOS:  # A write in place would fail too, and destroy the old content.
            raise
    is_new = not file.exists()
    with file.open("wb") as opened:
        opened.write(content)
        sync_stream(opened)
    if is_new:
        sync_directory(file.resolve().parent)


def _is_replaceable(file: Path) -> bool:
    """Whether a new file can replace this one without changing its hard links, owner, extended attributes or ACL."""
    found = file.lstat()
    if IS_WINDOWS or not stat.S_ISREG(found.st_mode) or found.st_nlink > 1 or not os.access(file, os.W_OK):
        return False
    if hasattr(os, "listxattr") and (
        set(os.listxattr(file)) - {"security.selinux"} or "system.posix_acl_default" in os.listxattr(file.parent)
    ):
        return False
    parent = file.parent.stat()
    new_group = parent.st_gid if IS_MACOS or parent.st_mode & stat.S_ISGID else os.getegid()
    return (found.st_uid, found.st_gid) == (os.geteuid(), new_group)


def make_directory(directory: Path, mode: int | None = PRIVATE_DIRECTORY, *, exist_ok: bool = True) -> None:
    """Create a directory and its parents.

    The umask sets the mode of the parents, and of the directory without `mode`.
    """
    missing = [each for each in (directory, *directory.parents) if not each.exists()]
    directory.mkdir(0o777 if mode is None else mode, parents=True, exist_ok=exist_ok)
    for each in missing:
        sync_directory(each.parent)


def hide_from_git(directory: Path, patterns: Iterable[str]) -> None:
    """Make git ignore the entries of a directory that match these patterns. The user's own rules are left alone."""
    if any(fnmatchcase(f"/{directory.name}", rule) for rule in _own_git_rules(directory.parent)):
        return
    rules = _own_git_rules(directory)
    if not rules and os.path.lexists(directory / GIT_RULES):
        return
    wanted = [_GIT_HEADER, *(f"/{each}" for each in (GIT_RULES, _beside(Path("*")).name, *patterns))]
    if missing := [rule for rule in wanted if rule not in rules]:
        with suppress(OSError):  # A store must also open on a full disk.
            replace_file(directory / GIT_RULES, os.fsencode("\n".join([*rules, *missing, ""])))


def entries(directory: Path) -> list[Path]:
    """The entries of a directory, except `lost+found` and the files of `hide_from_git`.

    A directory that was emptied with `rm DIR/*` may still have those.
    """
    left_out = {_beside(directory / GIT_RULES).name, "lost+found"}
    found = [each for each in directory.iterdir() if each.name not in left_out]
    return [each for each in found if each.name != GIT_RULES or not _own_git_rules(directory)]


def _own_git_rules(directory: Path) -> list[str]:
    """The lines of the file that `hide_from_git` has created; empty if the directory has none."""
    with suppress(OSError):
        if stat.S_ISREG((file := directory / GIT_RULES).lstat().st_mode):
            lines = os.fsdecode(file.read_bytes()).splitlines()
            return lines if lines[:1] == [_GIT_HEADER] else []
    return []


def directory_id(directory: Path) -> str:
    """A directory's device and inode, which a rename keeps and a copy does not. Empty if there is no such directory."""
    try:
        found = directory.stat()
    except FileNotFoundError, NotADirectoryError:
        return ""
    return f"{found.st_dev:x}-{found.st_ino:x}"


def move(source: Path, target: Path) -> Path:
    """Rename a file or directory whose content is durable, and return `target`. A file there is replaced."""
    source.replace(target)
    sync_directory(target.parent)
    if source.parent != target.parent:
        sync_directory(source.parent)
    return target


def delete_file(file: Path) -> None:
    """Delete a file if it exists, and the temporary file that a killed write of it may have left."""
    file.unlink(missing_ok=True)
    remove_leftover(file)
    sync_directory(file.parent)


def sync_stream(opened: IO[Any]) -> None:
    """Flush a stream, and sync it if it leads to a file that has a name. It need not have a descriptor."""
    opened.flush()
    with suppress(io.UnsupportedOperation, AttributeError), _where_supported():
        found = os.fstat(opened.fileno())
        if stat.S_ISREG(found.st_mode) and found.st_nlink:
            sync_descriptor(opened.fileno())


def sync_directory(directory: Path) -> None:
    """Sync the entries of a directory."""
    try:
        with _where_supported():
            sync_path(directory)
    except PermissionError:  # A directory that may only be written cannot be opened.
        os.sync()


def sync_tree(directory: Path) -> None:
    """Sync all that another program has written below a directory."""
    for parent, _, names in os.walk(directory):
        for file in (Path(parent, name) for name in names):
            if not file.is_symlink():
                sync_path(file)
        sync_directory(Path(parent))


@contextmanager
def _where_supported() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno != errno.EINVAL:  # Some network file systems cannot sync.
            raise


def remove_leftover(file: Path) -> None:
    """Delete the temporary file that a killed write of `file` has left. If a write is in progress, wait for its end."""
    if (temporary := _beside(file)).exists():
        remove_temporary(temporary, wait=True)


def remove_temporary(temporary: Path, *, wait: bool) -> None:
    """Delete a temporary file of `replacing`. Without `wait`, it is deleted only if its writer has ended."""
    with suppress(FileNotFoundError):
        if IS_WINDOWS:  # Windows refuses to delete a file that its writer still has open.
            temporary.unlink()
            return
        access = os.O_RDWR if os.access(temporary, os.W_OK) else os.O_RDONLY  # NFS locks only for writers.
        try:
            descriptor = os.open(temporary, access | os.O_NOFOLLOW | os.O_NONBLOCK)
        except PermissionError:
            if not wait:
                raise
            temporary.unlink()  # Another user's process has left it.
            return
        try:
            if wait:
                _wait_for_lock(descriptor)
            elif not flock(descriptor):
                return
            if _has_name(os.fstat(descriptor), temporary):
                temporary.unlink()
        finally:
            os.close(descriptor)


def _beside(file: Path) -> Path:
    """The path of the temporary file for a write of `file`. It is fixed, so the next write removes a leftover one."""
    return file.parent / f".{file.name}.new"


@contextmanager
def _created(temporary: Path, mode: int) -> Iterator[BinaryIO]:
    """Create and lock a temporary file, and delete it after the block unless it was renamed."""
    while True:
        try:
            opened = open(temporary, "xb", opener=lambda name, flags: os.open(name, flags, mode))  # noqa: SIM115
        except FileExistsError:
            remove_temporary(temporary, wait=True)
            continue
        with opened:
            if not IS_WINDOWS:
                _wait_for_lock(opened.fileno())
            if not _has_name(own := os.fstat(opened.fileno()), temporary):
                continue  # Another writer has just deleted the file as a leftover.
            try:
                yield opened
                return
            finally:
                if IS_WINDOWS:
                    with suppress(OSError):
                        opened.close()
                if _has_name(own, temporary):
                    temporary.unlink()


def _wait_for_lock(descriptor: int) -> None:
    with suppress(OSError):  # Some network file systems have no locks.
        flock(descriptor, wait=True)


def _has_name(file: os.stat_result, name: Path) -> bool:
    with suppress(FileNotFoundError):
        return os.path.samestat(file, name.stat())
    return False
