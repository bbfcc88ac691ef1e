"""Containers: the mutable data structures behind collections (`collection.py`).

An element is a *field* with a value, so that one kind of patch serves all five types:

| type | field | value | container |
|---|---|---|---|
| hash, set | field or member | bytes; empty | `Map` |
| sorted set | member | score | `ScoredMap` |
| list | position, with gaps | bytes | `Series` |
| stream | id | its words | `Series` |
"""

from abc import ABC, abstractmethod
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any

from zlib_ng.zlib_ng import crc32

from retinue.core.keyspace.garbage import Garbage, Parts
from retinue.core.keyspace.ranked_list import RankedList

SMALL_ELEMENTS = 128
"""A container up to this size is scanned in one page, and freed at once."""


class Container(ABC):
    """The elements of a collection. A container is built from a dictionary of them, which it may keep."""

    __slots__ = ("__weakref__", "garbage")

    garbage: Garbage | None
    """The queue that frees this container and its copies in slices, if there is one. See `Collection.leave_to`."""

    @abstractmethod
    def put(self, field: Any, value: Any) -> Any:
        """Set a field, or remove it if `value` is `None`. Returns its previous value."""

    @abstractmethod
    def copy(self) -> Elements:
        """The fields with their values as they are now; those of a `Series` in order."""

    @abstractmethod
    def parts(self) -> Parts:
        """The lists and dictionaries of a large container, for `Garbage`.

        The result is iterated later, after the container is gone. So it must yield the parts that the container had at
        its end, not those that it has now.
        """


class Elements:
    """Pairs that were copied from a container: one list of them, or a list of fields and a list of values."""

    __slots__ = ("__weakref__", "_parts")

    def __init__(self, garbage: Garbage | None, *parts: list[Any]) -> None:
        self._parts = parts
        if garbage is not None and len(parts[0]) > SMALL_ELEMENTS:
            garbage.add_after(self, parts)

    def __iter__(self) -> Iterator[tuple[Any, Any]]:
        # A generator keeps this object alive, so that its lists do not become garbage while they are read.
        yield from self._parts[0] if len(self._parts) == 1 else zip(*self._parts, strict=True)

    def ranks_between(self, first: bytes, stop: bytes) -> range:
        """The ranks of the fields from `first` up to, but without, `stop`. Only for the copy of a `Series`."""
        return range(bisect_left(self._parts[0], (first,)), bisect_left(self._parts[0], (stop,)))

    def at_ranks(self, ranks: range) -> Iterator[tuple[Any, Any]]:
        """The pairs with these ranks in the copy of a `Series`."""
        yield from map(self._parts[0].__getitem__, ranks)


class PlaceIndex:
    """Fields in the order of their *place*, a hash that is the same on every node, in chunks that each cover a range.

    It takes 13 bytes for a field, where a `SortedKeyList` takes 48.
    """

    __slots__ = ("_places", "_starts", "chunks")

    def __init__(self, fields: Iterable[bytes]) -> None:
        self.chunks = [sorted(fields, key=crc32)]
        """The fields, in chunks. Only the first chunk may be empty."""
        self._places = [array("I", map(crc32, self.chunks[0]))]
        self._starts = [0]
        while self._try_split(0, len(self.chunks[0]) - SMALL_ELEMENTS):
            pass

    def _try_split(self, index: int, near: int) -> bool:
        """Split chunk `index` near the offset `near` if the chunk is too long, and return whether it was split.

        Fields with the same hash (place) stay in one chunk.
        """
        chunk, places = self.chunks[index], self._places[index]
        if len(chunk) <= 2 * SMALL_ELEMENTS or not (at := bisect_left(places, places[near])):
            return False
        self.chunks.insert(index + 1, chunk[at:])
        self._places.insert(index + 1, places[at:])
        self._starts.insert(index + 1, places[at])
        del chunk[at:], places[at:]
        return True

    def add(self, field: bytes) -> None:
        """Add a field that is not there."""
        index = bisect_right(self._starts, place := crc32(field)) - 1
        chunk, places = self.chunks[index], self._places[index]
        chunk.insert(at := bisect_right(places, place), field)
        places.insert(at, place)
        if len(chunk) > 2 * SMALL_ELEMENTS:
            self._try_split(index, len(chunk) // 2)

    def remove(self, field: bytes) -> None:
        """Remove a field that is there."""
        index = bisect_right(self._starts, place := crc32(field)) - 1
        chunk, places = self.chunks[index], self._places[index]
        at = chunk.index(field, bisect_left(places, place))
        del chunk[at], places[at]
        if index and not chunk:
            del self._starts[index], self.chunks[index], self._places[index]

    def page(self, place: int) -> tuple[int, list[bytes]]:
        """The place to continue at (0 after the last field), and the fields from `place` up to there: one chunk."""
        index = bisect_right(self._starts, place)
        following = self._starts[index] if index < len(self._starts) else 0
        return following, self.chunks[index - 1][bisect_left(self._places[index - 1], place) :]


class Map[V](Container):
    """The container of a hash or a set."""

    __slots__ = ("_index", "items")

    def __init__(self, items: dict[bytes, V]) -> None:
        self.garbage = None
        self.items = items
        self._index = PlaceIndex(items) if len(items) > SMALL_ELEMENTS else None

    @property
    def places(self) -> PlaceIndex:
        """The fields in the order of scans."""
        return self._index or PlaceIndex(self.items)

    def put(self, field: bytes, value: V | None) -> V | None:
        """Set or remove a field, and return its previous value."""
        items, index = self.items, self._index
        if value is None:
            old = items.pop(field, None)
            if old is not None and index is not None:
                index.remove(field)
            return old
        old = items.get(field)
        items[field] = value
        if old is None:
            if index is not None:
                index.add(field)
            elif len(items) > SMALL_ELEMENTS:
                self._index = PlaceIndex(items)
        return old

    def copy(self) -> Elements:
        """Copy the fields and the values into two lists, in less than half the time of copying a dictionary."""
        return Elements(self.garbage, list(self.items), list(self.items.values()))

    def parts(self) -> Parts:
        """The dictionary and the chunks of the index, for `Garbage`."""
        return chain(self.places.chunks, [self.items])


class ScoredMap(Map[float]):
    """The container of a sorted set."""

    __slots__ = ("order",)

    def __init__(self, items: dict[bytes, float]) -> None:
        Map.__init__(self, items)
        self.order = RankedList(zip(items.values(), items, strict=True))
        """Pairs of score and member."""

    def put(self, field: bytes, value: float | None) -> float | None:
        """Set or remove a member, keep `order` sorted, and return the previous score."""
        old, order = Map.put(self, field, value), self.order
        if old is not None:
            number, offset = order.find((old, field))
            _, field = order.pop(number, offset)  # A second object for the member would double its memory.
        if value is not None:
            number, offset = order.find(pair := (value, field))
            order.insert(number, offset, pair)
        return old

    def parts(self) -> Parts:
        """The chunks of `order` and the parts of the map, for `Garbage`."""
        return chain(self.order.chunks, Map.parts(self))


class Series[F: (int, bytes)](Container):
    """The container of a list or a stream."""

    __slots__ = ("order",)

    def __init__(self, items: dict[F, bytes]) -> None:
        self.garbage = None
        self.order: RankedList[tuple[F, bytes]] = RankedList(items.items())
        """Pairs of field and value."""

    def first_field(self) -> F:
        """The lowest field. There must be one."""
        return self.order.chunks[0][0][0]

    def last_field(self) -> F:
        """The highest field. There must be one."""
        return self.order.chunks[-1][-1][0]

    def fields_at(self, spans: Iterable[range]) -> dict[F, bytes]:
        """The fields with these ranks, and their values."""
        return dict(chain.from_iterable(map(self.order.at_ranks, spans)))

    def put(self, field: F, value: bytes | None) -> bytes | None:
        """Set or remove a field, and return its previous value. A field at either end needs no search."""
        order, old = self.order, None
        chunks = order.chunks
        head, tail = chunks[0], chunks[-1]
        if not tail or field > tail[-1][0]:
            number, offset = len(chunks) - 1, len(tail)
        else:
            if field <= head[0][0]:
                number = offset = 0
            elif field == tail[-1][0]:
                number, offset = len(chunks) - 1, len(tail) - 1
            else:
                number, offset = order.find((field,))
            found_field, found_value = chunks[number][offset]
            if found_field == field:
                old = found_value
        if old is None:
            if value is not None:
                order.insert(number, offset, (field, value))
        elif value is None:
            order.pop(number, offset)
        else:
            order.replace(number, offset, (field, value))
        return old

    def copy(self) -> Elements:
        """Copy the pairs of field and value, in order."""
        return Elements(self.garbage, list(self.order))

    def parts(self) -> Parts:
        """The chunks of `order`, for `Garbage`."""
        return self.order.chunks
