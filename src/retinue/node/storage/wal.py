"""What the write-ahead log (WAL) and its index show about lost commits; see "WAL-mode File Format" on sqlite.org.

SQLite silently ends the WAL at its first bad frame. That is right after a power cut, which can tear only the last
transaction. Functions raise `OSError`.
"""

import os
import sqlite3
import stat
import struct
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import msgspec

HEADER_BYTES = 32
FRAME_HEADER_BYTES = 24
_INDEX_BYTES = 136
_NEAR_GENERATIONS = 1 << 12


class WalIndex(msgspec.Struct, frozen=True):
    """The state of the WAL according to its index, the `-shm` file. That is never synced, so it may be stale.

    SQLite maps the index into memory, so truncating it kills a running node. A restart then loses no data.
    """

    salts: str
    """The salts of the WAL's header, which identify its generation."""
    frames: int
    """The number of committed and synced frames."""
    copied: int
    """How many of the frames a checkpoint had begun to copy into the database file."""


def wal_of(database: Path) -> Path:
    """The path of a database's WAL."""
    return database.with_name(f"{database.name}-wal")


def size_of(file: Path) -> int:
    """The size of a file; 0 if it is missing."""
    with suppress(FileNotFoundError):
        return file.stat().st_size
    return 0


def is_empty(database: Path) -> bool:
    """Whether SQLite takes a database for a new one, and would delete its WAL. It ignores a single byte."""
    return size_of(database) <= 1


def connect_read_only(database: Path, *, ignores_wal: bool = False) -> sqlite3.Connection:
    """A connection that leaves the WAL as it is, also when it is the last to close. Raises `sqlite3.Error`."""
    uri = f"{database.absolute().as_uri()}?mode=ro&immutable={ignores_wal:d}"
    return sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=False)


@contextmanager
def kept_wal(database: Path) -> Iterator[None]:
    """Within this block, closing a connection runs no checkpoint, because it is not the last one."""
    with ExitStack() as stack:
        with suppress(sqlite3.Error, OSError):
            if not is_empty(database) and size_of(wal_of(database)):
                stack.enter_context(closing(connect_read_only(database))).execute("PRAGMA schema_version").close()
        yield


@contextmanager
def visible_close(database: Path) -> Iterator[None]:
    """Let a copy program that has copied the open database see all that closing it in this block changes.

    Such a program copies no deletion, and SQLite would apply the old WAL to the new database. So an empty WAL stays.
    And rsync skips a file of the same size that has changed within the same second, so the second must differ.
    """
    before = None
    with suppress(OSError):
        before = database.stat()
    yield
    if before is None:
        return
    with suppress(OSError):
        wal_of(database).touch(stat.S_IMODE(before.st_mode), exist_ok=False)
        os.chown(wal_of(database), before.st_uid, before.st_gid, follow_symlinks=False)  # SQLite does that for root.
    with suppress(OSError):
        if int(database.stat().st_mtime) == int(before.st_mtime):
            os.utime(database, (before.st_atime, int(before.st_mtime) + 1))


def has_active_wal(database: Path) -> bool:
    """Whether a WAL has content or may be open, unlike the empty one that a clean stop leaves."""
    wal = wal_of(database)
    return size_of(wal) > 0 or (wal.exists() and database.with_name(f"{database.name}-shm").exists())


def read_index(database: Path) -> WalIndex | None:
    """Read the WAL index; `None` if it is missing or damaged.

    Never call this while SQLite has the database open: closing the file here would release SQLite's locks on it.
    """
    try:
        with database.with_name(f"{database.name}-shm").open("rb") as file:
            index = file.read(_INDEX_BYTES)
    except FileNotFoundError:
        return None
    if len(index) < _INDEX_BYTES or _checksum(index[:40], "=") != struct.unpack_from("=2I", index, 40):
        return None
    (frames,), (copied,) = struct.unpack_from("=I", index, 16), struct.unpack_from("=I", index, 128)
    return WalIndex(index[32:40].hex(), frames, copied)


def _checksum(data: bytes, byte_order: str) -> tuple[int, int]:
    first = second = 0
    for even, odd in struct.iter_unpack(f"{byte_order}2I", data):
        first = (first + even + second) & 0xFFFFFFFF
        second = (second + odd + first) & 0xFFFFFFFF
    return first, second


def _salts_of(header: bytes) -> str:
    """The salts in a WAL's header; empty if it is damaged."""
    if len(header) < HEADER_BYTES or not any(header):
        return ""
    byte_order = ">" if header[3] % 2 else "<"  # The magic number gives it.
    return header[16:24].hex() if _checksum(header[:24], byte_order) == struct.unpack(">2I", header[24:]) else ""


def _is_newer(salts: str, than: str) -> bool:
    """Whether these salts are of a later generation. Each restart of the WAL adds one to the first salt."""
    return 0 < (int(salts[:8], 16) - int(than[:8], 16)) % (1 << 32) < _NEAR_GENERATIONS


class RecoveredWal:
    """The part of a WAL that SQLite accepts. Create this before the database is opened. Also raises `sqlite3.Error`."""

    def __init__(self, database: Path) -> None:
        self.salts, self.frames = "", 0
        self.has_later_commits = False
        """Whether the WAL has two commits beyond the part that SQLite accepts, which shows that commits were lost.

        The first of the two was synced, so a power cut cannot have torn it.
        """
        if is_empty(database) or not size_of(wal_of(database)):
            return
        with closing(connect_read_only(database)) as db:
            db.execute("PRAGMA schema_version").close()  # Reading rebuilds the index.
            (page_bytes,) = db.execute("PRAGMA page_size").fetchone()
        index = read_index(database)
        if index is None:  # SQLite has not used the WAL, so only its own content can tell.
            index = WalIndex("", 0, 0)
        frame_bytes = FRAME_HEADER_BYTES + page_bytes
        with wal_of(database).open("rb") as file:
            self.salts, self.frames = _salts_of(file.read(HEADER_BYTES)), index.frames
            starts = range(HEADER_BYTES + self.frames * frame_bytes, os.fstat(file.fileno()).st_size - 16, frame_bytes)
            heads = (os.pread(file.fileno(), FRAME_HEADER_BYTES, start) for start in starts)
            commits = Counter(head[8:16].hex() for head in heads if any(head[4:8]))
        self.has_later_commits = any(
            count > 1 and (self.salts in ("", salts) or _is_newer(salts, self.salts))
            for salts, count in commits.items()
        )

    def is_shorter_than(self, known: WalIndex) -> bool:
        """Whether this WAL is the generation that an earlier index describes, with fewer frames."""
        return self.salts == known.salts and self.frames < known.frames

    def is_older_than(self, known: WalIndex) -> bool:
        """Whether this WAL is not of the generation that the earlier index `known` describes, nor of a later one.

        It is false if that index has no frames.
        """
        is_current = self.salts and (self.salts == known.salts or _is_newer(self.salts, known.salts))
        return known.frames > 0 and not is_current
