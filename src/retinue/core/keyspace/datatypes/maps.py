"""Hashes and sets, and what they share with sorted sets: lookups, scans and random picks."""

import heapq
from bisect import bisect_right
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from itertools import accumulate, batched
from typing import Protocol

from zlib_ng.zlib_ng import crc32

from retinue.core.keyspace.collection import HASH, SET, element_bytes
from retinue.core.keyspace.containers import SMALL_ELEMENTS, Elements, Map
from retinue.core.keyspace.datatypes.datatype import Datatype

SORTED_PER_SLICE = 4000


class Rng(Protocol):
    """A source of random numbers, such as the module `random`, which the core does not import."""

    def randrange(self, stop: int, /) -> int:
        """A number from 0 to `stop - 1`."""

    def sample(self, population: Sequence[int], /, k: int) -> list[int]:
        """`k` different numbers from the population."""

    def choices(self, population: Sequence[int], /, *, k: int) -> list[int]:
        """`k` numbers from the population, which may repeat."""


class Keyed[V](Datatype):
    """A hash, set or sorted set: a client names an element by its field, which is the member of a set."""

    __slots__ = ()

    # These narrow the types of inherited methods.
    _open: Callable[[], Map[V]]
    put: Callable[[bytes, V | None], V | None]
    update: Callable[[Mapping[bytes, V | None]], None]

    def __contains__(self, field: bytes) -> bool:
        return field in self._open().items

    def get(self, field: bytes) -> V | None:
        """The value of a field."""
        return self._open().items.get(field)

    def get_many(self, fields: Iterable[bytes]) -> list[V | None]:
        """The value of each of these fields."""
        return list(map(self._open().items.get, fields))

    def items(self) -> Iterable[tuple[bytes, V]]:
        """A copy of all fields with their values."""
        return self.collection.elements()

    def items_among(self, fields: Iterable[bytes]) -> Iterable[tuple[bytes, V]]:
        """A copy of the given fields that exist, with their values."""
        container = self._open()
        found = list(filter(container.items.__contains__, fields))
        return Elements(container.garbage, found, self.get_many(found))

    def remove(self, fields: Iterable[bytes]) -> int:
        """Remove these fields, and return how many there were."""
        before = self.collection.count
        for field in fields:
            self.put(field, None)
        return before - self.collection.count

    def page(self, place: int, count: int, limit_bytes: int) -> tuple[int, list[tuple[bytes, V]]]:
        """One page of a scan: the cursor of the next page (0 at the end), and about `count` elements.

        The page begins at the cursor `place`, which is a hash of a field. A small collection needs only one page,
        unless its elements exceed `limit_bytes`.
        """
        container, size_bytes = self._open(), 0
        count = count if self.count > SMALL_ELEMENTS else SMALL_ELEMENTS
        items: list[tuple[bytes, V]] = []
        while True:
            place, fields = container.places.page(place)
            for field in fields:
                is_full = len(items) >= count or size_bytes > limit_bytes
                if is_full and crc32(field) != crc32(items[-1][0]):  # Fields with one place stay together.
                    return crc32(field), items
                items.append((field, value := container.items[field]))
                size_bytes += element_bytes(self.TYPE, field, value)
            if not place:
                return 0, items

    def pick(self, count: int, rng: Rng, *, may_repeat: bool = False) -> list[bytes]:
        """Pick `count` fields at random; none if the collection is empty.

        Unless they may repeat, there must be enough.
        """
        container, size = self._open(), self.count
        if not (count and size):
            return []
        chunks = container.places.chunks if size > SMALL_ELEMENTS else [list(container.items)]
        if count > min(len(chunks) // 16, SMALL_ELEMENTS):
            ends = list(accumulate(map(len, chunks)))
            ranks = rng.choices(range(size), k=count) if may_repeat else rng.sample(range(size), count)
            return [chunks[(number := bisect_right(ends, rank))][rank - ends[number]] for rank in ranks]
        # Rejection sampling gives each field the same chance, whatever the size of its chunk, without counting all.
        picked: list[bytes] = []
        while len(picked) < count:
            chunk = chunks[rng.randrange(len(chunks))]
            offset = rng.randrange(max(len(chunk), 2 * SMALL_ELEMENTS))
            if offset < len(chunk) and (may_repeat or chunk[offset] not in picked):
                picked.append(chunk[offset])
        return picked


class Hash(Keyed[bytes]):
    """A hash: fields with values."""

    __slots__ = ()

    TYPE = HASH

    def get_or(self, field: bytes, default: bytes) -> bytes:
        """The value of a field, or `default` if there is no such field."""
        return self._open().items.get(field, default)

    def in_order(self) -> Generator[None, None, Iterable[tuple[bytes, bytes]]]:
        """A task that copies the fields with their values in its first slice, and sorts them by field.

        The order of insertion would differ between nodes. The container loses it when a removal is undone, and when a
        patch is replayed over a checkpoint.
        """
        container = self._open()
        if self.count <= SORTED_PER_SLICE:
            return zip(*_sorted_columns(container.items), strict=True)
        runs, garbage = [], container.garbage
        for part in batched(container.copy(), SORTED_PER_SLICE, strict=False):
            runs.append(Elements(garbage, *_sorted_columns(dict(part))))
            yield
        return heapq.merge(*runs)

    def put_changed(self, items: Iterable[tuple[bytes, bytes]]) -> int:
        """Set the fields that do not have these values yet, and return how many are new."""
        stored, before = self._open().items, self.collection.count
        for field, value in items:
            if stored.get(field) != value:
                self.put(field, value)
        return self.collection.count - before


def _sorted_columns(items: dict[bytes, bytes]) -> tuple[list[bytes], list[bytes]]:
    """The sorted fields and their values. Pairs would take longer to sort, and four times the memory."""
    fields = sorted(items)
    return fields, [items[field] for field in fields]


class Set(Keyed[bytes]):
    """A set. Its members are fields with an empty value."""

    __slots__ = ()

    TYPE = SET

    def add(self, members: Iterable[bytes]) -> int:
        """Add these members, and return how many are new."""
        stored, before = self._open().items, self.collection.count
        for member in members:
            if member not in stored:
                self.put(member, b"")
        return self.collection.count - before
