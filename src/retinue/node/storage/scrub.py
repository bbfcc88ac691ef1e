"""The scrub: it checks the rows of a store as a start would, but in short chunks while the store is in use."""

import time
from collections.abc import Callable, Generator, Iterator
from contextlib import closing

from retinue.node.storage.directory import SqliteConnection
from retinue.node.storage.manifest import HIGHEST, LOWEST
from retinue.node.storage.reading import StoreHead, read_head
from retinue.node.storage.rows import SELECT_ENTRIES, SELECT_SLICES_FROM, DamagedRow, check_slice, entries_of
from retinue.node.storage.store import Store

CHUNK_S = 0.002


class Scrub:
    """Reads a store through a connection of its own, which has no page cached."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._version = self._slice = LOWEST  # the next version and slice to read
        self._weight = 0
        self._read_bytes = 0

    def run(self) -> Generator[int]:
        """Check the whole store, and yield the bytes read after each chunk. Raises `StorageError`.

        The generator must not be resumed during a commit.
        """
        store = self._store
        with store.reading(), closing(store.connect_uncached()) as db:
            tables = store.tables  # Before the head is read: a thread may commit metadata in between.
            head = read_head(db, store.where)
            if head.is_behind(db, (tables.position.serial, tables.position.weight)):
                raise DamagedRow("its newest commits", "they are missing")
            # The scrub covers only the rows that exist now, however fast others are added.
            last, next_slice = tables.position.last, tables.next_slice
            yield from self._repeat(lambda: self._read_entries(db, head, last))
            if store.tables.hard.floor == head.hard.floor:
                head.check_trusted_weight(self._weight)
            yield from self._repeat(lambda: self._read_slices(db, next_slice))

    def _repeat(self, read_chunk: Callable[[], bool]) -> Iterator[int]:
        is_done = False
        while not is_done:
            self._read_bytes, self._ends_s = 0, time.monotonic() + CHUNK_S
            is_done = read_chunk()
            yield self._read_bytes

    def _read_entries(self, db: SqliteConnection, head: StoreHead, last: int) -> bool:
        """Check the next entries, and return whether they were the last."""
        trusted, expected = head.hard.trusted, max(self._version, self._store.tables.hard.floor + 1)
        with closing(db.execute(SELECT_ENTRIES, (self._version, HIGHEST))) as rows:
            for entry in entries_of(rows):
                if entry.version < expected:
                    raise DamagedRow(f"version {entry.version}", "it is out of order")
                if entry.version > last or (entry.version > expected and expected <= trusted):
                    break
                self._version = expected = entry.version + 1
                self._read_bytes += len(entry.value)
                if entry.version <= trusted:
                    self._weight += entry.epoch + 1
                if time.monotonic() >= self._ends_s:
                    return False
        if expected <= trusted:
            raise DamagedRow(f"version {expected}", "it is missing")
        return True

    def _read_slices(self, db: SqliteConnection, end: int) -> bool:
        """Check the next slices, and return whether they were the last. Obsolete ones may be gone."""
        expected = max(self._slice, self._store.tables.first_slice)
        with closing(db.execute(SELECT_SLICES_FROM, (self._slice,))) as rows:
            for row in rows:
                number, size_bytes = check_slice(row)
                if number > expected or number >= end:
                    break
                self._slice, expected = number + 1, max(expected, number + 1)
                self._read_bytes += size_bytes
                if time.monotonic() >= self._ends_s:
                    return False
        if expected < end:
            raise DamagedRow(f"slice {expected} of the state", "it is missing")
        return True
