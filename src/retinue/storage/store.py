"""The store: what a node must not forget, in one SQLite file.

The core asks for saves; `commit` makes one transaction of them and returns when it is durable. Reads of clients never
come here, they come from memory.

Durability is SQLite's write-ahead log with `synchronous=FULL`: one sync per commit. The log is copied into the database
file (a checkpoint of SQLite's, not one of the core) every 2 MiB by the commit that passes that mark: 1 to 2 ms on the
machine this was written on, where 16 times as much took 40 ms at a time. So the write-ahead log stays a few MiB long,
unless a person's shell keeps an old state open. The copy is asked for by us because SQLite's own automatic one ignores
errors: a sync that failed there would go unnoticed, and the only good copy would be overwritten next.

A write-ahead log that was damaged after it was synced ends, for SQLite, at the damage. The store notices that commits
are missing, and makes another node of this one: it has a new id and no vote until it has copied what it lacks.
"""

from __future__ import annotations

import ctypes
import logging
import sqlite3
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import NoReturn

import msgspec

from retinue.core.entries import Entry, HardState, Image, Slice
from retinue.core.events import DropLog, Install, Save, SaveEntries, SaveEpoch, SaveSlice, SaveState
from retinue.errors import DataDirError, DiskFull, StorageError, SyncFailed
from retinue.storage import format3
from retinue.storage.directory import (
    SYNCHRONOUS,
    Connect,
    Database,
    DataDirectory,
    OpenReport,
    configure,
    connect_sqlite,
    damaged,
    is_blank,
    is_out_of_space,
    network_file_system,
    read_format,
    storage_error,
)
from retinue.storage.migration import migrate_format3, update_views
from retinue.storage.rows import (
    ANY_VERSION,
    APPLICATION_ID,
    FORMAT,
    INSERT_ENTRY,
    INSERT_SLICE,
    SELECT_ENTRIES,
    SELECT_SLICES,
    TABLES,
    DamagedRow,
    check_order,
    encode_state,
    entries_of,
    row_of,
    slice_checksum,
    slices_of,
    text_checksum,
)

log = logging.getLogger("retinue.storage")

CHECKPOINT_BYTES = 2 << 20
"""How much goes into the write-ahead log between two checkpoints, estimated from what is saved."""

OLD_SLICES = 8
"""How many slices that count no more are deleted with a part of the log, and a quarter of it for each new slice."""

_CHECKPOINT_WAIT_S = 0.05
_COMMIT_BYTES = 3 * 4096  # The pages that every commit writes again: the tail of the table, its parent, the state.
_ROW_BYTES = 64  # A row without key and value, roughly.

_PUT_META = "INSERT OR REPLACE INTO meta VALUES (?, ?, ?)"
_RESERVED = ("clean", "format", "state")

_state_encoder = msgspec.json.Encoder()
_state_decoder = msgspec.json.Decoder(HardState)


class Store:
    """A node's durable state in `data_dir`.

    `synchronous` is FULL, or by name NORMAL or OFF, which lose commits at a power cut. `member` is the node's name, if
    it is known at start: the directory of another member is refused. `connect` opens the database; tests pass one that
    limits its size or loses power.

    Methods may be called from any thread and take turns. They raise `StorageError`: `DataDirError` (not usable, locked,
    foreign, damaged), `DiskFull` (rolled back, may be tried again), `SyncFailed` (the node must stop; the store does
    nothing any more).
    """

    opened: OpenReport
    """What opening found; there after `load`."""

    def __init__(
        self,
        data_dir: Path,
        *,
        synchronous: str = "FULL",
        member: str = "",
        connect: Connect = connect_sqlite,
    ) -> None:
        if synchronous not in SYNCHRONOUS:
            raise ValueError(f"synchronous is one of {', '.join(SYNCHRONOUS)}, not {synchronous!r}")
        self._turn = threading.Lock()
        self._directory = DataDirectory(data_dir)
        self._where = str(self._directory.database)
        if file_system := network_file_system(data_dir):
            log.warning(
                "%s is on a network file system (%s), where SQLite's write-ahead log is not safe: move it to a"
                " local disk.",
                data_dir,
                file_system,
            )
        self._connect = connect
        self._reader: Database | None = None
        self._closed = self._broken = self._loaded = False
        self._log_bytes = 0
        # Of the slices in the database: the next number, its place in its checkpoint, and the first that still counts.
        self._slice = self._place = self._first_slice = 0
        try:
            with self._reading():
                self._db = connect(self._where)
                self._control = self._db.cursor()  # Kept for what every commit says: a new one each time costs more.
            try:
                self._open(synchronous, member)
            except BaseException:
                self._let_go()
                raise
        except BaseException:
            self._directory.release()
            raise

    def _open(self, synchronous: str, member: str) -> None:
        with self._reading():
            self._fresh = is_blank(self._db, self._where)
            configure(self._db, self._where, synchronous)
            # First of all: a start that is refused closes the database, and SQLite removes the write-ahead log then.
            self._lost_commits = self._has_lost_commits()
            stored_format = FORMAT if self._fresh else read_format(self._db, self._where)
        if self._fresh:
            self._transact(self._found)
        state = self._get("state")
        try:
            self._hard = _state_decoder.decode(state or "")
        except msgspec.MsgspecError as error:
            raise damaged(self._where, f"the state of the node cannot be read: {error}") from error
        if self._lost_commits:
            self._hard = self._hard.after_lost_commits(uuid.uuid4().hex)
            self._transact(self._put_state, self._hard)
            self._directory.forget_last_process()
        if member and self._hard.name not in ("", member):
            raise DataDirError(
                f"{self._where} belongs to the member {self._hard.name}, and this node is {member}: choose the"
                " directory of this node with the setting data_dir."
            )
        self._clean = self._get("clean")
        self._migrated_from = None if stored_format == FORMAT else stored_format
        if self._migrated_from is not None:
            self._migrate()
        self._transact(self._begin_use)

    def _begin_use(self) -> None:
        self._execute("DELETE FROM meta WHERE name = 'clean'")
        update_views(self._db)

    def _migrate(self) -> None:
        """Convert a database of format 3, all at once or not at all. A damaged one stays as it is."""
        self._check_structure()
        with self._reading():
            dict(self._epochs())
            (mark,) = self._db.execute(format3.SELECT_MARK).fetchone()
        if self._clean not in (None, mark):
            raise damaged(self._where, f"it has {mark}, and was closed with {self._clean}")
        log.info("Migrating %s from format %d to format %d.", self._where, format3.FORMAT, FORMAT)
        try:
            self._transact(self._convert)
        except DiskFull as error:
            raise DiskFull(
                f"There is not enough space to migrate {self._where} to format {FORMAT}, and it was left as it is: free"
                " three times its size, and start the node again."
            ) from error
        self._clean = None
        self._checkpoint()

    def _convert(self) -> None:
        migrate_format3(self._db, self._hard)
        self._put("format", str(FORMAT))
        self._begin_use()

    def _has_lost_commits(self) -> bool:
        """Whether commits are missing that were durable.

        The checkpoint also lets the next commit begin the write-ahead log anew, so that nothing of an earlier torn end
        is left behind its own.
        """
        checkpoint = "PRAGMA wal_checkpoint(PASSIVE)"
        while (frames := self._db.execute(checkpoint).fetchone()[1]) < 0:
            time.sleep(_CHECKPOINT_WAIT_S)  # Another program copies the log, and SQLite does not say how long it is.
        (page_bytes,) = self._db.execute("PRAGMA page_size").fetchone()
        lost = self._directory.has_lost_commits(frames, page_bytes)
        if not lost:
            self._directory.forget_last_process()
        return lost

    def _found(self) -> None:
        """Make the tables, and this node's identity."""
        self._execute(f"PRAGMA application_id={APPLICATION_ID}")
        for statement in TABLES:
            self._execute(statement)
        self._put("format", str(FORMAT))
        self._put_state(HardState(node_id=uuid.uuid4().hex))

    # --- reading ---

    def load(self) -> Image:
        """Everything, every checksum verified; after a stop that was not clean the file's structure as well."""
        began = time.perf_counter()
        with self._turn:
            if self._clean is None and not (self._fresh or self._loaded):
                self._check_structure()
            with self._reading():
                epochs = dict(self._epochs())
            mark = self._mark()
            if self._clean not in (None, mark) and not self._loaded:
                raise damaged(self._where, f"it has {mark}, and was closed with {self._clean}")
            covered, slices = self._load_slices()
            entries = self._load_entries()
            self._loaded = True
        duration_ms = (time.perf_counter() - began) * 1000
        clean, lost = self._clean is not None, self._lost_commits
        rows = len(entries) + sum(len(part.rows) for part in slices)
        self.opened = OpenReport(self._where, self._fresh, clean, lost, rows, duration_ms, self._migrated_from)
        return Image(self._hard, epochs, entries, slices, covered)

    def _load_slices(self) -> tuple[int, list[Slice]]:
        with self._reading(), closing(self._db.execute(SELECT_SLICES)) as rows:
            covered, found = slices_of(rows, self._hard.floor)
        self._first_slice = min(found, default=0)
        self._slice, self._place = max(found, default=-1) + 1, 0
        return covered, list(found.values())

    def _load_entries(self) -> list[Entry]:
        with self._reading(), closing(self._db.execute(SELECT_ENTRIES, ANY_VERSION)) as rows:
            entries = list(entries_of(rows))
            check_order(entries, self._hard.floor, self._hard.trusted)
        return entries

    def _check_structure(self) -> None:
        with self._reading():
            problem = self._db.execute("PRAGMA quick_check(1)").fetchone()[0]
        if problem != "ok":
            raise damaged(self._where, " ".join(problem.split()))

    def _mark(self) -> str:
        """The mark of a clean stop: how much there is, by which the next start sees that nothing got lost."""
        with self._reading():
            counts = [
                self._db.execute(f"SELECT count(*) FROM {table}").fetchone()[0]  # noqa: S608 - names of our own
                for table in ("entries", "slices", "epochs")
            ]
        return "{} entries, {} slices, {} epochs".format(*counts)

    def _epochs(self) -> Iterator[tuple[int, int]]:
        for epoch, start, checksum in self._db.execute("SELECT epoch, start, checksum FROM epochs"):
            if text_checksum(epoch, start) != checksum:
                raise damaged(self._where, f"the record of epoch {epoch} has a wrong checksum")
            yield epoch, start

    def read_range(self, after: int, upto: int, max_bytes: int) -> list[Entry]:
        """The entries from version `after + 1` to `upto`, up to the first hole or about `max_bytes`.

        At least one entry, however large, if version `after + 1` is here. It does not wait for a commit under way: it
        has a connection of its own, and sees what was durable before.
        """
        found: list[Entry] = []
        size = 0
        with self._reading():
            if self._reader is None:
                self._reader = self._connect(self._where)
            with closing(self._reader.execute(SELECT_ENTRIES, (after + 1, upto))) as rows:
                for entry in entries_of(rows):
                    size += len(entry.value) + len(entry.key) + _ROW_BYTES
                    if entry.version != after + len(found) + 1 or (found and size > max_bytes):
                        break
                    found.append(entry)
        return found

    # --- writing ---

    def commit(self, saves: Sequence[Save]) -> None:
        """All saves in one transaction, durable on return. After `DiskFull` nothing is changed; try again later."""
        with self._turn:
            before = self._slice, self._place, self._first_slice
            try:
                if not self._commit_one(saves):
                    self._transact(self._apply, saves)
            except BaseException:
                self._slice, self._place, self._first_slice = before
                raise
            for save in saves:
                if isinstance(save, SaveState):
                    self._hard = save.hard
            if self._log_bytes >= CHECKPOINT_BYTES:
                self._checkpoint()

    def _commit_one(self, saves: Sequence[Save]) -> bool:
        """Commit a single entry, which is most of what a loaded node saves. It needs no transaction around it."""
        save = saves[0]
        if len(saves) > 1 or type(save) is not SaveEntries or len(save.entries) != 1 or save.removed:
            return False
        self._refuse_if_broken()
        try:
            self._control.execute(INSERT_ENTRY, row_of(save.entries[0]))
        except BaseException as error:
            self._undo(error)
        self._log_bytes += _COMMIT_BYTES + _ROW_BYTES + len(save.entries[0].value)
        return True

    def _apply(self, saves: Sequence[Save]) -> None:
        self._log_bytes += _COMMIT_BYTES
        for save in saves:
            match save:
                case SaveEntries(entries=entries, removed=removed):
                    if removed:
                        self._db.executemany("DELETE FROM entries WHERE version = ?", [(each,) for each in removed])
                    self._db.executemany(INSERT_ENTRY, map(row_of, entries))
                    self._log_bytes += sum([_ROW_BYTES + len(entry.value) for entry in entries])
                case SaveState(hard=hard):
                    self._put_state(hard)
                case SaveEpoch(epoch=epoch, start=start):
                    row = (epoch, start, text_checksum(epoch, start))
                    self._execute("INSERT OR IGNORE INTO epochs VALUES (?, ?, ?)", row)
                case SaveSlice(version=version, slice=part, is_last=is_last):
                    self._save_slice(version, part, is_last=is_last)
                    self._forget_slices(OLD_SLICES // 4)
                case DropLog(floor=floor):
                    self._execute("DELETE FROM entries WHERE version <= ?", (floor,))
                    self._forget_slices(OLD_SLICES)
                case Install(trusted=trusted, slices=slices):
                    self._execute("DELETE FROM entries WHERE version <= ?", (trusted,))
                    self._execute("DELETE FROM slices")
                    self._place = 0
                    for part in slices:
                        self._save_slice(trusted, part, is_last=part is slices[-1])

    def _save_slice(self, version: int, part: Slice, *, is_last: bool) -> None:
        state = encode_state(part)
        numbers = (self._slice, version, self._place, int(is_last))
        self._execute(INSERT_SLICE, (*numbers, state, slice_checksum(state, *numbers)))
        self._log_bytes += _ROW_BYTES + len(state)
        if is_last:
            self._first_slice, self._place = self._slice - self._place, -1
        self._slice += 1
        self._place += 1

    def _forget_slices(self, most: int) -> None:
        old = "SELECT number FROM slices WHERE number < ? ORDER BY number LIMIT ?"
        self._execute(f"DELETE FROM slices WHERE number IN ({old})", (self._first_slice, most))  # noqa: S608

    def _put_state(self, hard: HardState) -> None:
        self._put("state", _state_encoder.encode(hard).decode())

    def _checkpoint(self) -> None:
        """Copy the write-ahead log into the database file, as far as no reader is in the way."""
        self._log_bytes = 0
        try:
            self._execute("PRAGMA wal_checkpoint(PASSIVE)")
        except sqlite3.OperationalError as error:
            # The commit before this is durable in the log, so a full disk is no failure here: the next commit meets it.
            if not is_out_of_space(error, self._where):
                self._refuse(error)

    def get_meta(self, key: str) -> str | None:
        """A small value of the driver, `None` if it was never set."""
        assert key not in _RESERVED
        with self._turn:
            return self._get(key)

    def set_meta(self, key: str, value: str) -> None:
        """Keep a small value of the driver, durable on return."""
        assert key not in _RESERVED
        with self._turn:
            self._transact(self._put, key, value)

    def _get(self, name: str) -> str | None:
        with self._reading():
            row = self._db.execute("SELECT CAST(value AS BLOB), checksum FROM meta WHERE name = ?", (name,)).fetchone()
        if row is None:
            return None
        value = (row[0] or b"").decode(errors="replace")
        if text_checksum(name, value) != row[1]:
            raise damaged(self._where, f"{name} in the table meta has a wrong checksum")
        return value

    def _put(self, name: str, value: str) -> None:
        self._execute(_PUT_META, (name, value, text_checksum(name, value)))

    # --- the way to SQLite ---

    def _execute(self, sql: str, parameters: Sequence[object] = ()) -> None:
        self._db.execute(sql, parameters).close()

    def _transact(self, work: Callable[..., None], *arguments: object) -> None:
        """Do `work` in one transaction, durable on return; undone if anything fails."""
        self._refuse_if_broken()
        try:
            self._control.execute("BEGIN IMMEDIATE")
            work(*arguments)
            self._control.execute("COMMIT")
        except BaseException as error:
            self._undo(error)

    def _refuse_if_broken(self) -> None:
        if self._broken:
            raise SyncFailed(f"The disk failed under {self._where} before: start the node again.")

    def _undo(self, error: BaseException) -> NoReturn:
        """Undo the transaction that failed, and raise what the failure means."""
        self._roll_back()
        if isinstance(error, sqlite3.Error):
            self._refuse(error)
        if isinstance(error, DamagedRow):
            raise self._damaged(error) from error
        raise error

    def _roll_back(self) -> None:
        if not self._db.in_transaction:
            return  # SQLite has done it itself, as it may when the disk is full.
        try:
            self._execute("ROLLBACK")
        except sqlite3.Error as error:
            self._refuse(error)

    @contextmanager
    def _reading(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.Error as error:
            self._refuse(error)
        except DamagedRow as damage:
            raise self._damaged(damage) from damage
        except UnicodeDecodeError as error:
            # The message of SQLite has text from the file in it.
            raise damaged(self._where, "a name in it is not UTF-8 text") from error

    def _refuse(self, error: sqlite3.Error, place: str = "") -> NoReturn:
        """Raise what an error of SQLite means."""
        meaning = storage_error(error, self._where, place)
        if isinstance(meaning, SyncFailed):
            self._broken = True
        raise meaning or error from error

    def _damaged(self, damage: DamagedRow) -> DataDirError:
        return damaged(self._where, f"{damage.what}: {damage.problem}")

    # --- the end ---

    def close(self) -> None:
        """Mark the stop as clean if everything was read and written as it should, and let go of the directory."""
        with self._turn:
            if self._closed:
                return
            self._closed = True
            if self._loaded and not self._broken:
                # Without the mark the next start checks more, which is right after an error here.
                with suppress(StorageError):
                    mark = self._mark()
                    self._transact(self._put, "clean", mark)
            self._let_go()
            self._directory.release()

    def _let_go(self) -> None:
        if self._reader is not None:
            self._reader.close()
        if self._broken:
            # Closing would copy the log into the file, and after a failed sync that may destroy the only good copy. So
            # this connection lives until the process ends.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._db))
        else:
            self._db.close()
