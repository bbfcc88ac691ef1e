"""Ordered index of keys, for lists and `KEYS`.

Keys are kept in chunks that each cover a range. A chunk is sorted only when it is read or split, so adding or removing
a key costs one binary search. Chunks are dictionaries because the garbage collector does not visit their keys: with
lists, one collection would touch every key.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import chain, takewhile
from typing import Any

CHUNK = 256
"""The size of both halves when a chunk is split."""

type Ranges = Sequence[tuple[str, str | None]]
"""Ranges of names, in order. Each is its first name and the name after it, or `None` for no end."""


def is_passed(key: str, after: str, reverse: bool) -> bool:
    """Whether a listing that has come to the key `after` has passed `key`. An empty `after` is its beginning."""
    return "" < after <= key if reverse else key <= after


def shrink(mapping: dict[str, Any]) -> None:
    """Rebuild a dictionary that has lost most of its keys; Python does that only on insertion."""
    if mapping.__sizeof__() > 512 + 200 * len(mapping):
        kept = list(mapping.items())
        mapping.clear()
        mapping.update(kept)


class SortedKeys:
    """A set of keys that can be read in the order of their code points."""

    def __init__(self) -> None:
        self._starts = [""]
        """The lower bound of each chunk, ascending."""
        self._chunks: list[dict[str, None]] = [{}]
        """The keys, in chunks. Only the first chunk may be empty."""

    def add(self, key: str) -> None:
        """Add a key, unless it is there."""
        index = bisect_right(self._starts, key) - 1
        chunk = self._chunks[index]
        chunk[key] = None
        if len(chunk) >= 2 * CHUNK:
            keys = sorted(chunk)
            self._chunks[index : index + 1] = [dict.fromkeys(keys[:CHUNK]), dict.fromkeys(keys[CHUNK:])]
            self._starts.insert(index + 1, keys[CHUNK])

    def discard(self, key: str) -> None:
        """Remove a key, if it is there."""
        index = bisect_right(self._starts, key) - 1
        chunk = self._chunks[index]
        chunk.pop(key, None)
        if index and not chunk:
            del self._starts[index], self._chunks[index]
        else:
            shrink(chunk)

    def among(self, prefix: str, after: str | None) -> Iterator[str]:
        """The keys with `prefix` above `after`, in order. The index must not change while they are read."""
        return takewhile(lambda key: key.startswith(prefix), self.within([(prefix, None)], after))

    def within(self, ranges: Ranges, after: str | None, *, reverse: bool = False) -> Iterator[str]:
        """The keys in these ranges that follow `after`, in order, or with `reverse` from the highest down."""
        return self._descending(ranges, after) if reverse else self._ascending(ranges, after)

    def _ascending(self, ranges: Ranges, after: str | None) -> Iterator[str]:
        for first, end in ranges:
            keys = chain.from_iterable(self._sorted_from(first if after is None else max(first, after + "\0")))
            yield from keys if end is None else takewhile(end.__gt__, keys)

    def _sorted_from(self, start: str) -> Iterator[list[str]]:
        for index in range(bisect_right(self._starts, start) - 1, len(self._chunks)):
            keys = sorted(self._chunks[index])
            yield keys[bisect_left(keys, start) :]

    def _descending(self, ranges: Ranges, after: str | None) -> Iterator[str]:
        for first, end in reversed(ranges):
            keys = chain.from_iterable(self._sorted_below(min(filter(None, (end, after)), default=None)))
            yield from takewhile(first.__le__, keys)

    def _sorted_below(self, end: str | None) -> Iterator[Iterator[str]]:
        for index in reversed(range(len(self._chunks) if end is None else bisect_left(self._starts, end))):
            keys = sorted(self._chunks[index])
            yield reversed(keys if end is None else keys[: bisect_left(keys, end)])

    def release(self) -> Iterator[None]:
        """A task that frees the keys, one chunk in each slice. The index is unusable afterwards."""
        while self._chunks:
            self._chunks.pop()
            yield
