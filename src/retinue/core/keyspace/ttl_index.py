"""Index of the keys that have a TTL, ordered by their timestamps.

Keys are kept in chunks that each cover a range of (timestamp, key), so no operation touches more than one chunk, even
if all timestamps are equal. A chunk is a dictionary from key to timestamp: it shares both objects with the table, and
the garbage collector does not visit it.
"""

from bisect import bisect_right
from collections.abc import Generator

from retinue.core.keyspace.sorted_keys import CHUNK, shrink


class TtlIndex:
    """Keys by the timestamp at which their values expire. A key is discarded before it gets another timestamp."""

    def __init__(self) -> None:
        self.added = 0
        """How often `add` was called."""
        self._starts = [(0, "")]
        """The lower bound of each chunk, ascending."""
        self._chunks: list[dict[str, int]] = [{}]
        """The keys with their timestamps, in chunks. Only the first chunk may be empty."""

    def add(self, key: str, expires_ms: int) -> None:
        """Add a key, unless it is there."""
        self.added += 1
        index = bisect_right(self._starts, (expires_ms, key)) - 1
        chunk = self._chunks[index]
        chunk[key] = expires_ms
        if len(chunk) >= 2 * CHUNK:
            items = sorted(zip(chunk.values(), chunk, strict=True))
            halves = items[:CHUNK], items[CHUNK:]
            self._chunks[index : index + 1] = [{name: at_ms for at_ms, name in half} for half in halves]
            self._starts.insert(index + 1, items[CHUNK])

    def discard(self, key: str, expires_ms: int) -> None:
        """Remove a key with this timestamp, if it is there."""
        starts, item = self._starts, (expires_ms, key)
        # An expired key is in the first chunk, or was taken from it.
        index = 0 if len(starts) > 1 and item < starts[1] else bisect_right(starts, item) - 1
        chunk = self._chunks[index]
        if chunk.pop(key, None) is None:
            return
        if index and not chunk:
            del self._starts[index], self._chunks[index]
        elif not len(chunk) & 15:
            shrink(chunk)

    def take(self, until_ms: int, count: int) -> list[str]:
        """Remove and return up to `count` keys whose timestamp is at most `until_ms`, from the earliest chunks."""
        taken: list[str] = []
        while True:
            chunk = self._chunks[0]
            due = [key for key, expires_ms in chunk.items() if expires_ms <= until_ms][: count - len(taken)]
            taken += due
            if len(due) < len(chunk) or len(self._chunks) == 1:
                break
            del self._chunks[0], self._starts[1]
        for key in due:
            del chunk[key]
        return taken

    def release(self) -> Generator[None]:
        """A task that frees the keys, one chunk in each slice. The index is unusable afterwards."""
        while self._chunks:
            del self._chunks[-1], self._starts[-1]
            yield
