"""Reading a store's tables at a start, a row at a time. Functions raise `DamagedRow` and `sqlite3.Error`."""

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import chain

import msgspec

from retinue.core.entries import Entry, HardState, Slice
from retinue.node.storage.directory import SqliteConnection, SqliteCursor, damaged, is_blank, query_value, read_format
from retinue.node.storage.manifest import RESERVED_META, Manifest, decode_state_row, weigh
from retinue.node.storage.rows import (
    ANY_VERSION,
    SELECT_ENTRIES,
    SELECT_SLICE_HEADS,
    SELECT_SLICES,
    DamagedRow,
    check_order,
    entries_of,
    last_checkpoint,
    slices_of,
    text_checksum,
)


@dataclass(frozen=True)
class StoreHead:
    """The small tables of a store."""

    format: int
    hard: HardState
    manifest: Manifest | None
    """The last manifest; `None` if an earlier release has saved the hard state."""
    epochs: dict[int, int]
    meta: dict[str, str]
    """The driver's metadata."""
    clean: str | None
    """The row counts that the last clean shutdown has stored (`clean_marker`); `None` if the shutdown was not clean."""

    def is_behind(self, db: SqliteConnection, position: tuple[int, int]) -> bool:
        """Whether the store has lost commits up to `position`, or rows that its own manifest counts.

        `position` is a manifest's serial number and the weight of the log (`manifest.py`).
        """
        manifest = self.manifest
        if manifest is None or len(self.epochs) + len(self.meta) < manifest.records:
            return True
        weight = manifest.trusted_weight + weigh(db, self.hard.trusted + 1)
        return weight < manifest.weight or (manifest.serial, weight) < position

    def check_trusted_weight(self, weight: int) -> None:
        """Raise `DamagedRow` unless `weight`, that of the stored log up to the trusted prefix, matches the manifest."""
        if self.manifest is not None and weight != self.manifest.trusted_weight:
            raise DamagedRow(f"the log up to version {self.hard.trusted}", "an entry of it is stale")


def read_head(db: SqliteConnection, where: str) -> StoreHead:
    """Read and verify the small tables. Raises `DataDirError`."""
    if is_blank(db, where):
        raise damaged(where, "it is empty")
    meta = {}
    for *texts, checksum in list(db.execute("SELECT CAST(name AS BLOB), CAST(value AS BLOB), checksum FROM meta")):
        name, value = ((text or b"").decode(errors="replace") for text in texts)
        if text_checksum(name, value) != checksum:
            raise damaged(where, f"{name[:40]} in the table meta has a wrong checksum")
        meta[name] = value
    stored_format = read_format(db, where)
    try:
        hard, manifest = decode_state_row(meta.get("state", ""))
    except msgspec.MsgspecError as error:
        raise damaged(where, f"the state of the node cannot be read: {error}") from error
    of_driver = {name: value for name, value in meta.items() if name not in RESERVED_META}
    return StoreHead(stored_format, hard, manifest, read_epochs(db, where), of_driver, meta.get("clean"))


class StoredRows:
    """The slices and the log of a database whose hard state is `hard`."""

    def __init__(self, db: SqliteConnection, hard: HardState) -> None:
        self._db = db
        self._hard = hard
        with self._select(SELECT_SLICE_HEADS) as heads:
            self.covered, self.first_slice, self.next_slice = last_checkpoint(heads)
        self.count = 0
        """The log entries and state rows that were read."""

    def slices(self) -> Iterator[Slice]:
        """The slices of the last complete checkpoint, and all later ones."""
        with self._select(SELECT_SLICES) as rows:
            for part in slices_of(rows, self.first_slice):
                self.count += len(part.rows)
                yield part
        if self.covered < self._hard.floor:
            raise DamagedRow(f"the state at version {self._hard.floor}", "a part of it is missing")

    def entries(self) -> Iterator[Entry]:
        """The entries of the log in order, each verified."""
        with self._select(SELECT_ENTRIES, ANY_VERSION) as rows:
            for entry in check_order(entries_of(rows), self._hard.floor, self._hard.trusted):
                self.count += 1
                yield entry

    @contextmanager
    def _select(self, sql: str, parameters: Sequence[object] = ()) -> Iterator[SqliteCursor]:
        rows = self._db.execute(sql, parameters)
        try:
            yield rows
        finally:
            with suppress(sqlite3.ProgrammingError):  # An abandoned iterator may outlive the connection.
                rows.close()


def read_epochs(db: SqliteConnection, where: str) -> dict[int, int]:
    """The first version of each epoch. Raises `DataDirError`."""
    epochs = {}
    for epoch, start, checksum in list(db.execute("SELECT epoch, start, checksum FROM epochs")):
        if text_checksum(epoch, start) != checksum:
            raise damaged(where, f"the record of epoch {epoch} has a wrong checksum")
        epochs[epoch] = start
    return epochs


def check_structure(db: SqliteConnection, where: str) -> None:
    """Check every page of the file. Raises `DataDirError`."""
    problem = query_value(db, "PRAGMA quick_check(1)")
    if problem != "ok":
        raise damaged(where, " ".join(problem.split()))


def check_clean_marker(db: SqliteConnection, where: str, clean: str | None) -> None:
    """Compare the rows with the marker of a clean shutdown, if there is one. Raises `DataDirError`."""
    if clean is not None and (marker := clean_marker(db)) != clean:
        raise damaged(where, f"it has {marker}, and was closed with {clean}")


def check_database(db: SqliteConnection, where: str, head: StoreHead) -> None:
    """Verify every page and every row, without keeping any. Raises `DataDirError`."""
    check_structure(db, where)
    check_clean_marker(db, where, head.clean)
    rows = StoredRows(db, head.hard)
    for _ in chain(rows.slices(), rows.entries()):
        pass
    head.check_trusted_weight(weigh(db, last=head.hard.trusted))


def clean_marker(db: SqliteConnection, trusted: int | None = None) -> str:
    """The clean-shutdown marker: row counts, which let the next start detect missing rows.

    The log has no gap up to `trusted`. If that is given, this part is not read.
    """
    if trusted is None:
        entries = query_value(db, "SELECT count(*) FROM entries")
    else:
        first = query_value(db, "SELECT min(version) FROM entries")
        entries = query_value(db, f"SELECT count(*) FROM entries WHERE version > {trusted:d}")  # noqa: S608 - a number
        entries += 0 if first is None else max(0, trusted - first + 1)
    slices, epochs = query_value(db, "SELECT count(*) FROM slices"), query_value(db, "SELECT count(*) FROM epochs")
    return f"{entries} entries, {slices} slices, {epochs} epochs"
