"""Containers: the mutable data structures behind collections (`collection.py`).

An element is a *field* with a value, so that one kind of patch serves all five types:

| type | field | value | container |
|---|---|---|---|
| hash, set | field or member | bytes; empty | `Map` |
| sorted set | member | score | `ScoredMap` |
| list | position, with gaps | bytes | `Series` |
| stream | id | its words | `Series` |
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from array import array
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Generator, Iterable, Iterator
from typing import Any

from sortedcontainers import SortedList
from zlib_ng.zlib_ng import crc32

SMALL_ELEMENTS = 128
"""A container up to this size is scanned in one page, and freed at once."""

FREED_PER_STEP = 1000

garbage: deque[Any] = deque()
"""The lists and dictionaries of larger containers that are no longer used. See `free_garbage`."""


def free_garbage() -> Generator[None, None, None]:
    """Free `garbage` in steps: a million elements at once would block the node for a tenth of a second."""
    while garbage:
        part = garbage.popleft()
        while part:
            if isinstance(part, dict):
                for _ in range(min(len(part), FREED_PER_STEP)):
                    part.popitem()
            else:
                del part[-FREED_PER_STEP:]
            yield


class Container(ABC):
    """The elements of a collection."""

    __slots__ = ()

    @abstractmethod
    def put(self, field: Any, value: Any) -> Any:
        """Set a field, or remove it if `value` is `None`. Returns its previous value."""

    @abstractmethod
    def copy(self) -> Elements:
        """The elements as they are now."""


class Elements:
    """A copy of the fields of a container with their values; those of a `Series` in order."""

    __slots__ = ("_parts",)

    def __init__(self, *parts: list[Any]) -> None:
        self._parts = parts  # the pairs, or the fields and the values

    def __iter__(self) -> Iterator[tuple[Any, Any]]:
        # As a generator it keeps this object alive, and with that its lists.
        yield from self._parts[0] if len(self._parts) == 1 else zip(*self._parts, strict=True)

    def __del__(self) -> None:
        if len(self._parts[0]) > SMALL_ELEMENTS:
            garbage.extend(self._parts)


class PlaceIndex:
    """Fields in the order of their *place*, a hash that is the same on every node, in chunks that each cover a range.

    It takes 13 bytes for a field, where a `SortedKeyList` takes 48.
    """

    __slots__ = ("_places", "_starts", "chunks")

    def __init__(self, fields: Iterable[bytes]) -> None:
        self.chunks = [sorted(fields, key=crc32)]
        """Only the first may be empty."""
        self._places = [array("I", map(crc32, self.chunks[0]))]
        self._starts = [0]

    def add(self, field: bytes) -> None:
        """Add a field that is not there."""
        index = bisect_right(self._starts, place := crc32(field)) - 1
        chunk, places = self.chunks[index], self._places[index]
        chunk.insert(at := bisect_right(places, place), field)
        places.insert(at, place)
        # Fields with one place stay together.
        if len(chunk) > 2 * SMALL_ELEMENTS and (at := bisect_left(places, places[len(chunk) // 2])):
            self.chunks[index : index + 1] = chunk[:at], chunk[at:]
            self._places[index : index + 1] = places[:at], places[at:]
            self._starts.insert(index + 1, places[at])

    def find(self, field: bytes) -> bytes:
        """The object that is here for a field."""
        index = bisect_right(self._starts, place := crc32(field)) - 1
        return self.chunks[index][self.chunks[index].index(field, bisect_left(self._places[index], place))]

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


class Map(Container):
    """A hash or a set."""

    __slots__ = ("_index", "items")

    def __init__(self) -> None:
        self.items: dict[bytes, Any] = {}
        self._index: PlaceIndex | None = None

    @property
    def places(self) -> PlaceIndex:
        """The fields in the order of scans."""
        return self._index or PlaceIndex(self.items)

    def put(self, field: bytes, value: Any) -> Any:
        """See `Container`."""
        items, index = self.items, self._index
        if value is None:
            old = items.pop(field, None)
            if old is not None and index is not None:
                index.remove(field)
            return old
        old = items.get(field)
        items[field] = value
        if old is None and index is not None:
            index.add(field)
        elif index is None and len(items) > SMALL_ELEMENTS:
            self._index = PlaceIndex(items)
        return old

    def copy(self) -> Elements:
        """See `Container`. Two lists take less than half the time of a dictionary."""
        return Elements(list(self.items), list(self.items.values()))

    def __del__(self) -> None:
        if self._index is not None:
            garbage.extend([*self._index.chunks, self.items])


class ScoredMap(Map):
    """A sorted set."""

    __slots__ = ("order",)

    def __init__(self) -> None:
        super().__init__()
        self.order: Any = SortedList()
        """Pairs of score and member."""

    def put(self, field: bytes, value: float | None) -> Any:
        """See `Container`."""
        if (old := self.items.get(field)) is not None:
            if self._index is not None and value is not None:  # A second object would double its memory.
                field = self._index.find(field)
            self.order.remove((old, field))
        if value is not None:
            self.order.add((value, field))
        return Map.put(self, field, value)

    def __del__(self) -> None:
        if self._index is not None:
            garbage.extend([*self._index.chunks, self.order, self.items])


class Series(Container):
    """A list or a stream."""

    __slots__ = ("order",)

    def __init__(self) -> None:
        self.order: Any = SortedList()
        """Pairs of field and value."""

    def put(self, field: Any, value: bytes | None) -> Any:
        """See `Container`. The two ends need no search."""
        order, old = self.order, None
        if order and field <= (last := order[-1][0]):
            if field == last:
                old = order.pop()[1]
            elif field == (first := order[0][0]):
                old = order.pop(0)[1]
            elif field > first and (pair := next(order.irange((field,))))[0] == field:
                order.remove(pair)
                old = pair[1]
        if value is not None:
            order.add((field, value))
        return old

    def copy(self) -> Elements:
        """See `Container`."""
        return Elements(list(self.order))

    def __del__(self) -> None:
        if len(self.order) > SMALL_ELEMENTS:
            garbage.append(self.order)
