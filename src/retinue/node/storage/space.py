"""Returning free space to the file system.

SQLite keeps the pages of deleted rows for later writes, which is right for a steady workload. After the state has
shrunk or the log has aged, the store returns them in bounded chunks with `PRAGMA incremental_vacuum`, which moves pages
from the end of the file into the gaps. SQLite searches its list of free pages for each of them: with 2 GB free, one
page takes a millisecond. So the pages are returned as fast as they are freed, and the list stays short.

Free pages still hold deleted values. So they are also returned after a snapshot, and after a start, because a stop may
have interrupted the reclaiming.

A database of an earlier release lacks the pointer map that this needs. It gets one from a `VACUUM` at a start. A start
and a snapshot also `VACUUM` a file that is mostly free: they read or write all its data anyway, and chunks would be
slow.
"""

import logging
import os
import sqlite3
import time

from retinue.node.storage.directory import SqliteConnection, query_value

log = logging.getLogger(__name__)

RECLAIM_BYTES = 4 << 20
RECLAIM_CPU_S = 0.02
RECLAIM_SLICES = 32
"""The limits of one call of `Space.reclaim`: the bytes it frees, its CPU time, and the checkpoint slices it deletes."""

KEPT_BYTES = 4 << 20
"""This much free space is not worth a `VACUUM`."""

CHEAP_VACUUM_BYTES = 16 << 20
"""The size of data up to which a database of an earlier release gets a `VACUUM` even if it has no free space.

That converts it, so that it can return free pages in chunks.
"""

_INCREMENTAL = 2
# The errors of a `VACUUM` that lacks space, a temporary file or the lock. It is rolled back, and nothing was synced.
_NOT_NOW = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_WRITE, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_BUSY)


def enable_vacuum(db: SqliteConnection) -> None:
    """Turn on SQLite's incremental vacuum, which adds a pointer map to the file.

    That takes effect in a blank database, or with the next `VACUUM`.
    """
    db.execute(f"PRAGMA auto_vacuum={_INCREMENTAL}").close()


def _lacks_directory(error: sqlite3.Error) -> bool:
    """Whether SQLite found no directory for a temporary file. It may report that as an I/O error of no special kind."""
    if getattr(error, "sqlite_errorcode", None) not in (sqlite3.SQLITE_IOERR, sqlite3.SQLITE_IOERR_GETTEMPPATH):
        return False
    named = (os.environ.get(name, "") for name in ("SQLITE_TMPDIR", "TMPDIR"))
    places = (*named, "/var/tmp", "/usr/tmp", "/tmp", ".")  # noqa: S108 - SQLite's own list
    return not any(os.access(place, os.W_OK | os.X_OK) for place in places)


class Space:
    """The obsolete slices and free pages of one database. Methods raise `sqlite3.Error`."""

    def __init__(self, db: SqliteConnection) -> None:
        self._db = db
        self._page_bytes: int = query_value(db, "PRAGMA page_size")
        self._is_incremental = query_value(db, "PRAGMA auto_vacuum") == _INCREMENTAL

    @property
    def free_bytes(self) -> int:
        """The size of the free pages."""
        return int(query_value(self._db, "PRAGMA freelist_count")) * self._page_bytes

    @property
    def _used_bytes(self) -> int:
        return int(query_value(self._db, "PRAGMA page_count")) * self._page_bytes - self.free_bytes

    @property
    def is_mostly_free(self) -> bool:
        """Whether the file could shrink to less than half."""
        return self.free_bytes > self._used_bytes + KEPT_BYTES

    @property
    def surplus_bytes(self) -> int:
        """The bytes that `reclaim` can return to the file system.

        No free pages are kept back, because they still hold deleted values.
        """
        return self.free_bytes if self._is_incremental else 0

    def has_slices(self, before: int) -> bool:
        """Whether a slice has a number below `before`."""
        oldest = query_value(self._db, "SELECT min(number) FROM slices")
        return oldest is not None and oldest < before

    def delete_slices(self, before: int, limit: int) -> None:
        """Delete up to `limit` slices with a number below `before`."""
        old = "SELECT number FROM slices WHERE number < ? ORDER BY number LIMIT ?"
        self._db.execute(f"DELETE FROM slices WHERE number IN ({old})", (before, limit)).close()  # noqa: S608

    def reclaim(self, first_slice: int, is_shrinking: bool) -> None:
        """Delete some slices before `first_slice`, and return some free pages if `is_shrinking`.

        Call it in a transaction.

        The file shrinks at the next WAL checkpoint.
        """
        # Slices wait for the pages that are free already, so that the list of free pages stays short.
        enough_bytes = self.free_bytes + RECLAIM_BYTES - (self.surplus_bytes if is_shrinking else 0)
        for _ in range(RECLAIM_SLICES):
            if self.free_bytes >= enough_bytes or not self.has_slices(first_slice):
                break
            self.delete_slices(first_slice, 1)
        if is_shrinking:
            self._release()

    def _release(self) -> None:
        ends_s = time.thread_time() + RECLAIM_CPU_S
        for _ in range(min(self.surplus_bytes, RECLAIM_BYTES) // self._page_bytes):
            # Python's binding ends this statement after one page, whatever its argument.
            self._db.execute("PRAGMA incremental_vacuum(1)").close()
            if time.thread_time() >= ends_s:
                break

    def rebuild(self, where: str) -> bool:
        """`VACUUM` a database that is mostly free, or small and of an earlier release. Returns whether that was tried.

        This is one transaction, so a crash or a full disk leaves the database as it was.
        """
        if not self.is_mostly_free and (self._is_incremental or self._used_bytes > CHEAP_VACUUM_BYTES):
            return False
        try:
            enable_vacuum(self._db)
            self._db.execute("VACUUM").close()
        except sqlite3.Error as error:
            if getattr(error, "sqlite_errorcode", None) not in _NOT_NOW and not _lacks_directory(error):
                raise
            log.warning(
                "%s keeps its free space, because it could not be rebuilt (%s): the next start tries again, and needs"
                " %d MB both beside it and in the directory for temporary files (TMPDIR).",
                *(where, error, self._used_bytes // 10**6 + 1),
            )
        else:
            self._is_incremental = True
        return True

    def truncate_wal(self) -> None:
        """Run a WAL checkpoint and empty the write-ahead log, unless a reader uses it."""
        timeout_ms = query_value(self._db, "PRAGMA busy_timeout")
        self._db.execute("PRAGMA busy_timeout=0").close()
        try:
            self._db.execute("PRAGMA wal_checkpoint(TRUNCATE)").close()
        finally:
            self._db.execute(f"PRAGMA busy_timeout={timeout_ms}").close()
