"""Listings: many keys in order, all as of one version.

A listing of one request reads a snapshot of the table, which ends with that request. For a listing of several requests
the node keeps nothing. Each request names the version of the previous page, and the node finds in its log which of the
earlier keys have changed since. The page has their present rows too, so any node can serve the next page.

A method with a `Selection` takes and returns text keys, and so does `rows_of`. The others work on names
(`core/keyspace/names.py`).
"""

import asyncio
import math
from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from itertools import islice

import msgspec

from retinue.core.entries import Row
from retinue.core.keyspace.names import is_internal
from retinue.core.keyspace.sorted_keys import Ranges, is_passed
from retinue.core.keyspace.table import TableReplaced
from retinue.errors import Compacted
from retinue.node.changes import StoredChanges
from retinue.node.driver.driver import Driver
from retinue.node.reads import MAX_SNAPSHOTS, ReadWaits
from retinue.node.tasks import Pause, TaskQueue
from retinue.node.ttl import alive, alive_now, expired_until_ms
from retinue.node.view import ClusterView

PAGE_BYTES = 1 << 20

PAGE_EXPIRED_KEYS = 5000
"""A page of a list ends early after skipping this many expired keys."""

CHANGED_KEYS, CHANGED_BYTES = 100_000, 64 << 20
"""The most changes to earlier keys that a page may have. With more, the listing must begin again."""

LOG_CHUNK_BYTES = 256 << 10

COUNTED_KEYS = 1000
"""A count of up to this many keys needs no snapshot."""

type Pages = Iterator[list[tuple[str, Row]]]
"""Keys with their rows, in order, in pages that may be empty. Reading them raises `TableReplaced`."""


class Selection(msgspec.Struct, frozen=True):
    """The keys of a listing: the text keys with `prefix` in database `db` that follow `after`, if that is not empty."""

    prefix: str
    after: str
    db: int
    reverse: bool = False
    """Whether the listing goes from the highest key down, so that the keys below `after` follow it."""


class ScanPage(msgspec.Struct, frozen=True):
    """One page of a scan."""

    items: list[tuple[str, Row]]
    next: str | None
    """The last key if there are more, else `None`."""
    version: int
    """The page shows the trusted state at this version."""
    time_ms: int = 0
    """The values of earlier pages that expire by this time are absent from that state."""
    changed: dict[str, Row | None] = {}
    """The keys of earlier pages that were written since the previous page, with their rows in that state."""


def next_page(rows: Iterator[tuple[str, Row]], limit: int) -> list[tuple[str, Row]]:
    """The next `limit` of `rows`, or fewer: the page ends with the row that brings its values to `PAGE_BYTES`."""
    page: list[tuple[str, Row]] = []
    size_bytes = 0
    for key, row in islice(rows, limit):
        page.append((key, row))
        size_bytes += len(row.value)
        if size_bytes >= PAGE_BYTES:
            break
    return page


def check_changed_bytes(size_bytes: int, version: int) -> None:
    """Raise `Compacted` if the changes to the earlier pages of a listing are too large for the page at `version`."""
    if size_bytes > CHANGED_BYTES:
        raise _too_many_changes(f"{CHANGED_BYTES >> 20} MiB", version)


def _too_many_changes(limit: str, version: int) -> Compacted:
    return Compacted(
        f"More than {limit} of this listing have changed since its previous page: list the keys again.", floor=version
    )


def _shown(
    key_of: Callable[[str], str | None], is_alive: Callable[[str, Row], bool], page: list[tuple[str, Row]]
) -> list[tuple[str, Row]]:
    """Keep only the live keys of a page, and replace their names by keys.

    The page is changed in place: a second list would keep rows in memory that the reader has let go.
    """
    page[:] = [(key, row) for name, row in page if is_alive(name, row) and (key := key_of(name))]
    return page


def _unless_internal(name: str) -> str | None:
    return None if is_internal(name) else name


class Listings:
    """The listings of one node."""

    def __init__(self, cluster: ClusterView, driver: Driver, reads: ReadWaits) -> None:
        self._cluster, self._driver, self._reads = cluster, driver, reads
        self._replica, self._names = driver.replica, driver.replica.log.names
        self._changes = StoredChanges(driver)
        self.queue = TaskQueue()
        """Runs long counts and `KEYS` one at a time, because the snapshot of each slows every write."""

    async def sort_keys(self) -> None:
        """Build the table's ordered index, if this is the first list. Raises `NotServing` if no list is allowed."""
        self._cluster.refuse_if_shut_out()
        while not self._replica.log.rows.is_sorted:
            await self._driver.tasks.run(self._replica.log.rows.sort())

    # --- page by page ---

    async def scan(self, selection: Selection, limit: int, level: str | None, since: int | None = None) -> ScanPage:
        """The first `limit` keys of a selection, and the changes after version `since` to the keys of earlier pages.

        Large values (`PAGE_BYTES`) and expired keys make the page shorter. Levels and errors as in `wait_for_state`.
        Raises `Compacted` if this node cannot give the changes.
        """
        await self._reads.wait_for_state(level)
        await self.sort_keys()
        written = set[str]() if since is None else await self._written(selection, since)
        database = self._names.databases[selection.db]
        time_ms = expired_until_ms(self._replica, self._driver.earliest_ms())
        page = self.page_in(*self._names_of(selection), limit, reverse=selection.reverse)
        items = [(database.text_of(name) or name, row) for name, row in page.items]
        changed = dict(zip(written, self.rows_of(written, selection.db)[0], strict=True))
        check_changed_bytes(sum([len(row.value) for row in changed.values() if row is not None]), page.version)
        return ScanPage(items, page.next and (database.text_of(page.next) or page.next), page.version, time_ms, changed)

    def _names_of(self, selection: Selection) -> tuple[Ranges, str]:
        """The ranges of names that a selection covers, and the name after which it begins."""
        database = self._names.databases[selection.db]
        return database.text_ranges(selection.prefix), selection.after and database.name_of_text(selection.after)

    async def _written(self, selection: Selection, since: int) -> set[str]:
        """The keys of the pages before a selection that the trusted versions above `since` have written.

        This returns without a pause after its last read, so the result holds for the table as the caller finds it.
        """
        await self._reads.wait_until_trusted(since)
        log, keys = self._replica.log, set[str]()
        prefix, after, db, reverse = msgspec.structs.astuple(selection)
        since, seen_bytes = self._changes.position_in_history(prefix, since), log.written_bytes
        while since < log.trusted:
            await self._driver.until_stored()
            self._changes.refuse_flushed(since)
            # Each read is longer than what was written during the pause before it, so it catches up with any writer.
            max_bytes, seen_bytes = LOG_CHUNK_BYTES + 2 * max(log.written_bytes - seen_bytes, 0), log.written_bytes
            entries = self._changes.read(since, log.trusted, max_bytes)
            text_of = self._names.databases[db].text_of
            written = (text_of(name) for entry in entries for name in entry.contents())
            keys.update([key for key in written if key and key.startswith(prefix) and is_passed(key, after, reverse)])
            if len(keys) > CHANGED_KEYS:
                raise _too_many_changes(f"{CHANGED_KEYS:,} keys", log.trusted)
            if (since := entries[-1].version) < log.trusted:
                await asyncio.sleep(0)
        return keys

    def rows_of(self, keys: Iterable[str], db: int) -> tuple[list[Row | None], int]:
        """The rows of these keys in the trusted state, and the version of that state. Call `wait_for_state` first."""
        replica, at_ms = self._replica, self._driver.earliest_ms()
        names = map(self._names.databases[db].name_of_text, keys)
        return [alive(replica, name, replica.log.rows.find(name), at_ms) for name in names], replica.log.trusted

    def page_in(
        self, ranges: Ranges, after: str | None, limit: int, limit_bytes: float = PAGE_BYTES, *, reverse: bool = False
    ) -> ScanPage:
        """One page of the trusted names in ranges of a `Database` that follow `after`. Call `sort_keys` first."""
        items: list[tuple[str, Row]] = []
        size_bytes = expired = 0
        replica, at_ms = self._replica, self._driver.earliest_ms()
        rows, version = replica.log.rows, replica.log.trusted
        for name in rows.keys_in(ranges, after, reverse=reverse):
            row = rows.find(name)
            assert row is not None, "the index has only the table's keys"
            if row.expires_ms and alive(replica, name, row, at_ms) is None:
                expired += 1
                if expired >= PAGE_EXPIRED_KEYS:
                    return ScanPage(items, name, version)
            elif len(items) >= limit or size_bytes >= limit_bytes:
                return ScanPage(items, items[-1][0], version)
            else:
                items.append((name, row))
                size_bytes += len(row.value)
        return ScanPage(items, None, version)

    # --- what a listing leaves out; call `sort_keys` first ---

    def names_without_text(self, prefix: str, db: int, limit: int) -> list[str]:
        """The names of the first `limit` trusted keys with `prefix` that are no text keys."""
        database = self._names.databases[db]
        if database.binary_prefix not in self._replica.log.rows.prefix_counts:
            return []
        return self._first_names([database.binary_range(prefix.encode())], limit)

    def other_databases(self, prefix: str, db: int) -> list[int]:
        """The databases beside `db` that have a trusted key with `prefix`."""
        others = (each for each in self._names.databases if each.number != db and self._replica.log.rows.count_of(each))
        return [each.number for each in others if self._first_names(each.ranges(prefix.encode()), 1)]

    def _first_names(self, ranges: Ranges, limit: int) -> list[str]:
        names: list[str] = []
        after: str | None = ""
        while after is not None and len(names) < limit:
            page = self.page_in(ranges, after, limit - len(names), math.inf)
            names += [name for name, _ in page.items]
            after = page.next
        return names

    # --- from a snapshot ---

    async def stream(self, selection: Selection) -> tuple[Pages, int]:
        """The trusted keys of a selection, as they are at the end of this call, and their version.

        Call `wait_for_state` first. Raises `Overloaded` if too many snapshots stay open.
        """
        await self.sort_keys()
        await self._reads.wait_for_snapshot(self.sort_keys, MAX_SNAPSHOTS - 1)  # One is left for a backup.
        log, text_of = self._replica.log, self._names.databases[selection.db].text_of
        pages = log.rows.snapshot().sorted_pages(*self._names_of(selection), reverse=selection.reverse)
        listing = self._live(pages, text_of), log.trusted
        await self._driver.synced()
        return listing

    async def count(self, prefix: str, db: int) -> tuple[int, int]:
        """The number of trusted keys with `prefix`, text or binary, and their version. Call `wait_for_state` first."""
        while True:
            await self.sort_keys()
            page = self.page_in(self._names.databases[db].ranges(prefix.encode()), None, COUNTED_KEYS, math.inf)
            if page.next is None:
                return len(page.items), page.version
            try:
                counted = await self._driver.tasks.run(self.queue.in_order(self._count(prefix, db)))
            except TableReplaced:
                continue  # The node has installed a snapshot in place of the state that was counted.
            await self._driver.synced()
            return counted

    def _count(self, prefix: str, db: int) -> Generator[Pause, None, tuple[int, int]]:
        while not self._replica.log.rows.is_sorted:
            yield from self._replica.log.rows.sort()
        log, ranges = self._replica.log, self._names.databases[db].ranges(prefix.encode())
        version, total = log.trusted, 0
        for page in self._live(log.rows.snapshot().sorted_pages(ranges), _unless_internal):
            total += len(page)
            yield None
        return total, version

    def committed(self, ranges: Ranges) -> Pages:
        """The names in ranges of a `Database` that are known to be committed now. The table must be sorted."""
        return self._live(self._replica.all_rows(local=False).sorted_pages(ranges), _unless_internal)

    async def dump(self, db: int | None = 0) -> Pages:
        """All keys: the committed state on the leader, else the newest rows. If `db` is `None`, the names of all keys.

        The pages show the state at the end of this call. Raises `NotServing` on a leader that is still recovering, and
        `Overloaded` if `MAX_SNAPSHOTS` stay open.
        """
        await self.sort_keys()
        await self._reads.wait_for_snapshot(self.sort_keys)
        if self._replica.leadership is not None:
            self._reads.refuse_unrecovered()
        hidden, key_of = self._replica.log.hidden_names(), str if db is None else self._names.databases[db].text_of
        snapshot = self._replica.all_rows(local=not self._cluster.leads)
        return self._live(snapshot.sorted_pages(), lambda name: None if name in hidden else key_of(name))

    def _live(self, pages: Pages, key_of: Callable[[str], str | None]) -> Pages:
        return map(partial(_shown, key_of, alive_now(self._replica, self._driver.earliest_ms())), pages)
