"""Durable store: a node's log, checkpoints and hard state in one SQLite file.

The core emits saves. `commit` writes them in one transaction (group commit) and returns when it is durable. Client
reads are served from memory and never reach the store.

Durability comes from SQLite's write-ahead log (WAL) with `synchronous=FULL`: one fsync per commit. Every 2 MiB, the
commit that crosses the mark also runs a WAL checkpoint, which is unrelated to the core's checkpoints. That takes 1 to 2
ms on the development machine, where 16 times as much took 40 ms. So the WAL stays at a few MiB, unless an operator's
shell holds a read transaction open. The store runs the checkpoint itself because SQLite's automatic one ignores errors:
a failed sync would go unnoticed, and the only good copy would be overwritten next.

SQLite treats a WAL that was damaged after its sync as ending at the damage. The store detects the lost commits and
gives the node a new id, with no vote until it has caught up.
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

from retinue.core.collection import HASH
from retinue.core.entries import Entry, HardState, Image, Kind, Slice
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
    query_value,
    read_format,
    storage_error,
)
from retinue.storage.formats import (
    COLLECTIONS_FORMAT,
    ENCODING_FIELD,
    format_of_configuration,
    format_of_entries,
)
from retinue.storage.migration import migrate_format3, update_views
from retinue.storage.reading import StoredRows, check_structure, clean_marker, read_epochs
from retinue.storage.rows import (
    APPLICATION_ID,
    FORMAT,
    INSERT_ENTRY,
    INSERT_SLICE,
    SELECT_ENTRIES,
    TABLES,
    DamagedRow,
    encode_state,
    entries_of,
    row_of,
    slice_checksum,
    text_checksum,
)
from retinue.storage.space import STEP_BYTES, Space, enable_vacuum

log = logging.getLogger("retinue.storage")

CHECKPOINT_BYTES = 2 << 20
"""Bytes written to the write-ahead log between two WAL checkpoints, estimated from the saves."""

OLD_SLICES = 8
"""Obsolete slices deleted per log truncation. Each new slice deletes a quarter as many."""

_CHECKPOINT_WAIT_S = 0.05
_COMMIT_BYTES = 3 * 4096  # The pages that every commit rewrites: the tail of the table, its parent, the state.
_ROW_BYTES = 64  # A row without key and value, roughly.

_PUT_META = "INSERT OR REPLACE INTO meta VALUES (?, ?, ?)"
_BATCH = int(Kind.BATCH)
_RESERVED = ("clean", "format", "state")

_state_encoder = msgspec.json.Encoder()
_state_decoder = msgspec.json.Decoder(HardState)


class Store:
    """A node's durable state in `data_dir`.

    `synchronous` is FULL, NORMAL or OFF; the last two lose commits at a power cut. `member` is the node's name, if it
    is known at start: the directory of another member is refused. `connect` opens the database; tests pass one that
    limits its size or loses power.

    Methods are thread-safe. They raise a `StorageError`: `DataDirError` (unusable, locked, foreign, damaged),
    `DiskFull` (rolled back, may be retried) or `SyncFailed` (the node must stop; the store refuses all further writes).
    """

    opened: OpenReport
    """Set once everything is loaded."""
    format: int
    """The store format. It rises in the transaction that first saves what needs it (`formats.py`), and never falls."""
    can_reclaim = False
    """Whether a commit without saves may find old slices to delete or free space to return."""
    is_behind = False
    """Whether more than one step of free space waits to be returned."""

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
        self._lock = threading.Lock()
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
        self._closed = self._broken = self._loaded = self._is_shrinking = False
        self._log_bytes = 0
        # The next slice's number, its position in its checkpoint, and the first slice that is not obsolete.
        self._slice = self._place = self._first_slice = 0
        try:
            with self._reading():
                self._db = connect(self._where)
                self._control = self._db.cursor()  # Reused by every commit, which is cheaper than a new one.
            try:
                self._open(synchronous, member)
            except BaseException:
                self._close_connections()
                raise
        except BaseException:
            self._directory.release()
            raise

    def _open(self, synchronous: str, member: str) -> None:
        with self._reading():
            self._fresh = is_blank(self._db, self._where)
            if synchronous == "OFF":  # Creating the database would sync it several times.
                self._db.execute("PRAGMA synchronous=OFF").close()
            # Not if it only seems blank because its write-ahead log is damaged: a write would hide the loss.
            if query_value(self._db, "PRAGMA page_count") == 0:
                enable_vacuum(self._db)
            configure(self._db, self._where, synchronous)
            # Check this first: a refused start closes the database, and SQLite then removes the write-ahead log.
            self._lost_commits = self._has_lost_commits()
            stored_format = FORMAT if self._fresh else read_format(self._db, self._where)
            self._space = Space(self._db)
        if self._fresh:
            self._transact(self._initialize)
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
        self.format = max(stored_format, FORMAT)
        self._migrated_from = None if stored_format >= FORMAT else stored_format
        if self._migrated_from is not None:
            self._migrate()
        self._transact(self._mark_in_use)

    def _mark_in_use(self) -> None:
        self._execute("DELETE FROM meta WHERE name = 'clean'")
        update_views(self._db)

    def _migrate(self) -> None:
        """Convert a format 3 database atomically. A damaged one is left unchanged."""
        with self._reading():
            check_structure(self._db, self._where)
            read_epochs(self._db, self._where)
            (marker,) = self._db.execute(format3.SELECT_MARK).fetchone()
        if self._clean not in (None, marker):
            raise damaged(self._where, f"it has {marker}, and was closed with {self._clean}")
        log.info("Migrating %s from format %d to format %d.", self._where, format3.FORMAT, FORMAT)
        try:
            self._transact(self._convert)
        except DiskFull as error:
            raise DiskFull(
                f"There is not enough space to migrate {self._where} to format {FORMAT}; it was left unchanged: free"
                " three times its size, and start the node again."
            ) from error
        self._clean = None
        self._checkpoint()

    def _convert(self) -> None:
        migrate_format3(self._db, self._hard)
        self._put("format", str(FORMAT))
        self._mark_in_use()

    def _has_lost_commits(self) -> bool:
        """Whether durable commits are missing.

        The checkpoint also makes the next commit restart the write-ahead log, so that no frames of an earlier torn
        transaction remain after it.
        """
        checkpoint = "PRAGMA wal_checkpoint(PASSIVE)"
        while (frames := self._db.execute(checkpoint).fetchone()[1]) < 0:
            time.sleep(_CHECKPOINT_WAIT_S)  # Another program is checkpointing, so SQLite reports no length.
        (page_bytes,) = self._db.execute("PRAGMA page_size").fetchone()
        lost = self._directory.has_lost_commits(frames, page_bytes)
        if not lost:
            self._directory.forget_last_process()
        return lost

    def _initialize(self) -> None:
        """Create the tables and this node's id."""
        self._execute(f"PRAGMA application_id={APPLICATION_ID}")
        for statement in TABLES:
            self._execute(statement)
        self._put("format", str(FORMAT))
        self._put_state(HardState(node_id=uuid.uuid4().hex))

    # --- reading ---

    def load(self) -> Image:
        """Load everything into lists; see `stream`."""
        with self._lock:
            image = self.stream()
            slices = list(image.slices)
            return msgspec.structs.replace(image, slices=slices, entries=list(image.entries))

    def stream(self) -> Image:
        """The image, whose slices and then entries are read as they are iterated. Do that before the first commit.

        Every checksum is verified, so the iterators raise `StorageError` too. After an unclean shutdown, the file's
        structure is checked first.
        """
        began_s = time.perf_counter()
        with self._reading():
            if self._clean is None and not (self._fresh or self._loaded):
                check_structure(self._db, self._where)
            epochs = read_epochs(self._db, self._where)
            if self._clean is not None and not self._loaded and (marker := clean_marker(self._db)) != self._clean:
                raise damaged(self._where, f"it has {marker}, and was closed with {self._clean}")
            rows = StoredRows(self._db, self._hard)
        return Image(self._hard, epochs, self._stream_entries(rows, began_s), self._stream_slices(rows), rows.covered)

    def _stream_slices(self, rows: StoredRows) -> Iterator[Slice]:
        with self._reading():
            yield from rows.slices()

    def _stream_entries(self, rows: StoredRows, began_s: float) -> Iterator[Entry]:
        """Yield the log. After its last entry everything is verified, and the store is ready."""
        with self._reading():
            yield from rows.entries()
            self._first_slice, self._slice, self._place = rows.first_slice, rows.next_slice, 0
            if not self._loaded:
                if self._space.rebuild(self._where):
                    self._checkpoint(truncate=True)
                self.can_reclaim = self._space.is_mostly_free or self._space.has_slices(self._first_slice)
                self._is_shrinking = self.can_reclaim
        self._loaded = True
        duration_ms = (time.perf_counter() - began_s) * 1000
        clean, lost = self._clean is not None, self._lost_commits
        self.opened = OpenReport(self._where, self._fresh, clean, lost, rows.count, duration_ms, self._migrated_from)

    def read_range(self, after: int, upto: int, max_bytes: int) -> list[Entry]:
        """Read the entries from version `after + 1` to `upto`, stopping at the first gap or at about `max_bytes`.

        Returns at least one entry, however large, if version `after + 1` exists. Uses its own connection, so it does
        not wait for a commit in flight and sees only what was durable before.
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
        """Write all saves in one transaction, durable on return. `DiskFull` changes nothing; retry later.

        Without saves, take one step of reclaiming space (`can_reclaim`).
        """
        with self._lock:
            if not saves:
                self._reclaim()
                return
            before = self._slice, self._place, self._first_slice, self.format
            try:
                if not self._commit_one(saves):
                    self._transact(self._apply, saves)
            except BaseException:
                self._slice, self._place, self._first_slice, self.format = before
                raise
            for save in saves:
                if type(save) is not SaveEntries:
                    self._after(save)
            if self._log_bytes >= CHECKPOINT_BYTES:
                self._checkpoint()

    def _after(self, save: Save) -> None:
        """Follow up a save that is durable."""
        match save:
            case SaveState(hard=hard):
                self._hard = hard
            case SaveSlice(is_last=True):
                self.can_reclaim = True
            case DropLog(shrink=True):
                self._is_shrinking = True
                self._reclaim(is_dropping=True)
            case Install():
                self._checkpoint(truncate=True)
                with self._reading():
                    if self._space.is_mostly_free and self._space.rebuild(self._where):
                        self._checkpoint(truncate=True)
                    self._is_shrinking = self.can_reclaim = self._space.is_mostly_free
                    self.is_behind = self.is_behind and self.can_reclaim

    def _commit_one(self, saves: Sequence[Save]) -> bool:
        """Fast path for a single entry, the most common save under load: it needs no explicit transaction."""
        save = saves[0]
        if len(saves) > 1 or type(save) is not SaveEntries or len(save.entries) != 1 or save.removed:
            return False
        entry = save.entries[0]
        if entry.kind > _BATCH or (
            self.format < COLLECTIONS_FORMAT
            and (entry.encoding >= HASH or (entry.kind == _BATCH and ENCODING_FIELD in entry.value))
        ):
            return False  # It may raise the format.
        self._raise_if_broken()
        try:
            self._control.execute(INSERT_ENTRY, row_of(entry))
        except BaseException as error:
            self._abort(error)
        self._log_bytes += _COMMIT_BYTES + _ROW_BYTES + len(entry.value)
        return True

    def _apply(self, saves: Sequence[Save]) -> None:
        self._log_bytes += _COMMIT_BYTES
        for save in saves:
            match save:
                case SaveEntries(entries=entries, removed=removed):
                    if removed:
                        self._db.executemany("DELETE FROM entries WHERE version = ?", [(each,) for each in removed])
                    self._db.executemany(INSERT_ENTRY, map(row_of, entries))
                    if self.format < COLLECTIONS_FORMAT:
                        self._raise_format(format_of_entries(entries))
                    self._log_bytes += sum([_ROW_BYTES + len(entry.value) for entry in entries])
                case SaveState(hard=hard):
                    self._put_state(hard)
                    if hard.configuration is not None:
                        self._raise_format(format_of_configuration(hard.configuration))
                case SaveEpoch(epoch=epoch, start=start):
                    row = (epoch, start, text_checksum(epoch, start))
                    self._execute("INSERT OR IGNORE INTO epochs VALUES (?, ?, ?)", row)
                case SaveSlice(version=version, slice=part, is_last=is_last):
                    self._save_slice(version, part, is_last=is_last)
                    self._space.delete_slices(self._first_slice, OLD_SLICES // 4)
                case DropLog(floor=floor):
                    self._execute("DELETE FROM entries WHERE version <= ?", (floor,))
                    self._space.delete_slices(self._first_slice, OLD_SLICES)
                case Install(trusted=trusted, slices=slices):
                    self._execute("DELETE FROM entries WHERE version <= ?", (trusted,))
                    self._execute("DELETE FROM slices")
                    self._place = 0
                    for number, part in enumerate(slices, 1):
                        self._save_slice(trusted, part, is_last=number == len(slices))

    def _raise_format(self, needed: int) -> None:
        if needed > self.format:
            self._put("format", str(needed))
            self.format = needed

    def _save_slice(self, version: int, part: Slice, *, is_last: bool) -> None:
        state = encode_state(part)
        numbers = (self._slice, version, self._place, int(is_last))
        self._execute(INSERT_SLICE, (*numbers, state, slice_checksum(state, *numbers)))
        self._log_bytes += _ROW_BYTES + len(state)
        if is_last:
            self._first_slice, self._place = self._slice - self._place, -1
        self._slice += 1
        self._place += 1

    def _put_state(self, hard: HardState) -> None:
        self._put("state", _state_encoder.encode(hard).decode())

    def _reclaim(self, *, is_dropping: bool = False) -> None:
        """Take one step of deleting old slices and, while the store is shrinking, of returning free space.

        `is_dropping`: more of the log may be dropped next, so this is not the last step.
        """
        space, is_done = self._space, False
        with suppress(DiskFull):  # The step needs room in the write-ahead log; a later one tries again.
            self._transact(space.reclaim, self._first_slice, self._is_shrinking)
            with self._reading():
                surplus_bytes = space.surplus_bytes if self._is_shrinking else 0
                is_done = not (surplus_bytes or space.has_slices(self._first_slice))
                self.is_behind = surplus_bytes > STEP_BYTES
        self._checkpoint(truncate=is_done and self._is_shrinking and not is_dropping)
        self.can_reclaim = is_dropping or not is_done
        self._is_shrinking &= self.can_reclaim

    def _checkpoint(self, *, truncate: bool = False) -> None:
        """Run a WAL checkpoint, as far as open readers allow. `truncate` also empties the file."""
        self._log_bytes = 0
        try:
            if truncate:
                self._space.truncate_wal()
            else:
                self._execute("PRAGMA wal_checkpoint(PASSIVE)")
        except sqlite3.OperationalError as error:
            # The preceding commit is durable in the WAL, so ignore a full disk here: the next commit reports it.
            if not is_out_of_space(error, self._where):
                self._raise_mapped(error)

    def get_meta(self, key: str) -> str | None:
        """Read a metadata value of the driver; `None` if it was never set."""
        assert key not in _RESERVED
        with self._lock:
            return self._get(key)

    def set_meta(self, key: str, value: str) -> None:
        """Write a metadata value of the driver, durable on return."""
        assert key not in _RESERVED
        with self._lock:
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

    # --- transactions and errors ---

    def _execute(self, sql: str, parameters: Sequence[object] = ()) -> None:
        self._db.execute(sql, parameters).close()

    def _transact(self, work: Callable[..., None], *arguments: object) -> None:
        """Run `work` in one transaction: durable on return, rolled back on any error."""
        self._raise_if_broken()
        try:
            self._control.execute("BEGIN IMMEDIATE")
            work(*arguments)
            self._control.execute("COMMIT")
        except BaseException as error:
            self._abort(error)

    def _raise_if_broken(self) -> None:
        if self._broken:
            raise SyncFailed(f"The disk failed under {self._where} before: start the node again.")

    def _abort(self, error: BaseException) -> NoReturn:
        """Roll back the failed transaction, and raise the mapped error."""
        self._roll_back()
        if isinstance(error, sqlite3.Error):
            self._raise_mapped(error)
        if isinstance(error, DamagedRow):
            raise self._damaged(error) from error
        raise error

    def _roll_back(self) -> None:
        if not self._db.in_transaction:
            return  # SQLite has already rolled back, as it may when the disk is full.
        try:
            self._execute("ROLLBACK")
        except sqlite3.Error as error:
            self._raise_mapped(error)

    @contextmanager
    def _reading(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.Error as error:
            self._raise_mapped(error)
        except DamagedRow as damage:
            raise self._damaged(damage) from damage
        except UnicodeDecodeError as error:
            # SQLite's error message quotes text from the file.
            raise damaged(self._where, "a name in it is not UTF-8 text") from error

    def _raise_mapped(self, error: sqlite3.Error, place: str = "") -> NoReturn:
        """Raise the `StorageError` for an SQLite error."""
        mapped = storage_error(error, self._where, place)
        if isinstance(mapped, SyncFailed):
            self._broken = True
        raise mapped or error from error

    def _damaged(self, damage: DamagedRow) -> DataDirError:
        return damaged(self._where, f"{damage.what}: {damage.problem}")

    # --- shutdown ---

    def close(self) -> None:
        """Write the clean-shutdown marker unless an error occurred, and release the directory."""
        with self._lock:
            if self._closed:
                return
            self._closed = True
            if self._loaded and not self._broken:
                # Without the marker the next start checks more, which is appropriate after an error here.
                with suppress(StorageError):
                    with self._reading():
                        marker = clean_marker(self._db, self._hard.trusted)
                    self._transact(self._put, "clean", marker)
            self._close_connections()
            self._directory.release()

    def _close_connections(self) -> None:
        if self._reader is not None:
            self._reader.close()
        if self._broken:
            # Closing would checkpoint the WAL, which after a failed sync may destroy the only good copy. So leak this
            # connection until the process exits.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._db))
        else:
            self._db.close()
