"""The table: the row of each key, as the trusted entries have left it.

No operation takes time in proportion to the number of keys, because the node does nothing else meanwhile:

* A large table is split into shards by a hash of the key, its *place*. That bounds a resize, and gives `SCAN` its
  order. A small table is one dictionary, which saves the hash.
* The size is kept up to date by each write. Replacing a short value by one of the same length needs no arithmetic.
* A snapshot of a large table copies nothing. It keeps the old rows of keys that are written before it has read them.
* The ordered index is built on first use, by a task (`sort`).

Under load a follower spends about a third of its time replacing rows, mostly waiting for memory. So a short value
without a TTL is *packed* into one object instead of two: version, epoch and value in one `bytes`. A read unpacks it.
"""

import struct
import weakref
from abc import abstractmethod
from bisect import bisect_left, bisect_right
from collections.abc import Generator, Iterable, Iterator, Mapping
from itertools import chain, filterfalse, islice
from typing import Any

import msgspec
from zlib_ng.zlib_ng import crc32

from retinue.core.entries import CollectionRow, Content, Entry, Kind, Row, patched_row
from retinue.core.keyspace.collection import HASH, LIST
from retinue.core.keyspace.garbage import Garbage
from retinue.core.keyspace.names import (
    INTERNAL_NAMES,
    INTERNAL_PREFIX,
    MARK_LENGTH,
    MARK_START,
    PREFIX_LENGTH,
    Database,
    is_internal,
)
from retinue.core.keyspace.sorted_keys import Ranges, SortedKeys, is_passed, shrink
from retinue.core.keyspace.ttl_index import TtlIndex

PLACE_BITS = 32
SHARDS = 4096
SMALL_KEYS = 16_384
"""The most keys that a table keeps in one dictionary. With more, it is split into shards.

A scan already splits a table that has more than `SMALL_SCAN_KEYS`.
"""

SMALL_SCAN_KEYS = 1024
SMALL_SNAPSHOT_BYTES = 4 << 20
"""The size of the largest table that a snapshot copies. A larger one is split into shards instead.

A copy would keep all the table's values in memory until the snapshot's reader is done.
"""

PAGES_PER_SHARD = 64
"""The most pages into which a scan divides one shard: a page has at least that fraction of the shard's keys.

The reason is that each page has to hash all keys of its shard.
"""

PAGE_KEYS = 1000
"""Keys in one page of `TableSnapshot.sorted_pages`."""

KEY_OVERHEAD_BYTES = 160
"""The approximate memory that a key takes beside its name and value."""

TTL_OVERHEAD_BYTES = 128
"""The further memory of a key with a TTL: its row is not packed, and the leader indexes it."""

_SHIFT = PLACE_BITS - (SHARDS - 1).bit_length()
_HEAD = struct.Struct("<qq")
_HEAD_BYTES, _PUT = _HEAD.size, int(Kind.PUT)
_PACKED_BYTES = 256  # Each read copies a packed value, even to check that it exists.
_OVERWRITE_MIN_KEYS = 6  # With fewer keys, `_overwrite` gains less than its exception may cost.

_Stored = Row | bytes

ALL_NAMES: Ranges = [("", None)]


def place_of(key: str) -> int:
    """The hash by which scans order this key. It is the same on every node and never changes."""
    return crc32(key.encode())


def _stored(version: int, epoch: int, value: bytes, encoding: int, expires_ms: int) -> _Stored:
    if encoding or expires_ms or len(value) > _PACKED_BYTES:
        return Row(version, epoch, value, encoding, expires_ms)
    return _HEAD.pack(version, epoch) + value


def _detached[S: _Stored](stored: S) -> S:
    """A row that may be kept for long: if it has a collection, that is replaced by a detached copy."""
    if isinstance(stored, CollectionRow):
        return msgspec.structs.replace(stored, collection=stored.collection.detached())
    return stored


def _count_prefix(counts: dict[str, int], name: str, change: int) -> None:
    prefix = name[:PREFIX_LENGTH]
    if count := counts.pop(prefix, 0) + change:
        counts[prefix] = count


class _Rows(Mapping[str, Row]):
    """The mapping methods that a table and its snapshots share."""

    @abstractmethod
    def find(self, key: str) -> Row | None:
        """The row of a key, or `None`."""

    def __getitem__(self, key: str) -> Row:
        if (row := self.find(key)) is None:
            raise KeyError(key)
        return row


class Table(_Rows):
    """The keys that exist, each with its row."""

    def __init__(self, garbage: Garbage | None = None) -> None:
        self._garbage = garbage
        """Frees large collections in slices. Without it, they are freed at once."""
        self.size_bytes = 0
        """The length of all keys and strings, and the size of all collections."""
        self.collection_count = self.list_count = 0
        self.ttl_count = 0
        """The number of rows with a TTL."""
        self.prefix_counts: dict[str, int] = {}
        """The number of names that may have a database's prefix, as they begin with `MARK_START`, by that prefix.

        They are counted under any such prefix, so the table need not know the cluster's random mark.
        """
        self.prefix_ttl_counts: dict[str, int] = {}
        """The same counts as in `prefix_counts`, but only of the rows that have a TTL."""
        self.internal_strings: set[str] = set()
        """The names that begin with `INTERNAL_PREFIX`."""
        self._internal_string_bytes = 0
        self.ttl_index: TtlIndex | None = None
        """The index of the keys with a TTL. If it is set, each write keeps it up to date."""
        self._count = 0
        self._small: dict[str, _Stored] | None = {}
        """All rows, until the table is split."""
        self._shards: list[dict[str, _Stored]] = []
        """The rows of a large table, in shards by the top bits of `place_of(key)`. Empty until the table is split."""
        self._order: SortedKeys | None = None
        self._unsorted: Iterator[list[str]] | None = None
        """The keys that `_order` may still lack, while it is being built."""
        self._snapshots: list[weakref.ref[TableSnapshot]] = []

    @property
    def data_bytes(self) -> int:
        """The approximate memory that the keys and values take. Internal strings have their own limits."""
        overhead_bytes = KEY_OVERHEAD_BYTES * self._count + TTL_OVERHEAD_BYTES * self.ttl_count
        return self.size_bytes + overhead_bytes - self._internal_string_bytes

    @property
    def internal_count(self) -> int:
        """The number of the node's own collections, which `len` leaves out."""
        return sum([name in self for name in INTERNAL_NAMES])

    @property
    def may_expire(self) -> bool:
        """Whether any row has a TTL."""
        return self.ttl_count > 0

    # --- reading ---

    def find(self, key: str) -> Row | None:
        """The row of a key, or `None`."""
        rows = self._small
        row = (self._shards[crc32(key.encode()) >> _SHIFT] if rows is None else rows).get(key)
        if not isinstance(row, bytes):
            return row
        version, epoch = _HEAD.unpack_from(row)
        return Row(version, epoch, row[_HEAD_BYTES:])

    def __len__(self) -> int:
        string_count = len(self.internal_strings) if self.internal_strings else 0
        return self._count - string_count - (self.internal_count if self.collection_count else 0)

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(self.key_pages())

    def key_pages(self) -> Iterator[list[str]]:
        """All keys in pages, in no order. The table may change between pages: a key that stays comes exactly once."""
        for rows in self._shards if self._small is None else [self._small]:
            yield list(rows)

    def live_items(self) -> Iterator[tuple[str, Row]]:
        """Yield each key that stays in the table, with its row at that time. The table may change meanwhile."""
        for key in self:
            if (row := self.find(key)) is not None:
                if row.encoding >= HASH:
                    row = _detached(row)
                yield key, row

    def list_lengths(self) -> Iterator[list[tuple[int, str]]]:
        """The length and the name of each list, in pages as from `key_pages`."""
        for rows in self._shards if self._small is None else [self._small]:
            yield [
                (row.collection.count, key)
                for key, row in rows.items()
                if type(row) is CollectionRow and row.encoding == LIST
            ]

    def snapshot(self) -> TableSnapshot:
        """A snapshot of the table as it is now. Later writes do not change it."""
        if self._small is not None and self.size_bytes > SMALL_SNAPSHOT_BYTES:
            self._split()
        if self._small is not None:
            frozen = Table()
            frozen._small, frozen._count = self._small.copy(), len(self)
            if self.collection_count:
                frozen._small = {key: _detached(stored) for key, stored in self._small.items()}
            return TableSnapshot(frozen)
        snapshot = TableSnapshot(self)
        self._snapshots.append(weakref.ref(snapshot))
        return snapshot

    def live_snapshots(self) -> list[TableSnapshot]:
        """The snapshots that are still in use, for which each write must preserve the old row."""
        snapshots = [snapshot for reference in self._snapshots if (snapshot := reference()) is not None]
        self._snapshots = [weakref.ref(snapshot) for snapshot in snapshots]
        return snapshots

    # --- by place, for SCAN ---

    def page(self, place: int, count: int) -> tuple[int, list[str]]:
        """The place to continue at (0 after the last key), and about `count` keys from `place` on."""
        if self._small is not None and self._count > SMALL_SCAN_KEYS:
            self._split()
        shards, shift = (self._shards, _SHIFT) if self._small is None else ([self._small], PLACE_BITS)
        found: list[str] = []
        while place < 1 << PLACE_BITS and len(found) < count:
            rows, end = shards[place >> shift], ((place >> shift) + 1) << shift
            wanted = max(count - len(found), len(rows) // PAGES_PER_SHARD)
            if len(rows) <= wanted and end - place == 1 << shift:
                keys, place = list(rows), end
            else:
                keys, place = from_place(rows, place, end, wanted)
            found += keys
        return place % (1 << PLACE_BITS), found

    # --- by name, for lists ---

    @property
    def is_sorted(self) -> bool:
        """Whether the ordered index is complete."""
        return self._order is not None and self._unsorted is None

    def sort(self) -> Generator[None]:
        """A task that builds the ordered index, one shard in each slice. From then on, writes maintain the index.

        It does not yield if the index is complete.
        """
        if self._order is None:
            self._order, self._unsorted = SortedKeys(), self.key_pages()
        for keys in self._unsorted or ():
            for key in keys:
                self._order.add(key)
            yield
        self._unsorted = None

    def sorted_keys(self, prefix: str = "", after: str | None = None) -> Iterator[str]:
        """The keys with `prefix` above `after`, in order, until the next write. `sort` a large table first."""
        return self.order.among(prefix, after)

    @property
    def order(self) -> SortedKeys:
        """The ordered index. If `sort` has not completed it, that is done at once."""
        for _ in self.sort():
            pass
        assert self._order is not None
        return self._order

    def keys_in(self, ranges: Ranges, after: str | None = None, *, reverse: bool = False) -> Iterator[str]:
        """The names in the ranges of a `Database` that follow `after`, in order or in reverse, but no internal ones."""
        return filterfalse(is_internal, self.order.within(ranges, after, reverse=reverse))

    def keys_of(self, database: Database, prefix: bytes = b"") -> Iterator[str]:
        """The names of a database's keys: at least those of the keys with `prefix`, and possibly others.

        Until `sort` has built the ordered index, this reads all keys.
        """
        if self.is_sorted:
            return self.keys_in(database.ranges(prefix))
        return chain.from_iterable(map(database.among, self.key_pages() if self.count_of(database) else ()))

    def internal_rows(self, prefix: str) -> dict[str, Row]:
        """The rows of the node's internal strings whose names begin with `prefix`, in no order."""
        return {name: self[name] for name in self.internal_strings if name.startswith(prefix)}

    def count_of(self, database: Database) -> int:
        """The number of keys in a database."""
        return database.count(len(self), self.prefix_counts)

    # --- writing ---

    def apply(self, entry: Entry) -> None:
        """Put and delete the keys of an entry."""
        small, shards, version, epoch = self._small, self._shards, entry.version, entry.epoch
        if entry.kind == _PUT and not self._snapshots:
            rows = shards[crc32(entry.key.encode()) >> _SHIFT] if small is None else small
            if entry.encoding < HASH:
                self._put(rows, entry.key, _stored(version, epoch, entry.value, entry.encoding, entry.expires_ms))
            else:
                self._patch(rows, entry.key, Row(version, epoch, entry.value, entry.encoding, entry.expires_ms))
        else:
            contents = entry.contents()
            if self._snapshots:
                self._preserve(contents)
            writes = iter(contents.items())
            if len(contents) < _OVERWRITE_MIN_KEYS:
                self._write_each(writes, version, epoch)
            elif (unusual := self._overwrite(writes, _HEAD.pack(version, epoch))) is not None:
                self._write_each(chain([unusual], writes), version, epoch)
        if small is not None and self._count > SMALL_KEYS:
            self._split()

    def _overwrite(self, writes: Iterator[tuple[str, Any]], head: bytes) -> tuple[str, Content] | None:
        """The fast path of `apply`: perform `writes` as long as each puts a short text over a packed row.

        Returns the first write of another kind, which is not performed. Every node does this for most writes. Testing
        the types first would cost a third more than one exception.
        """
        small, shards = self._small, self._shards
        for key, content in writes:
            rows: dict[str, Any] = shards[crc32(key.encode()) >> _SHIFT] if small is None else small
            try:
                packed = head + content.encode()
                if len(packed) != len(rows[key]):
                    if len(content) > _PACKED_BYTES:
                        return key, content
                    self.size_bytes += len(packed) - len(rows[key])
            except AttributeError, KeyError, TypeError:  # Not text, a new key, or an old row that is not packed.
                return key, content
            rows[key] = packed
        return None

    def _write_each(self, writes: Iterable[tuple[str, Content]], version: int, epoch: int) -> None:
        small, shards, head = self._small, self._shards, _HEAD.pack(version, epoch)
        for key, content in writes:
            rows = shards[crc32(key.encode()) >> _SHIFT] if small is None else small
            if content is None:
                self._delete(rows, key)
            elif isinstance(content, str):
                value = content.encode()
                self._put(rows, key, head + value if len(value) <= _PACKED_BYTES else Row(version, epoch, value))
            elif content.encoding < HASH:
                value = content.base64 or content.text.encode()
                self._put(rows, key, _stored(version, epoch, value, content.encoding, content.expires_ms))
            else:
                self._patch(rows, key, Row(version, epoch, content.value, content.encoding, content.expires_ms))

    def load(self, loaded: Mapping[str, Row]) -> None:
        """Put these rows, from a checkpoint or a snapshot, into a table that is not in use yet."""
        small, shards = self._small, self._shards
        for key, row in loaded.items():
            rows = shards[crc32(key.encode()) >> _SHIFT] if small is None else small
            if row.encoding < HASH:
                self._put(rows, key, _stored(row.version, row.epoch, row.value, row.encoding, row.expires_ms))
            else:
                self._patch(rows, key, row)
        if small is not None and self._count > SMALL_KEYS:
            self._split()

    def inherit_internal_strings(self, old: Table) -> None:
        """Give this empty table the internal strings of another. `load` would take several times as long."""
        names = self.internal_strings = old.internal_strings.copy()
        self._count, self._internal_string_bytes = len(names), old._internal_string_bytes
        self.size_bytes = self._internal_string_bytes - KEY_OVERHEAD_BYTES * self._count
        self.prefix_counts = {key: count for key, count in old.prefix_counts.items() if is_internal(key)}
        if self._count <= SMALL_KEYS:
            self._small = {name: old[name] for name in names}
            return
        self._split()
        for name in names:
            shard = crc32(name.encode()) >> _SHIFT
            self._shards[shard][name] = old._shards[shard][name]

    def _patch(self, rows: dict[str, _Stored], key: str, patch: Row) -> None:
        """Apply to a key's collection a patch from the log, or a chunk of its elements from a checkpoint or snapshot.

        A chunk adds to what is there, because an incomplete checkpoint may lack the other chunks. A checkpoint saves
        its rows at different times, so a patch that is replayed over it may meet no collection, or a later one. In that
        case a later entry replaces the key.
        """
        row = patched_row(rows.get(key), patch, is_final=True)
        self._put(rows, key, row)
        if self._garbage is not None:
            row.collection.leave_to(self._garbage)
        self.size_bytes += row.collection.size_bytes
        self.collection_count += 1
        self.list_count += row.encoding == LIST

    def _put(self, rows: dict[str, _Stored], key: str, stored: _Stored) -> None:
        old = rows.get(key)
        rows[key] = stored
        if old is None:
            self._count += 1
            if key[:1] == MARK_START:
                _count_prefix(self.prefix_counts, key, 1)
                if key[:MARK_LENGTH] == INTERNAL_PREFIX:
                    self.internal_strings.add(key)
            self.size_bytes += len(key)
            if self._order is not None:
                self._order.add(key)
        elif isinstance(old, bytes):
            self.size_bytes -= len(old) - _HEAD_BYTES
        else:
            self._forget(key, old)
        if isinstance(stored, bytes):
            self.size_bytes += len(stored) - _HEAD_BYTES
        else:
            self.size_bytes += len(stored.value)
            if key in self.internal_strings:
                self._internal_string_bytes += KEY_OVERHEAD_BYTES + len(key) + len(stored.value)
            elif stored.expires_ms and key not in INTERNAL_NAMES:
                self.ttl_count += 1
                if key[:1] == MARK_START:
                    _count_prefix(self.prefix_ttl_counts, key, 1)
                if self.ttl_index is not None:
                    self.ttl_index.add(key, stored.expires_ms)

    def _delete(self, rows: dict[str, _Stored], key: str) -> None:
        old = rows.pop(key, None)
        if old is not None:
            self._count -= 1
            self.size_bytes -= len(key)
            if isinstance(old, Row):
                self._forget(key, old)
            else:
                self.size_bytes -= len(old) - _HEAD_BYTES
            if key[:1] == MARK_START:
                _count_prefix(self.prefix_counts, key, -1)
                if key in self.internal_strings:
                    self.internal_strings.remove(key)
            if not len(rows) & 15:  # Checking at every delete would cost a tenth of it.
                shrink(rows)
            if self._order is not None:
                self._order.discard(key)

    def _forget(self, key: str, old: Row) -> None:
        if old.encoding < HASH:
            self.size_bytes -= len(old.value)
        else:
            self.size_bytes -= old.size_bytes
            self.collection_count -= 1
            self.list_count -= old.encoding == LIST
        if key in self.internal_strings:
            self._internal_string_bytes -= KEY_OVERHEAD_BYTES + len(key) + len(old.value)
        elif old.expires_ms and key not in INTERNAL_NAMES:
            self.ttl_count -= 1
            if key[:1] == MARK_START:
                _count_prefix(self.prefix_ttl_counts, key, -1)
            if self.ttl_index is not None:
                self.ttl_index.discard(key, old.expires_ms)

    def _split(self) -> None:
        assert self._small is not None
        self._shards = [{} for _ in range(SHARDS)]
        for key, stored in self._small.items():
            self._shards[place_of(key) >> _SHIFT][key] = stored
        self._small = None

    def _preserve(self, contents: Mapping[str, object]) -> None:
        """Let each live snapshot save the present rows of these keys, which are about to be written or deleted."""
        for snapshot in self.live_snapshots():
            for key, content in contents.items():
                snapshot.preserve(key, is_deleted=content is None)

    def release(self) -> Generator[None]:
        """A task that frees a replaced table, one shard in each slice. Its live snapshots raise from now on.

        The internal strings stay: a flush may have spared them, and a checkpoint in progress still reads this table.
        """
        for snapshot in self.live_snapshots():
            snapshot.is_void = True
        if self._small is not None and self.collection_count > SMALL_SCAN_KEYS:
            self._split()
        for rows in self._shards if self._small is None else [self._small]:
            spared = {name: rows[name] for name in self.internal_strings.intersection(rows)}
            rows.clear()
            rows.update(spared)
            yield
        if self._order is not None:
            yield from self._order.release()


def from_place(keys: Iterable[str], place: int, end: int, count: int) -> tuple[list[str], int]:
    """One page of a scan: the first `count` keys whose `place_of` is at least `place`, and the place to continue at.

    Keys with the same place stay in one page.
    """
    ordered = sorted(keys, key=place_of)
    first = bisect_left(ordered, place, key=place_of)
    if first + count >= len(ordered):
        return ordered[first:], end
    last_place = place_of(ordered[first + count - 1])
    return ordered[first : bisect_right(ordered, last_place, key=place_of)], last_place + 1


class TableReplaced(Exception):
    """A snapshot cannot be read to its end, because the node has installed another state."""


class TableSnapshot(_Rows):
    """A snapshot: a table as it was at one time.

    It holds the old rows of the keys written since. `drain` and `sorted_pages` read it once, and free what they pass.
    """

    def __init__(self, table: Table) -> None:
        self.is_void = False
        """Whether the table is being freed, so that this snapshot cannot be read any more."""
        self._table = table
        self._count = len(table)
        self._old: dict[int, dict[str, _Stored | None]] = {}
        """The old rows that differ from the table's, by shard. `None`: the key did not exist."""
        self._deleted = SortedKeys()
        """A sorted index that has at least those keys of this snapshot that are not in the table."""
        self._drained_shards = 0
        self._after = ""
        """The last key that `sorted_pages` has passed."""
        self._reverse = False

    def preserve(self, key: str, *, is_deleted: bool) -> None:
        """Save the table's present row of `key` in this snapshot, before the table overwrites or deletes it.

        The table must have been split into shards.
        """
        shard = place_of(key) >> _SHIFT
        if shard < self._drained_shards or is_passed(key, self._after, self._reverse):
            return
        old = self._old.setdefault(shard, {})
        if key not in old:
            stored = self._table._shards[shard].get(key)
            old[key] = None if stored is None else _detached(stored)
        if is_deleted and old[key] is not None:
            self._deleted.add(key)

    def override(self, key: str, row: Row | None) -> None:
        """Make this snapshot return `row` for `key` in place of the table's, such as a row that is not trusted yet."""
        if not is_internal(key):
            self._count += (row is not None) - (self.find(key) is not None)
        self._old.setdefault(place_of(key) >> _SHIFT, {})[key] = None if row is None else _detached(row)
        self._deleted.add(key)

    def _check(self) -> None:
        if self.is_void:
            raise TableReplaced("the node installed a snapshot while its previous state was being read")

    def find(self, key: str) -> Row | None:
        """The row of a key, or `None`. Raises `TableReplaced`."""
        self._check()
        if self._old and key in (old := self._old.get(place_of(key) >> _SHIFT, {})):
            row = old[key]
            if not isinstance(row, bytes):
                return row
            version, epoch = _HEAD.unpack_from(row)
            return Row(version, epoch, row[_HEAD_BYTES:])
        return self._table.find(key)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(self._key_pages())

    def _key_pages(self) -> Iterator[list[str]]:
        for shard, keys in enumerate(self._table.key_pages()):
            self._check()
            parts = [self._old.get(shard, {})] if self._table._small is None else self._old.values()
            old = {key: row for part in parts for key, row in part.items()}
            yield [key for key in keys if key not in old] + [key for key, row in old.items() if row is not None]

    def drain(self) -> Iterator[tuple[str, Row]]:
        """All rows, in no order. The table may change meanwhile. Raises `TableReplaced`."""
        for shard, keys in enumerate(self._key_pages()):
            for key in keys:
                row = self[key]
                if row.encoding >= HASH:
                    row = _detached(row)
                yield key, row
            self._drained_shards = shard + 1
            self._old.pop(shard, None)

    def sorted_pages(
        self, ranges: Ranges = ALL_NAMES, after: str = "", *, reverse: bool = False
    ) -> Iterator[list[tuple[str, Row]]]:
        """The rows in these ranges that follow `after`, by key or in reverse, in pages that may be empty.

        The table may change between pages. Raises `TableReplaced`.
        """
        self._after, self._reverse = after, reverse
        while True:
            self._check()
            sources = [
                index.within(ranges, self._after, reverse=reverse) for index in (self._table.order, self._deleted)
            ]
            keys = sorted({key for source in sources for key in islice(source, PAGE_KEYS)}, reverse=reverse)[:PAGE_KEYS]
            if not keys:
                return
            page = [(key, row) for key, row in zip(keys, map(self.find, keys), strict=True) if row is not None]
            self._after = keys[-1]
            for key in keys if self._old else ():
                self._old.get(place_of(key) >> _SHIFT, {}).pop(key, None)
            yield page
