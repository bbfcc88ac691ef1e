"""Committed changes as the commands that make a Redis or Valkey replica follow them.

A patch has only the outcome of its commands, and may name fields that the replica never had. A list's patch names
positions, which Redis lacks. So the positions of each list, as the replica has it, are kept here to find the indexes.
"""

import secrets
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice, starmap
from typing import Any

from sortedcontainers import SortedList

from retinue.core.entries import Row
from retinue.core.keyspace.collection import HASH, LIST, SET, STREAM, ZSET, Changes, decode_patch
from retinue.core.keyspace.containers import SMALL_ELEMENTS
from retinue.core.keyspace.garbage import Garbage
from retinue.core.keyspace.names import Names
from retinue.core.keyspace.stream_copy import StreamCopy
from retinue.core.keyspace.stream_layout import CURSORS
from retinue.server.resp.protocol.replies import array, bulk
from retinue.server.resp.replication.streams import ReplicaStream

POSTPONED_BYTES = 64 << 10
SLICE_COMMANDS = 500

# LINSERT finds its place by a value, and only the replica knows the values. Arguments: an index, the element to insert
# before it, and the marker.
_INSERT = b"""local list, index, marker = KEYS[1], ARGV[1], ARGV[3]
local following = redis.call('LINDEX', list, index)
redis.call('LSET', list, index, marker)
redis.call('LINSERT', list, 'AFTER', marker, following)
redis.call('LSET', list, index, ARGV[2])"""

_ADD = {HASH: b"HSET", SET: b"SADD", ZSET: b"ZADD"}
_REMOVE = {HASH: b"HDEL", SET: b"SREM", ZSET: b"ZREM"}


def command(*words: bytes) -> bytes:
    """A command as a client sends it."""
    return array([bulk(word) for word in words])


class Translator:
    """Translates committed changes into commands for one replica, and tracks what that replica has."""

    def __init__(self, names: Names) -> None:
        self._names = names
        self._database = 0
        """The database that the replica has selected."""
        self._positions: defaultdict[str, Any] = defaultdict(SortedList)
        self._marker = secrets.token_hex(20).encode()
        """A random value that stands in for a list's element within a transaction. No real element has it."""
        self._streams: dict[str, ReplicaStream] = {}
        self._postponed: list[tuple[str, StreamCopy, int]] = []

    def add_positions(self, key: str, positions: list[int]) -> None:
        """Record that the RDB file has given the replica a list with these positions."""
        self._positions[key].update(positions)

    def add_stream(self, key: str, stream: StreamCopy) -> None:
        """Record that the RDB file has given the replica this stream."""
        groups = [cursor.group for cursor in stream.parts_at(stream.under(CURSORS))]
        self._streams[key] = ReplicaStream(self._names.key_of(key), stream.head, groups)

    def postpone(self, key: str, stream: StreamCopy, expires_ms: int) -> None:
        """Record a stream that the RDB file leaves out, so that commands create it afterwards."""
        self._postponed.append((key, stream, expires_ms))

    def postponed(self) -> Iterator[bytes]:
        """Yield the commands that create the streams which the RDB file left out, in parts.

        They precede all changes.
        """
        while self._postponed:
            key, stream, expires_ms = self._postponed.pop()
            part = bytearray(self._select(key))
            for words in self._stream(key).create(stream):
                part += command(*words)
                if len(part) >= POSTPONED_BYTES:
                    yield bytes(part)
                    part.clear()
            yield bytes(part) + _ttl(self._names.key_of(key), expires_ms)

    def release(self, garbage: Garbage) -> None:
        """Have the node free the positions and the streams in slices, because the replica is gone."""
        garbage.add([each for each in self._positions.values() if len(each) > SMALL_ELEMENTS])
        garbage.add([self._positions, self._streams])

    def translate(self, changes: Sequence[tuple[str, Row]]) -> Iterator[bytes]:
        """Yield the encoded commands for the changes of a `WatchUpdate`, in one or more parts.

        If one of the changes is to a collection, the commands form a transaction.
        """
        if all(row.encoding < HASH for _, row in changes):
            yield b"".join([self._select(key) + self._string(key, row) for key, row in changes])
            return
        commands = self._transaction(changes)
        while part := b"".join(islice(commands, SLICE_COMMANDS)):
            yield part

    def _transaction(self, changes: Sequence[tuple[str, Row]]) -> Iterator[bytes]:
        yield command(b"MULTI")
        for key, row in changes:
            if select := self._select(key):
                yield select
            yield from [self._string(key, row)] if row.encoding < HASH else self._patch(key, row)
        yield command(b"EXEC")

    def _select(self, key: str) -> bytes:
        """The command that changes to the database of a key; empty if that is selected."""
        before, self._database = self._database, self._names.number_of(key)
        return b"" if before == self._database else command(b"SELECT", b"%d" % self._database)

    def _forget(self, key: str) -> None:
        self._positions.pop(key, None)
        self._streams.pop(key, None)

    def _stream(self, key: str) -> ReplicaStream:
        return self._streams.setdefault(key, ReplicaStream(self._names.key_of(key)))

    def _string(self, key: str, row: Row) -> bytes:
        self._forget(key)
        raw_key = self._names.key_of(key)
        if row.deleted:
            return command(b"DEL", raw_key)
        return command(b"SET", raw_key, row.value, *((b"PXAT", b"%d" % row.expires_ms) if row.expires_ms else ()))

    def _patch(self, key: str, row: Row) -> Iterator[bytes]:
        raw_key, (is_fresh, changes) = self._names.key_of(key), decode_patch(row.value)
        if is_fresh:
            self._forget(key)
            yield command(b"DEL", raw_key)
        if row.encoding == LIST:
            yield from self._change_list(raw_key, self._positions[key], changes)
        elif row.encoding == STREAM:
            yield from starmap(command, self._stream(key).patch(changes))
        else:
            yield from _change_map(raw_key, row.encoding, changes)
        # The TTL is always sent, because a collection that was empty for a moment has lost its TTL.
        yield _ttl(raw_key, row.expires_ms)

    def _change_list(self, key: bytes, positions: Any, changes: Changes) -> Iterator[bytes]:
        ordered = sorted(changes)
        yield from self._remove(key, positions, [at for at in ordered if changes[at] is None and at in positions])
        written = [at for at in ordered if changes[at] is not None]
        left = [at for at in written if at < positions[0]] if positions else []
        last = positions[-1] if positions else None
        right = [at for at in written if last is None or at > last]
        for at in written[len(left) : len(written) - len(right)]:
            index = b"%d" % positions.bisect_left(at)
            if at in positions:
                yield command(b"LSET", key, index, changes[at])
            else:
                yield command(b"EVAL", _INSERT, b"1", key, index, changes[at], self._marker)
                positions.add(at)
        if left:
            yield command(b"LPUSH", key, *[changes[at] for at in reversed(left)])
        if right:
            yield command(b"RPUSH", key, *[changes[at] for at in right])
        positions.update(left + right)

    def _remove(self, key: bytes, positions: Any, removed: list[int]) -> Iterator[bytes]:
        """Remove these positions of a list, which are in order."""
        left = _common_length(removed, positions)
        right = _common_length(reversed(removed[left:]), reversed(positions))
        if left or right:
            yield command(b"LTRIM", key, b"%d" % left, b"%d" % (-1 - right))
            del positions[:left]
            del positions[len(positions) - right :]
        if inner := removed[left : len(removed) - right]:
            is_near_end = positions.bisect_left(inner[0]) > len(positions) // 2  # Then the replica searches from there.
            for at in reversed(inner):
                yield command(b"LSET", key, b"%d" % (index := positions.bisect_left(at)), self._marker)
                del positions[index]
            yield command(b"LREM", key, b"%d" % (-len(inner) if is_near_end else len(inner)), self._marker)


def _ttl(key: bytes, expires_ms: int) -> bytes:
    return command(b"PEXPIREAT", key, b"%d" % expires_ms) if expires_ms else command(b"PERSIST", key)


def _common_length(first: Iterable[int], second: Iterable[int]) -> int:
    """The length of the common prefix of two sequences."""
    length = 0
    for one, other in zip(first, second, strict=False):
        if one != other:
            break
        length += 1
    return length


def _change_map(key: bytes, type_: int, changes: Changes) -> Iterator[bytes]:
    if removed := [field for field, value in changes.items() if value is None]:
        yield command(_REMOVE[type_], key, *removed)
    written: list[tuple[Any, ...]] = [element for element in changes.items() if element[1] is not None]
    if type_ != HASH:
        written = [(field,) if type_ == SET else (b"%r" % score, field) for field, score in written]
    if written:
        yield command(_ADD[type_], key, *chain.from_iterable(written))
