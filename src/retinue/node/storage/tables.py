"""The statements of a transaction: how saves become rows. Methods raise `sqlite3.Error`."""

from collections.abc import Sequence
from dataclasses import dataclass

from retinue.core.entries import HardState, Slice
from retinue.core.events import DropLog, Install, Save, SaveEntries, SaveEpoch, SaveSlice, SaveState
from retinue.node.storage.directory import SqliteConnection
from retinue.node.storage.manifest import LOWEST, Position, encode_state_row
from retinue.node.storage.migration import migrate_format3
from retinue.node.storage.reading import clean_marker
from retinue.node.storage.rows import (
    APPLICATION_ID,
    FORMAT,
    INSERT_ENTRY,
    INSERT_SLICE,
    NEWEST_FORMAT,
    TABLES,
    encode_state,
    format_of_entry,
    format_of_state,
    row_of,
    slice_checksum,
    text_checksum,
)
from retinue.node.storage.space import Space

OLD_SLICES = 8
"""How many obsolete checkpoint slices are deleted with each truncation of the log.

A quarter as many are deleted with each new slice that is saved.
"""

COMMIT_BYTES = 3 * 4096  # The pages that every commit rewrites: the tail of the table, its parent, the state.
ROW_BYTES = 64  # A row without key and value, roughly.

_PUT_META = "INSERT OR REPLACE INTO meta VALUES (?, ?, ?)"


@dataclass(slots=True)
class Tables:
    """The tables at one commit. A transaction works on a copy, which is dropped if it is rolled back."""

    db: SqliteConnection
    space: Space
    format: int
    hard: HardState
    position: Position
    first_slice: int = 0
    """The number of the first checkpoint slice that is still needed. All lower ones are obsolete."""
    next_slice: int = 0
    place: int = 0
    """The place of the next slice within its checkpoint, counted from 0."""
    wal_bytes: int = 0
    """An estimate of what was written since the last WAL checkpoint."""

    def copy(self) -> Tables:
        """A copy for a transaction."""
        position = Position(self.position.serial, self.position.weight, self.position.last)
        slices = self.first_slice, self.next_slice, self.place
        return Tables(self.db, self.space, self.format, self.hard, position, *slices, self.wal_bytes)

    def migrate(self) -> None:
        """Convert a database of format 3."""
        migrate_format3(self.db, self.hard)
        self._put_format(FORMAT)

    def create(self) -> None:
        """Create the tables in a blank database."""
        self._execute(f"PRAGMA application_id={APPLICATION_ID}")
        for statement in TABLES:
            self._execute(statement)
        self._put_format(FORMAT)

    def mark_in_use(self) -> None:
        """Delete the marker of a clean shutdown."""
        self._execute("DELETE FROM meta WHERE name = 'clean'")
        self._put_state()

    def mark_clean(self) -> None:
        """Write the marker of a clean shutdown."""
        self._put("clean", clean_marker(self.db, self.hard.trusted))

    def reclaim(self, is_shrinking: bool) -> None:
        """Delete some obsolete slices, and return some free pages if `is_shrinking`."""
        self.space.reclaim(self.first_slice, is_shrinking)

    def apply(self, saves: Sequence[Save]) -> None:
        """Write the saves of one commit."""
        self.wal_bytes += COMMIT_BYTES
        if self.format < FORMAT and any(type(save) in (SaveEntries, Install) for save in saves):
            self._put_format(FORMAT)
        needs_manifest = False
        for save in saves:
            if type(save) is SaveEntries:
                needs_manifest |= self._save_entries(save)
            else:
                self._apply_other(save)
                needs_manifest = True
        if needs_manifest:
            self._put_state()

    def _save_entries(self, save: SaveEntries) -> bool:
        """Write and remove entries, and return whether the commit needs a new manifest for that."""
        for version in save.removed:
            self._delete_entries(version, version)
        if self.format < NEWEST_FORMAT:
            self._need_format(max(map(format_of_entry, save.entries), default=FORMAT))
        needs_manifest = self.position.add(self.db, save.entries, self.hard.trusted)
        self.db.executemany(INSERT_ENTRY, map(row_of, save.entries))
        self.wal_bytes += sum([ROW_BYTES + len(entry.value) for entry in save.entries])
        return needs_manifest or bool(save.removed)

    def _apply_other(self, save: Save) -> None:
        match save:
            case SaveState(hard=hard):
                self.hard = hard
            case SaveEpoch(epoch=epoch, start=start):
                row = (epoch, start, text_checksum(epoch, start))
                self._execute("INSERT OR IGNORE INTO epochs VALUES (?, ?, ?)", row)
            case SaveSlice(version=version, slice=part, is_last=is_last):
                self._save_slice(version, part, is_last=is_last)
                self.space.delete_slices(self.first_slice, OLD_SLICES // 4)
            case DropLog(floor=floor):
                self._delete_entries(LOWEST, floor)
                self.space.delete_slices(self.first_slice, OLD_SLICES)
            case Install(trusted=trusted, slices=slices):
                self._delete_entries(LOWEST, trusted)
                self._execute("DELETE FROM slices")
                self.place = 0
                for number, part in enumerate(slices, 1):
                    self._save_slice(trusted, part, is_last=number == len(slices))

    def _delete_entries(self, first: int, last: int) -> None:
        self.position.remove(self.db, first, last)
        self._execute("DELETE FROM entries WHERE version BETWEEN ? AND ?", (first, last))

    def _save_slice(self, version: int, part: Slice, *, is_last: bool) -> None:
        state = encode_state(part)
        if self.format < NEWEST_FORMAT:
            self._need_format(format_of_state(state))
        numbers = (self.next_slice, version, self.place, int(is_last))
        self._execute(INSERT_SLICE, (*numbers, state, slice_checksum(state, *numbers)))
        self.wal_bytes += ROW_BYTES + len(state)
        if is_last:
            self.first_slice, self.place = self.next_slice - self.place, -1
        self.next_slice += 1
        self.place += 1

    def _need_format(self, needed: int) -> None:
        """Raise the format for a value that needs more than `FORMAT`."""
        if needed > max(self.format, FORMAT):
            self._put_format(needed)

    def _put_format(self, number: int) -> None:
        self._put("format", str(number))
        self.format = number

    def _put_state(self) -> None:
        self._put("state", encode_state_row(self.hard, self.position.next_manifest(self.db, self.hard.trusted)))

    def put_meta(self, key: str, value: str) -> None:
        """Write a metadata value of the driver."""
        self._put(key, value)
        self._put_state()

    def _put(self, name: str, value: str) -> None:
        self._execute(_PUT_META, (name, value, text_checksum(name, value)))

    def _execute(self, sql: str, parameters: Sequence[object] = ()) -> None:
        self.db.execute(sql, parameters).close()
