"""Key indexes of a table, for listing and for cursor-based scans.

There are two orders. Lists go by name (`SortedKeys`). Scans that pause between pages go by a hash of the key, its
*place* (`ScatteredKeys`): a key's place never changes, so it can serve as the cursor for the next page.

Nothing is sorted before the first list or scan. From then on each new key is recorded, and the next list or scan merges
the recorded keys in. Keys are kept in chunks, so that inserting one among a million is cheap. Deleted keys are skipped,
and purged when most keys are deleted.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Container, Iterable, Iterator, Sized
from itertools import chain, filterfalse
from typing import Protocol

from zlib_ng.zlib_ng import crc32

CHUNK = 512

PLACE_BITS = 32
KEYS_PER_BUCKET = 8


class Keys(Container[str], Sized, Iterable[str], Protocol):
    """The keys that exist."""


class SortedKeys:
    """The keys of a table, in order of their code points. `keys` is the table itself, which its owner changes."""

    def __init__(self, keys: Keys) -> None:
        self._keys = keys
        self._new: set[str] | None = None
        """Keys to merge in; `None` before the first list or scan."""
        self._chunks: list[list[str]] = []
        """The keys in order. No chunk is empty."""
        self._lasts: list[str] = []
        """The last key of each chunk."""
        self._count = 0
        self._scattered: ScatteredKeys | None = None

    def add(self, keys: Iterable[str]) -> None:
        """Record keys that the table is about to get; it may have some of them already."""
        if self._new is not None:
            self._new.update(filterfalse(self._keys.__contains__, keys))

    def discard(self, key: str) -> None:
        """Record that a key was deleted from the table."""
        if self._new is not None:
            self._new.discard(key)

    def among(self, prefix: str, after: str | None) -> Iterator[str]:
        """The keys that exist with `prefix`, above `after`."""
        self._settle()
        start = prefix if after is None else max(prefix, after + "\0")
        first = bisect_left(self._lasts, start)
        for number in range(first, len(self._chunks)):
            chunk = self._chunks[number]
            for index in range(bisect_left(chunk, start) if number == first else 0, len(chunk)):
                if not chunk[index].startswith(prefix):
                    return
                if chunk[index] in self._keys:
                    yield chunk[index]

    def scattered(self) -> ScatteredKeys:
        """The same keys by their places. This index is built at the first call, because it costs memory."""
        self._settle()
        if self._scattered is None:
            self._scattered = ScatteredKeys(self._keys)
        return self._scattered

    def all(self) -> list[str]:
        """All keys at once. Some of them may be deleted."""
        self._settle()
        return list(chain.from_iterable(self._chunks))

    def _settle(self) -> None:
        """Merge in the new keys; rebuild the index if that is cheaper, or if most keys are deleted."""
        new, self._new = self._new, set()
        if new and self._scattered is not None:
            self._scattered.add(new)
        if new is None or 4 * len(new) > self._count or self._count > 2 * len(self._keys) + CHUNK:
            ordered = sorted(self._keys)
            self._chunks = [ordered[start : start + CHUNK] for start in range(0, len(ordered), CHUNK)]
            self._lasts = [chunk[-1] for chunk in self._chunks]
            self._count = len(ordered)
        else:
            for key in new:
                self._insert(key)

    def _insert(self, key: str) -> None:
        number = min(bisect_left(self._lasts, key), len(self._lasts) - 1)
        chunk = self._chunks[number]
        index = bisect_left(chunk, key)
        if chunk[index : index + 1] == [key]:
            return
        chunk.insert(index, key)
        self._count += 1
        if len(chunk) > 2 * CHUNK:
            self._chunks[number : number + 1] = [chunk[:CHUNK], chunk[CHUNK:]]
            self._lasts[number : number + 1] = [chunk[CHUNK - 1], chunk[-1]]
        else:
            self._lasts[number] = chunk[-1]


def place_of(key: str) -> int:
    """The hash by which scans order this key. It is the same on every node and never changes."""
    return crc32(key.encode())


class ScatteredKeys:
    """The keys of a table in hash order, so that one number can be the cursor of a scan."""

    def __init__(self, keys: Keys) -> None:
        self._keys = keys
        self._build()

    def _build(self) -> None:
        bits = (len(self._keys) // KEYS_PER_BUCKET).bit_length()
        self._shift = PLACE_BITS - bits
        self._buckets: list[list[str]] = [[] for _ in range(1 << bits)]  # each covers an equal range of places
        self._count = len(self._keys)
        for key in self._keys:
            self._buckets[place_of(key) >> self._shift].append(key)

    def add(self, keys: Iterable[str]) -> None:
        """Index keys that are new in the table."""
        for key in keys:
            bucket = self._buckets[place_of(key) >> self._shift]
            if key not in bucket:
                bucket.append(key)
                self._count += 1

    def page(self, place: int, count: int) -> tuple[int, list[str]]:
        """Return the next cursor (0 after the last key), and about `count` keys from `place` on."""
        live = len(self._keys)
        if self._count > 2 * live + CHUNK or live > 4 * KEYS_PER_BUCKET * len(self._buckets):
            self._build()
        found: list[str] = []
        for number in range(place >> self._shift, len(self._buckets)):
            found += [key for key in self._buckets[number] if key in self._keys]
            if len(found) >= count and number + 1 < len(self._buckets):
                return (number + 1) << self._shift, found
        return 0, found
