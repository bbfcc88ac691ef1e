"""A sorted list in chunks, which finds an item by its value or by its rank in O(log n).

Job queues create and empty short lists all the time, and use long ones at their ends. So a short list is one chunk,
and the index of ranks is built only when a rank in an inner chunk is needed.
"""

import math
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import chain
from operator import itemgetter
from typing import Any

MIN_CHUNK, MAX_CHUNK = 128, 1024
"""The number of items in a chunk. The only chunk of a list may have fewer."""

_last = itemgetter(-1)


class RankedList[T: tuple[Any, ...]]:
    """Tuples in ascending order. A *spot* is the number of a chunk and an offset in it, valid until the next change."""

    __slots__ = ("_length", "_maxima", "_sums", "chunks")

    def __init__(self, items: Iterable[T] = ()) -> None:
        self.chunks: list[list[T]] = [sorted(items)]
        self._length = len(self.chunks[0])
        self._maxima: list[T] = []
        """The last item of each chunk but the last."""
        self._sums: list[int] | None = None
        """The index of ranks: a Fenwick tree over the lengths of the chunks."""
        if self._length > MAX_CHUNK:
            self._rechunk(0, 1, self.chunks[0])

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[T]:
        return chain.from_iterable(self.chunks)

    def __reversed__(self) -> Iterator[T]:
        return chain.from_iterable(map(reversed, reversed(self.chunks)))

    # --- by value ---

    def find(self, bound: tuple[Any, ...]) -> tuple[int, int]:
        """The spot of the first item that is not below `bound`, or else the spot after the last item."""
        tail = self.chunks[-1]
        if not tail or bound > tail[-1]:  # Timestamps, the usual scores, arrive in order.
            return len(self._maxima), len(tail)
        number = bisect_left(self._maxima, bound)
        return number, bisect_left(self.chunks[number], bound)

    def insert(self, number: int, offset: int, item: T) -> None:
        """Add an item at the spot that `find` gives for it."""
        chunk = self.chunks[number]
        chunk.insert(offset, item)
        self._length += 1
        if len(chunk) > MAX_CHUNK:
            self._rechunk(number, number + 1, chunk)
        elif self._sums is not None:
            _add_to(self._sums, number, 1)

    def pop(self, number: int, offset: int) -> T:
        """Remove the item at a spot, and return it."""
        chunks = self.chunks
        item = chunks[number].pop(offset)
        self._length -= 1
        if len(chunks) > 1 and len(chunks[number]) < MIN_CHUNK:
            left = max(number - 1, 0)
            self._rechunk(left, left + 2, chunks[left] + chunks[left + 1])
            return item
        if number < len(self._maxima):
            self._maxima[number] = chunks[number][-1]
        if self._sums is not None:
            _add_to(self._sums, number, -1)
        return item

    def replace(self, number: int, offset: int, item: T) -> None:
        """Replace the item at a spot by one that belongs there too."""
        self.chunks[number][offset] = item
        if number < len(self._maxima):
            self._maxima[number] = self.chunks[number][-1]

    def _rechunk(self, start: int, stop: int, items: list[T]) -> None:
        """Replace a range of chunks by as few of equal length as can hold these items."""
        count = math.ceil(len(items) / MAX_CHUNK)
        parts = [items[len(items) * number // count : len(items) * (number + 1) // count] for number in range(count)]
        self.chunks[start:stop] = parts
        self._maxima[start:stop] = map(_last, parts)
        del self._maxima[len(self.chunks) - 1 :]
        self._sums = None

    # --- by rank ---

    def rank_of(self, bound: tuple[Any, ...]) -> int:
        """The number of items below `bound`."""
        number, rank = self.find(bound)
        if number == len(self.chunks) - 1:
            return self._length - len(self.chunks[number]) + rank
        while number:
            rank += (self._sums or self._build_sums())[number - 1]
            number &= number - 1
        return rank

    def __getitem__(self, rank: int) -> T:
        number, offset = self._spot_of(rank + self._length if rank < 0 else rank)
        return self.chunks[number][offset]

    def at_ranks(self, ranks: range) -> list[T]:
        """The items with these consecutive ranks, which must exist and may descend."""
        if not ranks:
            return []
        if ranks.step < 0:
            items = self.at_ranks(ranks[::-1])
            items.reverse()
            return items
        number, offset = self._spot_of(ranks.start)
        items = self.chunks[number][offset : offset + len(ranks)]
        while missing := len(ranks) - len(items):
            number += 1
            items += self.chunks[number][:missing]
        return items

    def _spot_of(self, rank: int) -> tuple[int, int]:
        chunks = self.chunks
        if rank < len(chunks[0]):
            return 0, rank
        if rank >= (last_start := self._length - len(chunks[-1])):
            return len(chunks) - 1, rank - last_start
        sums, number = self._sums or self._build_sums(), 0
        for bit in reversed(range(len(sums).bit_length())):
            further = number + (1 << bit)
            if further <= len(sums) and sums[further - 1] <= rank:
                number, rank = further, rank - sums[further - 1]
        return number, rank

    def _build_sums(self) -> list[int]:
        sums = self._sums = list(map(len, self.chunks))
        for number, total in enumerate(sums):
            if (parent := number | (number + 1)) < len(sums):
                sums[parent] += total
        return sums


def _add_to(sums: list[int], number: int, change: int) -> None:
    """Record in a Fenwick tree that the length of a chunk has changed."""
    while number < len(sums):
        sums[number] += change
        number |= number + 1
