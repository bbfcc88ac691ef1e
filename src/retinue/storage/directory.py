"""Data directory: creation, locking, database identification, detection of lost commits, SQLite error mapping.

A file is identified before it is modified, so a database of another application is never written to.
"""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import sqlite3
import struct
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import msgspec
import psutil

from retinue.errors import DataDirError, DiskFull, StorageError, SyncFailed
from retinue.platforms import boot_id, file_system_type
from retinue.storage import format3
from retinue.storage.formats import COLLECTIONS_FORMAT
from retinue.storage.rows import APPLICATION_ID, FORMAT

DATABASE_NAME = "retinue.db"
LOCK_NAME = "lock"

SYNCHRONOUS = {"OFF": 0, "NORMAL": 1, "FULL": 2}
"""The modes of `PRAGMA synchronous`. FULL loses nothing; NORMAL loses the last commits at a power cut; OFF may also
leave a damaged file."""

BUSY_TIMEOUT_S = 5.0
"""How long a commit waits for a database lock held by another program, such as an operator's shell."""

WAL_KEPT_BYTES = 64 << 20
"""A write-ahead log that a large transaction grew beyond this size is truncated after its checkpoint."""

_LOCK_BYTES = 256
_PROBE_BYTES = 256 << 10
_NETWORK_FILE_SYSTEMS = frozenset(
    {"9p", "afs", "ceph", "ceph-fuse", "cifs", "glusterfs", "lustre", "nfs", "nfs4", "s3fs", "smb3", "smbfs", "sshfs"}
    | {"afpfs", "webdav"}  # of macOS
)
_NO_SPACE = (errno.ENOSPC, errno.EDQUOT)


@dataclass(frozen=True)
class OpenReport:
    """The result of opening a store."""

    where: str
    """The database path, or a description of the store."""
    fresh: bool
    clean: bool
    """Whether the previous process closed the store."""
    lost_commits: bool
    """Whether commits that were durable are missing."""
    rows_checked: int
    """Log entries plus state rows."""
    duration_ms: float = 0.0
    migrated_from: int | None = None
    """The previous format, if the file was migrated."""

    @property
    def summary(self) -> str:
        """The report as one line, for the log and `GET /status`."""
        if self.lost_commits:
            return (
                f"The newest commits are missing in {self.where}, because its write-ahead log is damaged: this node has"
                " no vote until it has caught up with a leader."
            )
        if self.fresh:
            return f"{self.where} is new."
        rows, took = self.rows_checked, f"{self.duration_ms:.0f} ms"
        if self.migrated_from is not None:
            return (
                f"{self.where} was migrated from format {self.migrated_from} to format {FORMAT}: read {rows} rows in"
                f" {took}, all checksums are valid."
            )
        if self.clean:
            return f"{self.where} was closed cleanly: read {rows} rows in {took}, all checksums are valid."
        return (
            f"{self.where} was not closed cleanly: checked the structure of the file and the checksums of all {rows}"
            f" rows in {took}, nothing is damaged."
        )


class Cursor(Protocol):
    """The rows of a statement."""

    def __iter__(self) -> Iterator[Any]:
        """The rows, as tuples."""

    def fetchone(self) -> Any:
        """The next row, or `None`."""

    def close(self) -> object:
        """Close the statement, even if it has more rows."""


class ControlCursor(Protocol):
    """A cursor for statements without rows."""

    def execute(self, sql: str, parameters: Sequence[object] = (), /) -> object:
        """Run one statement."""


class Database(Protocol):
    """The part of `sqlite3.Connection` that the store uses. Errors are `sqlite3.Error` with `sqlite_errorcode`."""

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is open."""

    def execute(self, sql: str, parameters: Sequence[object] = (), /) -> Cursor:
        """Run one statement."""

    def executemany(self, sql: str, parameters: Iterable[Sequence[object]], /) -> object:
        """Run one statement for each row of parameters."""

    def cursor(self) -> ControlCursor:
        """Create a reusable cursor."""

    def close(self) -> object:
        """Close the database."""


Connect = Callable[[str], Database]


def connect_sqlite(path: str) -> Database:
    """Open a `sqlite3` connection in autocommit mode, usable from any thread (one at a time)."""
    return sqlite3.connect(path, isolation_level=None, check_same_thread=False, timeout=BUSY_TIMEOUT_S)


class WalIndex(msgspec.Struct, frozen=True):
    """The state of the write-ahead log according to SQLite's WAL index (the `-shm` file)."""

    salts: str
    """Identifies the generation of the log."""
    frames: int
    """The number of committed and synced frames."""
    copied: int
    """How many of these a checkpoint had begun to copy into the database file."""


class _LockInfo(msgspec.Struct, frozen=True):
    """The contents of the lock file."""

    pid: int
    """The process that holds the directory."""
    boot: str
    """The kernel's boot id."""
    unchecked: WalIndex | None = None
    """The previous process's WAL index, kept until it is checked for lost commits."""


def is_abandoned(path: Path) -> bool:
    """Whether a directory has a database whose last process has ended. Taking the lock could fail a node's start."""
    try:
        holder = msgspec.json.decode((path / LOCK_NAME).read_bytes(), type=_LockInfo)
        return (path / DATABASE_NAME).exists() and not (holder.boot == boot_id() and psutil.pid_exists(holder.pid))
    except (OSError, ValueError, OverflowError, msgspec.MsgspecError):
        return False


def lock_holder(path: Path) -> psutil.Process | None:
    """The process that uses a data directory, if there is one whose open files this user may see."""
    with suppress(OSError, ValueError, OverflowError, msgspec.MsgspecError, psutil.Error):
        lock = (path / LOCK_NAME).resolve()
        process = psutil.Process(msgspec.json.decode(lock.read_bytes(), type=_LockInfo).pid)
        if any(file.path == str(lock) for file in process.open_files()):
            return process
    return None


class DataDirectory:
    """A data directory, locked exclusively until `release`. Raises `StorageError`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.database = path / DATABASE_NAME
        self._write_ahead_log = path / f"{DATABASE_NAME}-wal"
        try:
            _mkdir_durably(path.absolute())
            self._lock_file = os.open(path / LOCK_NAME, os.O_RDWR | os.O_CREAT, 0o600)
        except OSError as error:
            raise _unusable(path, error) from error
        try:
            self._lock()
        except BaseException:
            os.close(self._lock_file)
            raise

    def _lock(self) -> None:
        """Take the lock, and save the previous process's WAL index before SQLite resets it."""
        try:
            fcntl.flock(self._lock_file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            before = self._read_lock_info()
            boot = boot_id()
            same_boot = before is not None and before.boot == boot != ""
            self._previous_index = (before.unchecked or _read_index(self.database)) if before and same_boot else None
            self._write_lock_info(_LockInfo(os.getpid(), boot, self._previous_index))
        except BlockingIOError:
            holder = self._read_lock_info()
            raise DataDirError(
                f"The data directory {self.path} is in use by process {holder.pid if holder else 'unknown'}: stop that"
                " process, or choose another directory with the setting data_dir."
            ) from None
        except OSError as error:
            raise _unusable(self.path, error) from error

    def _read_lock_info(self) -> _LockInfo | None:
        with suppress(msgspec.MsgspecError, UnicodeDecodeError):
            return msgspec.json.decode(os.pread(self._lock_file, _LOCK_BYTES, 0), type=_LockInfo)
        return None

    def _write_lock_info(self, holder: _LockInfo) -> None:
        # A single fixed-length write, so that the file is readable whenever the process is killed.
        os.pwrite(self._lock_file, msgspec.json.encode(holder).ljust(_LOCK_BYTES), 0)

    def has_lost_commits(self, frames: int, page_bytes: int) -> bool:
        """Whether durable commits are missing, given that SQLite recovered `frames` frames of the write-ahead log.

        SQLite silently drops everything after a damaged frame. There are two ways to detect that. Until a reboot, the
        log must contain all frames recorded in the WAL index. After a power cut the index may be stale, but only one
        transaction can be torn, so two commits beyond the recovered end mean damage. Raises `DataDirError` if the
        database file contains parts of the missing commits.
        """
        known = self._previous_index
        try:
            with self._write_ahead_log.open("rb") as log:
                salts = _salts(log.read(_HEADER_BYTES), log.read(_FRAME_HEADER_BYTES))
                later_commits = _commits_after(log.fileno(), salts, frames, page_bytes)
        except FileNotFoundError:
            salts, later_commits = b"", 0
        except OSError as error:
            raise _unusable(self.path, error) from error
        if known is None or not known.frames or (known.salts == salts.hex() and known.frames <= frames):
            return later_commits > 1
        if known.copied > frames:
            raise damaged(str(self.database), "its write-ahead log lacks partly checkpointed commits")
        return True

    def forget_last_process(self) -> None:
        """Discard the previous WAL index. Call this once the result of `has_lost_commits` is durable."""
        self._previous_index = None
        try:
            self._write_lock_info(_LockInfo(os.getpid(), boot_id()))
        except OSError as error:
            raise _unusable(self.path, error) from error

    def release(self) -> None:
        """Release the lock."""
        os.close(self._lock_file)


# Sizes in the `-wal` and `-shm` files; see "WAL-mode File Format" on sqlite.org.
_HEADER_BYTES = 32
_FRAME_HEADER_BYTES = 24
_INDEX_BYTES = 136


def _read_index(database: Path) -> WalIndex | None:
    """Read the WAL index.

    Never call this while SQLite has the database open: closing the file here would release SQLite's locks on it.
    """
    try:
        with database.with_name(f"{database.name}-shm").open("rb") as file:
            index = file.read(_INDEX_BYTES)
    except FileNotFoundError:
        return None
    if len(index) < _INDEX_BYTES:
        return None
    (frames,), (copied,) = struct.unpack_from("=I", index, 16), struct.unpack_from("=I", index, 128)
    return WalIndex(index[32:40].hex(), frames, copied)


def _salts(header: bytes, first_frame: bytes) -> bytes:
    """The salts of the current generation: from the header, or from the first frame if the header is damaged."""
    if len(header) < _HEADER_BYTES:
        return b""
    *words, one, two = struct.unpack(">8I", header)
    if header[3] % 2 == 0:  # The magic number gives the byte order of the checksum.
        words = list(struct.unpack("<6I", header[:24]))
    first = second = 0
    for even, odd in zip(words[::2], words[1::2], strict=True):
        first = (first + even + second) & 0xFFFFFFFF
        second = (second + odd + first) & 0xFFFFFFFF
    return header[16:24] if (first, second) == (one, two) else first_frame[8:16]


def _commits_after(log: int, salts: bytes, frames: int, page_bytes: int) -> int:
    """Count the commits of this generation after the first `frames` frames."""
    frame_bytes = _FRAME_HEADER_BYTES + page_bytes
    ends = range(_HEADER_BYTES + frames * frame_bytes, os.fstat(log).st_size, frame_bytes)
    heads = (os.pread(log, _FRAME_HEADER_BYTES, start) for start in ends)
    return sum(head[8:16] == salts and head[4:8] != bytes(4) for head in heads)


def _mkdir_durably(path: Path) -> None:
    """Create a directory and its parents, synced so that they survive a power cut."""
    if path.is_dir():
        return
    if not path.parent.is_dir():
        _mkdir_durably(path.parent)
    path.mkdir(mode=0o700, exist_ok=True)
    parent = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(parent)
    finally:
        os.close(parent)


def _unusable(path: Path, error: OSError) -> StorageError:
    if error.errno in _NO_SPACE:
        return DiskFull(f"There is no space left for the data directory {path}: free some, and start the node again.")
    return DataDirError(
        f"The data directory {path} cannot be used ({error.strerror}): make it a writable directory, or choose another"
        " with the setting data_dir."
    )


def is_blank(db: Database, where: str) -> bool:
    """Whether the database is empty. Raises `DataDirError` if it belongs to another application."""
    identity = query_value(db, "PRAGMA application_id")
    tables = query_value(db, "SELECT count(*) FROM sqlite_master")
    if identity == 0 and tables == 0 and query_value(db, "PRAGMA user_version") == 0:
        return True
    if identity != APPLICATION_ID:
        raise DataDirError(
            f"{where} is a database of another application, and was left unchanged: choose another directory with the"
            " setting data_dir."
        )
    return False


def read_format(db: Database, where: str) -> int:
    """Read the store format. Raises `DataDirError` if this release does not support it."""
    row = db.execute("SELECT value FROM meta WHERE name = 'format'").fetchone()
    if row is None or row[0] not in map(str, range(format3.FORMAT, COLLECTIONS_FORMAT + 1)):
        raise DataDirError(
            f"{where} has format {row[0] if row else 'unknown'} and this release reads formats {format3.FORMAT} to"
            f" {COLLECTIONS_FORMAT}: start the release that wrote it, or choose another directory with the setting"
            " data_dir."
        )
    return int(row[0])


def configure(db: Database, where: str, synchronous: str) -> None:
    """Set the journal and sync modes, and verify them. Raises `DataDirError` if they had no effect."""
    mode = query_value(db, "PRAGMA journal_mode=WAL")
    if mode != "wal":
        raise DataDirError(
            f"{where} cannot have a write-ahead log here (journal mode {mode}): put the data directory on a local disk."
        )
    db.execute(f"PRAGMA synchronous={synchronous}").close()
    level = query_value(db, "PRAGMA synchronous")
    if level != SYNCHRONOUS[synchronous]:
        raise DataDirError(
            f"{where} ignored synchronous={synchronous} (it reports {level}), so commits would not be as durable as"
            " promised: use another build of SQLite."
        )
    # On macOS, fsync leaves the data in the drive's cache; F_FULLFSYNC flushes it. Other systems ignore these two.
    db.execute("PRAGMA fullfsync=ON").close()
    db.execute("PRAGMA checkpoint_fullfsync=ON").close()
    # The store runs WAL checkpoints itself: SQLite's automatic checkpoint hides failed syncs.
    db.execute("PRAGMA wal_autocheckpoint=0").close()
    # Some builds, such as Debian's, zero every page that the log frees, which doubles the bytes written. FAST zeros
    # only within pages that are written anyway.
    db.execute("PRAGMA secure_delete=FAST").close()
    db.execute(f"PRAGMA journal_size_limit={WAL_KEPT_BYTES}").close()


def query_value(db: Database, sql: str) -> Any:
    """The first column of the first row, or `None`."""
    cursor = db.execute(sql)
    row = cursor.fetchone()
    cursor.close()
    return None if row is None else row[0]


def is_out_of_space(error: sqlite3.Error, where: str) -> bool:
    """Whether a write to the database `where` failed because the disk is full or a quota is exceeded.

    SQLite reports EDQUOT like a disk failure, and Python hides the errno. A probe write next to the database
    distinguishes them. A failed sync never counts, because it leaves the durable state unknown.
    """
    code = getattr(error, "sqlite_errorcode", None)
    if code != sqlite3.SQLITE_IOERR_WRITE:
        return code in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE)
    try:
        with tempfile.TemporaryFile(dir=Path(where).parent, buffering=0) as probe:
            for offset in range(0, _PROBE_BYTES, 4096):
                os.pwrite(probe.fileno(), os.urandom(4096), offset)  # random, so that no file system compresses it
    except OSError as failure:
        return failure.errno in _NO_SPACE
    return False


def storage_error(error: sqlite3.Error, where: str, place: str = "") -> StorageError | None:
    """Map an SQLite error to a `StorageError`; `None` if it indicates a bug in this code.

    `place` is the position that reading had reached.
    """
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_MISUSE)
    if is_out_of_space(error, where):
        return DiskFull(
            f"There is no space left for {where}, on the disk or in its quota: free some, and writes resume without a"
            " restart."
        )
    match code & 0xFF:
        case sqlite3.SQLITE_IOERR:
            return SyncFailed(
                f"The disk failed under {where} ({error}): the node stops, because its durable state is unknown; check"
                " the disk and its quota, and start the node again."
            )
        case sqlite3.SQLITE_CORRUPT | sqlite3.SQLITE_ERROR:
            # The statements are tested, so one that does not match the tables indicates a damaged schema.
            return damaged(where, f"{place}: {error}" if place else str(error))
        case primary:
            return _not_usable(primary, error, where)


def _not_usable(code: int, error: sqlite3.Error, where: str) -> DataDirError | None:
    match code:
        case sqlite3.SQLITE_NOTADB:
            return DataDirError(
                f"{where} is not a database, or its header is damaged, and was left unchanged: choose another"
                " directory with the setting data_dir, or move this one away so that the node starts empty."
            )
        case sqlite3.SQLITE_READONLY | sqlite3.SQLITE_PERM | sqlite3.SQLITE_CANTOPEN:
            return DataDirError(f"{where} cannot be opened for writing ({error}): check its owner and permissions.")
        case sqlite3.SQLITE_BUSY | sqlite3.SQLITE_LOCKED:
            return DataDirError(
                f"Another program has kept {where} locked for {BUSY_TIMEOUT_S:g} s: close that program or its"
                " transaction, and start the node again."
            )
    return None


def damaged(where: str, what: str) -> DataDirError:
    """Build the error for a corrupt database."""
    return DataDirError(
        f"{where} is damaged ({what}): move the data directory away and start the node again, so that it starts"
        " empty and replicates everything from the other nodes; nothing was repaired or skipped."
    )


def network_file_system(data_dir: Path) -> str | None:
    """The type of the file system under a directory, if it is a network file system."""
    found = file_system_type(data_dir)
    return found if found in _NETWORK_FILE_SYSTEMS else None


def free_bytes(data_dir: Path) -> int:
    """The free space on the database's disk. Raises `StorageError` if the database is inaccessible."""
    try:
        return shutil.disk_usage(data_dir / DATABASE_NAME).free
    except OSError as error:
        lost = f"The data in {data_dir} is out of reach ({error.strerror})"
        stops = "the node stops, because a restart would lose the writes that it acknowledges now."
        raise StorageError(f"{lost}: {stops}") from error
