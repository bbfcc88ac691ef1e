"""The data directory and the database file in it: made, locked against a second process, recognised, opened.

Nothing that is not ours is written to: a file is identified before anything in it is changed.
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
from retinue.storage import format3
from retinue.storage.rows import APPLICATION_ID, FORMAT

DATABASE_NAME = "retinue.db"
LOCK_NAME = "lock"

SYNCHRONOUS = {"OFF": 0, "NORMAL": 1, "FULL": 2}
"""The modes of `PRAGMA synchronous`. FULL loses nothing; NORMAL loses the last commits at a power cut; OFF may also
leave a damaged file."""

BUSY_TIMEOUT_S = 5.0
"""How long a commit waits for a person's shell that holds the database locked."""

WAL_KEPT_BYTES = 64 << 20
"""A write-ahead log that one large transaction made longer than this is cut back once it was copied."""

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_LOCK_BYTES = 256
_PROBE_BYTES = 256 << 10
_NETWORK_FILE_SYSTEMS = frozenset(
    {"9p", "afs", "ceph", "ceph-fuse", "cifs", "glusterfs", "lustre", "nfs", "nfs4", "s3fs", "smb3", "smbfs", "sshfs"}
)
_NO_SPACE = (errno.ENOSPC, errno.EDQUOT)


@dataclass(frozen=True)
class OpenReport:
    """What opening found. `clean`: the last process closed the store. `lost_commits`: some that were durable are gone.

    `rows_checked` counts entries of the log and rows of the state. `migrated_from`: the format that the file had, if it
    was an earlier one.
    """

    where: str
    fresh: bool
    clean: bool
    lost_commits: bool
    rows_checked: int
    duration_ms: float = 0.0
    migrated_from: int | None = None

    @property
    def sentence(self) -> str:
        """The same for the log."""
        if self.lost_commits:
            return (
                f"The newest commits are missing in {self.where}, because its write-ahead log is damaged: this node has"
                " no vote until it has copied what it lacks from a leader."
            )
        if self.fresh:
            return f"{self.where} is new."
        rows, took = self.rows_checked, f"{self.duration_ms:.0f} ms"
        if self.migrated_from is not None:
            return (
                f"{self.where} was migrated from format {self.migrated_from} to format {FORMAT}: read {rows} rows in"
                f" {took}, all checksums are right."
            )
        if self.clean:
            return f"{self.where} was closed cleanly: read {rows} rows in {took}, all checksums are right."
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
        """End the statement, also when it has more rows."""


class Control(Protocol):
    """A cursor for statements without rows."""

    def execute(self, sql: str, parameters: Sequence[object] = (), /) -> object:
        """Run one statement."""


class Database(Protocol):
    """What the store needs of a `sqlite3.Connection`; errors are `sqlite3.Error` with `sqlite_errorcode`."""

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is open."""

    def execute(self, sql: str, parameters: Sequence[object] = (), /) -> Cursor:
        """Run one statement."""

    def executemany(self, sql: str, parameters: Iterable[Sequence[object]], /) -> object:
        """Run one statement for each row of parameters."""

    def cursor(self) -> Control:
        """A cursor that can run many statements, one after the other."""

    def close(self) -> object:
        """Close the database."""


Connect = Callable[[str], Database]


def connect_sqlite(path: str) -> Database:
    """A connection of the standard library, in autocommit mode, usable from any thread (one at a time)."""
    return sqlite3.connect(path, isolation_level=None, check_same_thread=False, timeout=BUSY_TIMEOUT_S)


class WalIndex(msgspec.Struct, frozen=True):
    """What SQLite knew of the write-ahead log: its generation, and how many frames were committed and synced.

    `copied`: how many of these a checkpoint had begun to copy into the database file.
    """

    salts: str
    frames: int
    copied: int


class _Holder(msgspec.Struct, frozen=True):
    """What the lock file says: which process holds the directory, and since which start of the machine.

    `unchecked` is what the process before knew of the write-ahead log, until it is known that nothing is missing.
    """

    pid: int
    boot: str
    unchecked: WalIndex | None = None


class DataDirectory:
    """A data directory that this process holds alone until `release`. Raises `StorageError`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.database = path / DATABASE_NAME
        self._write_ahead_log = path / f"{DATABASE_NAME}-wal"
        try:
            _make_durably(path.absolute())
            self._lock_file = os.open(path / LOCK_NAME, os.O_RDWR | os.O_CREAT, 0o600)
        except OSError as error:
            raise _unusable(path, error) from error
        try:
            self._lock()
        except BaseException:
            os.close(self._lock_file)
            raise

    def _lock(self) -> None:
        """Hold the directory, and keep what the last process knew of the write-ahead log before SQLite forgets it."""
        try:
            fcntl.flock(self._lock_file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            before = self._holder()
            boot = _boot()
            same_boot = before is not None and before.boot == boot != ""
            self._known = (before.unchecked or _read_index(self.database)) if before and same_boot else None
            self._hold(_Holder(os.getpid(), boot, self._known))
        except BlockingIOError:
            holder = self._holder()
            raise DataDirError(
                f"The data directory {self.path} is in use by process {holder.pid if holder else 'unknown'}: stop that"
                " process, or choose another directory with the setting data_dir."
            ) from None
        except OSError as error:
            raise _unusable(self.path, error) from error

    def _holder(self) -> _Holder | None:
        with suppress(msgspec.MsgspecError, UnicodeDecodeError):
            return msgspec.json.decode(os.pread(self._lock_file, _LOCK_BYTES, 0), type=_Holder)
        return None

    def _hold(self, holder: _Holder) -> None:
        # One write of the same length each time: whenever the process is killed, the file can be read.
        os.pwrite(self._lock_file, msgspec.json.encode(holder).ljust(_LOCK_BYTES), 0)

    def has_lost_commits(self, frames: int, page_bytes: int) -> bool:
        """Whether commits are missing that were durable. SQLite found `frames` frames in the write-ahead log.

        It drops what follows a damaged frame without a word. Two things tell. As long as the machine runs, the log must
        have what SQLite last knew of it, in the index that all its connections share. After a power cut that index may
        be old; but then the end may be torn of one transaction only, so two commits behind the end are damage.
        Raises `DataDirError` if the database file has parts of what is missing.
        """
        known = self._known
        try:
            with self._write_ahead_log.open("rb") as log:
                salts = _salts(log.read(_HEADER_BYTES), log.read(_FRAME_HEADER_BYTES))
                behind = _commits_behind(log.fileno(), salts, frames, page_bytes)
        except FileNotFoundError:
            salts, behind = b"", 0
        except OSError as error:
            raise _unusable(self.path, error) from error
        if known is None or not known.frames or (known.salts == salts.hex() and known.frames <= frames):
            return behind > 1
        if known.copied > frames:
            raise damaged(str(self.database), "its write-ahead log lacks what the file has a part of")
        return True

    def forget_last_process(self) -> None:
        """It is known, and durable, whether commits are missing."""
        self._known = None
        try:
            self._hold(_Holder(os.getpid(), _boot()))
        except OSError as error:
            raise _unusable(self.path, error) from error

    def release(self) -> None:
        """Let another process have the directory."""
        os.close(self._lock_file)


# The files beside the database, as "WAL-mode File Format" on sqlite.org has them.
_HEADER_BYTES = 32
_FRAME_HEADER_BYTES = 24
_INDEX_BYTES = 136


def _read_index(database: Path) -> WalIndex | None:
    """What SQLite last knew of the write-ahead log.

    Never to be called while SQLite has the database open: closing the file here would end SQLite's locks on it.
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
    """What all frames of the present generation carry: the first frame tells it where the header is damaged."""
    if len(header) < _HEADER_BYTES:
        return b""
    *words, one, two = struct.unpack(">8I", header)
    if header[3] % 2 == 0:  # The magic number says in which byte order the checksum was made.
        words = list(struct.unpack("<6I", header[:24]))
    first = second = 0
    for even, odd in zip(words[::2], words[1::2], strict=True):
        first = (first + even + second) & 0xFFFFFFFF
        second = (second + odd + first) & 0xFFFFFFFF
    return header[16:24] if (first, second) == (one, two) else first_frame[8:16]


def _commits_behind(log: int, salts: bytes, frames: int, page_bytes: int) -> int:
    """How many commits of this generation stand behind the first `frames` frames."""
    frame_bytes = _FRAME_HEADER_BYTES + page_bytes
    ends = range(_HEADER_BYTES + frames * frame_bytes, os.fstat(log).st_size, frame_bytes)
    heads = (os.pread(log, _FRAME_HEADER_BYTES, start) for start in ends)
    return sum(head[8:16] == salts and head[4:8] != bytes(4) for head in heads)


def _boot() -> str:
    """What tells this start of the machine from any other; empty where the system does not say."""
    try:
        return _BOOT_ID.read_text(encoding="ascii").strip()
    except OSError:
        return ""


def _make_durably(path: Path) -> None:
    """Make a directory and those above it, so that they survive a power cut."""
    if path.is_dir():
        return
    if not path.parent.is_dir():
        _make_durably(path.parent)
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
    """Whether the database has nothing in it yet; raises `DataDirError` where it is not ours to use."""
    identity = _one(db, "PRAGMA application_id")
    tables = _one(db, "SELECT count(*) FROM sqlite_master")
    if identity == 0 and tables == 0 and _one(db, "PRAGMA user_version") == 0:
        return True
    if identity != APPLICATION_ID:
        raise DataDirError(
            f"{where} is a database of another application, and was left as it is: choose another directory with the"
            " setting data_dir."
        )
    return False


def read_format(db: Database, where: str) -> int:
    """The format of a database of ours. Raises `DataDirError` if this release cannot read it."""
    row = db.execute("SELECT value FROM meta WHERE name = 'format'").fetchone()
    if row is None or row[0] not in (str(format3.FORMAT), str(FORMAT)):
        raise DataDirError(
            f"{where} has format {row[0] if row else 'unknown'} and this release reads formats {format3.FORMAT} and"
            f" {FORMAT}: start the release that wrote it, or choose another directory with the setting data_dir."
        )
    return int(row[0])


def configure(db: Database, where: str, synchronous: str) -> None:
    """Set how the database is written, and read it back. Raises `DataDirError` where it did not take."""
    mode = _one(db, "PRAGMA journal_mode=WAL")
    if mode != "wal":
        raise DataDirError(
            f"{where} cannot have a write-ahead log here (journal mode {mode}): put the data directory on a local disk."
        )
    db.execute(f"PRAGMA synchronous={synchronous}").close()
    level = _one(db, "PRAGMA synchronous")
    if level != SYNCHRONOUS[synchronous]:
        raise DataDirError(
            f"{where} did not take synchronous={synchronous} (it says {level}), so commits would not be as durable as"
            " promised: use another build of SQLite."
        )
    # The store copies the log itself: SQLite's own automatic checkpoint hides failed syncs.
    db.execute("PRAGMA wal_autocheckpoint=0").close()
    # Some builds, such as Debian's, write zeros over every page that the log gives up, which doubles what is written.
    # FAST writes zeros only within pages that are written anyway.
    db.execute("PRAGMA secure_delete=FAST").close()
    db.execute(f"PRAGMA journal_size_limit={WAL_KEPT_BYTES}").close()


def _one(db: Database, sql: str) -> Any:
    cursor = db.execute(sql)
    row = cursor.fetchone()
    cursor.close()
    return None if row is None else row[0]


def is_out_of_space(error: sqlite3.Error, where: str) -> bool:
    """Whether a write to the database `where` failed because the disk is full or a quota is used up.

    SQLite reports EDQUOT as it does a broken disk, and Python hides the errno. A trial write beside the database shows
    which it was. A failed sync never counts: what is durable after it is not known.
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
    """What an error of SQLite means for a node; `None` where it is a mistake in our own code.

    `place` says how far reading came.
    """
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_MISUSE)
    if is_out_of_space(error, where):
        return DiskFull(
            f"There is no space left for {where}, on the disk or in its quota: free some, and writes go on without a"
            " restart."
        )
    match code & 0xFF:
        case sqlite3.SQLITE_IOERR:
            return SyncFailed(
                f"The disk failed under {where} ({error}): the node stops, because what is durable is not known; check"
                " the disk and its quota, and start the node again."
            )
        case sqlite3.SQLITE_CORRUPT | sqlite3.SQLITE_ERROR:
            # Our statements are tested: a statement that does not fit the tables met a damaged schema.
            return damaged(where, f"{place}: {error}" if place else str(error))
        case primary:
            return _not_usable(primary, error, where)


def _not_usable(code: int, error: sqlite3.Error, where: str) -> DataDirError | None:
    match code:
        case sqlite3.SQLITE_NOTADB:
            return DataDirError(
                f"{where} is not a database, or its beginning is damaged, and was left as it is: choose another"
                " directory with the setting data_dir, or move this one away so that the node comes back blank."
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
    """The database is not what was written to it."""
    return DataDirError(
        f"{where} is damaged ({what}): move the data directory away and start the node again, so that it comes back"
        " blank and copies everything from the others; nothing was repaired or skipped."
    )


def network_file_system(data_dir: Path) -> str | None:
    """The type of the file system under a directory, if it is a network file system."""
    try:
        place, mounts = data_dir.resolve(), psutil.disk_partitions(all=True)
    except (OSError, psutil.Error):
        return None
    types = {Path(mount.mountpoint): mount.fstype.removeprefix("fuse.") for mount in mounts}
    found = next((types[folder] for folder in (place, *place.parents) if folder in types), None)
    return found if found in _NETWORK_FILE_SYSTEMS else None


def free_bytes(data_dir: Path) -> int:
    """How much room there is on the disk under the database. Raises `StorageError` if it is out of reach."""
    try:
        return shutil.disk_usage(data_dir / DATABASE_NAME).free
    except OSError as error:
        lost = f"The data in {data_dir} is out of reach ({error.strerror})"
        stops = "the node stops, for a restart would forget what it acknowledges now."
        raise StorageError(f"{lost}: {stops}") from error
