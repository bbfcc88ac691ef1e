"""One pass over the keys of the source. Sizes are read first, so that a pipeline's replies stay small on both sides."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from retinue.backup.importing import obstacles
from retinue.backup.importing.connection import Command, Connection, ErrorReply
from retinue.backup.importing.pages import PAGE_BYTES, PAGE_ELEMENTS, page_command, read_pages, stream_id
from retinue.backup.importing.server import Server
from retinue.core.collection import HASH, STREAM, TYPE_NAMES, Changes
from retinue.core.entries import Encoding
from retinue.core.names import DATABASES, KEY_BYTES
from retinue.core.streams import LAST_ID, id_field

STRING = int(Encoding.RAW)
SCAN_KEYS, PIPELINE_BYTES = 500, 8 << 20

CLOCK_SKEW_MS = 1000
"""If the source's clock is further from ours, a TTL keeps its remaining time instead of its deadline."""

_LATEST_MS = (1 << 63) - 1
_TYPES = {name.encode(): type_ for type_, name in enumerate(TYPE_NAMES)} | {b"string": STRING}


class Key(msgspec.Struct, gc=False):
    """A key of the source."""

    database: int
    raw: bytes
    type: int
    expires_ms: int
    size_bytes: int = 0
    """For a collection, the source's estimate."""

    @property
    def first_count(self) -> int:
        """The elements of a collection's first page."""
        return PAGE_ELEMENTS if self.size_bytes < PAGE_BYTES else 4


Content = bytes | Iterable[Changes]
"""A string, or the pages of a collection."""


def now_ms() -> int:
    """The time since 1970."""
    return time.time_ns() // 1_000_000


class KeyReader:
    """Reads keys, and notes those that a cluster with this limit on values cannot take. Raises `BackupError`."""

    def __init__(self, connection: Connection, value_bytes: int) -> None:
        self.server = Server(connection)
        self.obstacles = obstacles.Obstacles()
        self._connection, self._value_bytes = connection, value_bytes
        self._checks_field_ttls = self.server.may_have_field_ttls

    def read(self) -> Iterator[tuple[Key, Content]]:
        """Each key with its content, which must be used before the next. Like `SCAN`, this may repeat a key."""
        for database in self.server.databases:
            if database:  # A server with only database 0 may refuse `SELECT`.
                self._connection.call(b"SELECT", b"%d" % database)
            cursor = None
            while cursor != b"0":
                cursor, raws = self._connection.call(b"SCAN", cursor or b"0", b"COUNT", b"%d" % SCAN_KEYS)
                for keys in self._pipelines(self._look_up(database, raws)):
                    yield from self._fetch(keys)
            if database:
                self._connection.call(b"SELECT", b"0")

    def _look_up(self, database: int, raws: list[bytes]) -> list[Key]:
        """The keys with their types and TTLs."""
        connection, keys, sent_ms = self._connection, [], now_ms()
        replies = connection.exchange([(word, raw) for raw in raws for word in (b"TYPE", b"PTTL")])
        received_ms, checked = now_ms(), map(connection.checked, replies)
        for raw, type_name, ttl_ms in zip(raws, checked, checked, strict=True):
            if type_name == b"none" or ttl_ms < -1:
                continue
            if database >= DATABASES:
                self.obstacles.add(obstacles.HIGH_DATABASE, database, raw)
            elif len(raw) > KEY_BYTES:
                self.obstacles.add(obstacles.LONG_KEY, database, raw)
            elif type_name not in _TYPES:
                self.obstacles.add(obstacles.MODULE_TYPE.format(type_name.decode()), database, raw)
            else:
                expires_ms = 0 if ttl_ms < 0 else min(received_ms + ttl_ms, _LATEST_MS)
                keys.append(Key(database, raw, _TYPES[type_name], expires_ms))
        expiring = [key for key in keys if key.expires_ms]
        deadlines = connection.exchange([(b"PEXPIRETIME", key.raw) for key in expiring])  # Redis 6 has none.
        for key, exact_ms in zip(expiring, deadlines, strict=True):
            if isinstance(exact_ms, int) and abs(exact_ms - key.expires_ms) <= CLOCK_SKEW_MS + received_ms - sent_ms:
                key.expires_ms = exact_ms
        return keys

    def _pipelines(self, keys: list[Key]) -> Iterator[list[Key]]:
        """The keys with their sizes, in groups of about `PIPELINE_BYTES`."""
        commands = [(b"STRLEN", key.raw) if key.type == STRING else (b"MEMORY", b"USAGE", key.raw) for key in keys]
        group, held_bytes = [], 0
        for key, size in zip(keys, self._connection.exchange(commands), strict=True):
            if key.type == STRING and not self._fits(key, self._connection.checked(size) or 0):
                continue
            key.size_bytes = size if isinstance(size, int) else PAGE_BYTES
            group.append(key)
            if (held_bytes := held_bytes + key.size_bytes) >= PIPELINE_BYTES:
                yield group
                group, held_bytes = [], 0
        yield group

    def _fits(self, key: Key, size_bytes: int) -> bool:
        if size_bytes > self._value_bytes:
            self.obstacles.add(obstacles.LARGE_VALUE.format(self._value_bytes), key.database, key.raw)
        return size_bytes <= self._value_bytes

    def _fetch(self, keys: list[Key]) -> Iterator[tuple[Key, Content]]:
        commands: list[Command] = []
        for key in keys:
            is_string = key.type == STRING
            commands.append((b"GET", key.raw) if is_string else page_command(key.type, key.raw, 0, key.first_count))
            if key.type == STREAM:
                commands.append((b"XINFO", b"STREAM", key.raw))
        replies = map(self._connection.checked, self._connection.exchange(commands))
        for key, reply in zip(keys, replies, strict=True):
            if key.type == STREAM:
                if info := next(replies):
                    yield key, self._stream_pages(key, reply, dict(zip(info[::2], info[1::2], strict=True)))
            elif key.type != STRING:
                yield key, self._pages(key, reply)
            elif reply is not None and self._fits(key, len(reply)):
                yield key, reply

    def _pages(self, key: Key, first_reply: Any) -> Iterator[Changes]:
        for elements, longest in read_pages(self._connection, key.type, key.raw, key.first_count, first_reply):
            if elements and key.type == HASH and self._checks_field_ttls:
                self._check_field_ttls(key, elements)
            if elements and self._fits(key, longest):
                yield elements

    def _check_field_ttls(self, key: Key, fields: Changes) -> None:
        reply = self._connection.attempt(b"HPTTL", key.raw, b"FIELDS", b"%d" % len(fields), *fields)
        if isinstance(reply, ErrorReply) and reply.startswith("ERR unknown command"):
            self._checks_field_ttls = False
        elif any(ttl_ms >= 0 for ttl_ms in self._connection.checked(reply) or ()):
            self.obstacles.add(obstacles.FIELD_TTLS, key.database, key.raw)

    def _stream_pages(self, key: Key, first_reply: Any, info: dict[bytes, Any]) -> Iterator[Changes]:
        """The last id, and the entries up to it."""
        if info[b"groups"]:
            self.obstacles.add(obstacles.CONSUMER_GROUPS, key.database, key.raw)
        last = id_field(stream_id(info[b"last-generated-id"]))
        yield {LAST_ID: last}
        for entries in self._pages(key, first_reply):
            yield {id_: words for id_, words in entries.items() if id_ <= last}
