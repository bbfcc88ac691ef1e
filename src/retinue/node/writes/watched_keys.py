"""Optimistic locking for Redis's `WATCH`: the watched keys, and whether one has been written since."""

import weakref
from collections.abc import Callable
from typing import NamedTuple

from retinue.core.entries import CollectionRow, Row
from retinue.core.keyspace.collection import STREAM
from retinue.core.keyspace.containers import Container
from retinue.core.keyspace.datatypes import Stream


class StreamState(NamedTuple):
    """What a watch compares of a stream: everything but its consumer groups.

    A stream that replaces another has a new container. Within one container, each new entry raises the last id, and a
    removal lowers the length. So equal states have equal entries, whichever leader has written in between.
    """

    container: weakref.ref[Container]
    last_id: int
    length: int
    expires_ms: int


def stream_state(row: Row | None) -> StreamState | None:
    """The state of the stream in a row; `None` for any other value."""
    if not isinstance(row, CollectionRow) or row.encoding != STREAM:
        return None
    stream = Stream(row.collection)
    return StreamState(weakref.ref(row.collection.open()), stream.last_id, stream.length, row.expires_ms)


class WatchedStream(NamedTuple):
    """A stream as it was at `WATCH`."""

    version: int
    state: StreamState

    def has_changed(self, row: Row | None) -> bool:
        """Whether the key, which has this row now, has changed in more than its consumer groups."""
        return row is None or (row.version != self.version and stream_state(row) != self.state)


class WatchedKeys:
    """The keys that one connection watches.

    Comparing versions finds every change but one: a key that was absent, got a value, and is absent again. For that
    the executor sets `is_dirty` with each put. A delete does not set it, so the removal of a value that had expired
    before `WATCH` changes nothing.

    Every read of a consumer group gives its stream a new version. So `streams` are compared by their state instead, and
    the executor does not know of them.
    """

    __slots__ = ("epoch", "is_dirty", "since", "streams", "versions")

    def __init__(self) -> None:
        self.versions: dict[str, int] = {}
        """The version of each key at `WATCH`; 0 if it was absent."""
        self.streams: dict[str, WatchedStream] = {}
        """The watched keys that had a stream. They are not in `versions`."""
        self.is_dirty = False
        self.epoch = 0
        """The epoch at the first `WATCH`. Puts under another leader bypass this node's executor."""
        self.since = 0
        """The trusted version at the first `WATCH`."""

    def is_broken(self, epoch: int, find: Callable[[str], Row | None]) -> bool:
        """Whether a key may have been written since it was watched. `find` returns its current row, in `epoch`."""
        if self.versions and (self.is_dirty or epoch != self.epoch):
            return True
        if any(stream.has_changed(find(key)) for key, stream in self.streams.items()):
            return True
        return any(version != (row.version if (row := find(key)) else 0) for key, version in self.versions.items())


class WatchedIndex(dict[str, set[WatchedKeys]]):
    """For each key, the `WatchedKeys` of the connections that watch it."""

    def add(self, watched: WatchedKeys, key: str, row: Row | None, epoch: int) -> None:
        """Watch a key whose current row is `row`."""
        if not watched.versions:
            watched.epoch = epoch
        watched.versions[key] = 0 if row is None else row.version
        self.setdefault(key, set()).add(watched)

    def remove(self, watched: WatchedKeys) -> None:
        """Unwatch all keys of a connection."""
        for key in watched.versions:
            self[key].remove(watched)
            if not self[key]:
                del self[key]
        watched.versions = {}

    def mark(self, key: str) -> None:
        """Make the transactions that watch `key` fail, because it gets a value."""
        for watched in self[key]:
            watched.is_dirty = True
