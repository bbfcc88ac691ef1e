"""Reading all keys of the Redis server that is imported, once.

The keys are read in pipelines, which are sized so that their replies stay small on the server and in this process. The
size of a string is read first. That of a collection is estimated from the previous pipeline, which is a fair sample,
because `SCAN` returns the keys in the order of their hashes.
"""

from collections.abc import Iterable, Iterator

import msgspec

from retinue.client.redis_connection import ErrorReply
from retinue.core.entries import Encoding
from retinue.core.keyspace.collection import COLLECTION_NAMES, HASH, STREAM, Changes
from retinue.core.keyspace.names import DATABASES, KEY_BYTES
from retinue.core.keyspace.stream_layout import LAST_ID
from retinue.plumbing.clock import wall_ms
from retinue.server.backup.importing import groups, obstacles
from retinue.server.backup.importing.connection import Command, Connection
from retinue.server.backup.importing.pages import PAGE_BYTES, PIPELINE_BYTES, ElementPage, all_pages, first_pages
from retinue.server.backup.importing.server import Server

STRING = int(Encoding.RAW)
SCAN_KEYS = 500

CLOCK_SKEW_MS = 1000
"""If the source's clock is further from ours, a TTL keeps its remaining time instead of its deadline."""

_LATEST_MS = (1 << 63) - 1
_TYPES = {name.encode(): type_ for type_, name in COLLECTION_NAMES.items()} | {b"string": STRING}
_UNPAGED_READS: dict[int, list[Command]] = {STRING: [(b"GET",)], STREAM: [(b"XINFO", b"GROUPS"), (b"XINFO", b"STREAM")]}


class Key(msgspec.Struct, gc=False):
    """A key of the source."""

    database: int
    raw: bytes
    type: int
    expires_ms: int


Content = bytes | Iterable[Changes]
"""A string, or the pages of a collection."""


class KeyReader:
    """Reads the source's keys, and adds to `found` those that the cluster cannot take. Raises `BackupError`."""

    def __init__(self, connection: Connection, value_bytes: int, found: obstacles.Obstacles) -> None:
        self.server = Server(connection)
        self.obstacles = found
        self._connection, self._value_bytes = connection, value_bytes
        self._checks_field_ttls = self.server.may_have_field_ttls
        self._collection_bytes = PAGE_BYTES
        """The estimated size of each collection in the next pipeline."""

    def read(self) -> Iterator[tuple[Key, Content]]:
        """Yield each key with its content, which must be consumed before the next key. A key may come twice."""
        for database in self.server.databases:
            if database:  # A server with only database 0 may refuse `SELECT`.
                self._connection.call(b"SELECT", b"%d" % database)
            cursor, self._collection_bytes = None, PAGE_BYTES
            while cursor != b"0":
                cursor, raws = self._connection.call(b"SCAN", cursor or b"0", b"COUNT", b"%d" % SCAN_KEYS)
                for keys in self._pipelines(self._look_up(database, raws)):
                    yield from self._fetch(keys)
            if database:
                self._connection.call(b"SELECT", b"0")

    def _look_up(self, database: int, raws: list[bytes]) -> list[Key]:
        """Look up the type and the TTL of each key. Keys that have vanished or cannot be imported are left out."""
        connection, keys, sent_ms = self._connection, [], wall_ms()
        replies = connection.exchange([(word, raw) for raw in raws for word in (b"TYPE", b"PTTL")])
        received_ms, checked = wall_ms(), map(connection.checked, replies)
        for raw, type_name, ttl_ms in zip(raws, checked, checked, strict=True):
            if type_name == b"none" or ttl_ms < -1 or (database, raw) in self.obstacles.left_out:
                continue
            if database >= DATABASES:
                self.obstacles.add(obstacles.HIGH_DATABASE, database, raw)
            elif len(raw) > KEY_BYTES:
                self.obstacles.add(obstacles.LONG_KEY, database, raw)
            elif type_name not in _TYPES:
                self.obstacles.add(obstacles.module_type(type_name.decode()), database, raw)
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
        """Split the keys into lists whose values take about `PIPELINE_BYTES`."""
        lengths = iter(self._connection.exchange([(b"STRLEN", key.raw) for key in keys if key.type == STRING]))
        group, held_bytes = [], 0
        for key in keys:
            if key.type != STRING:
                size_bytes = self._collection_bytes
            elif not self._fits(key, size_bytes := self._connection.checked(next(lengths)) or 0):
                continue
            group.append(key)
            if (held_bytes := held_bytes + size_bytes) >= PIPELINE_BYTES:
                yield group
                group, held_bytes = [], 0
        yield group

    def _fits(self, key: Key, size_bytes: int) -> bool:
        if size_bytes > self._value_bytes:
            self.obstacles.add(obstacles.large_value(self._value_bytes), key.database, key.raw)
        return size_bytes <= self._value_bytes

    def _fetch(self, keys: list[Key]) -> Iterator[tuple[Key, Content]]:
        pages = first_pages(self._connection, {key.raw: key.type for key in keys if key.type != STRING})
        if pages:
            mean_bytes = sum(page.size_bytes for page in pages.values()) // len(pages)
            self._collection_bytes = max(2 * mean_bytes, self._collection_bytes // 2)
        self._check_field_ttls([(key, pages[key.raw]) for key in keys if key.type == HASH])
        commands = [(*words, key.raw) for key in keys for words in _UNPAGED_READS.get(key.type, ())]
        replies = map(self._connection.checked, self._connection.exchange(commands))
        for key in keys:
            if key.type == STREAM:
                found = [*map(groups.info_of, next(replies) or ())]
                if info := next(replies):
                    yield key, self._stream_pages(key, pages[key.raw], groups.info_of(info), found)
            elif key.type != STRING:
                yield key, self._pages(key, pages[key.raw])
            elif (value := next(replies)) is not None and self._fits(key, len(value)):
                yield key, value

    def _pages(self, key: Key, first: ElementPage) -> Iterator[Changes]:
        for page in all_pages(self._connection, key.type, key.raw, first):
            if key.type == HASH and page is not first:
                self._check_field_ttls([(key, page)])
            if self._fits(key, page.longest_bytes):
                yield page.elements

    def _check_field_ttls(self, pages: list[tuple[Key, ElementPage]]) -> None:
        if not self._checks_field_ttls:
            return
        hashes = [(key, page.elements) for key, page in pages if page.elements]
        commands = [(b"HPTTL", key.raw, b"FIELDS", b"%d" % len(fields), *fields) for key, fields in hashes]
        for (key, _), reply in zip(hashes, self._connection.exchange(commands), strict=True):
            if isinstance(reply, ErrorReply) and reply.startswith("ERR unknown command"):
                self._checks_field_ttls = False
            elif any(ttl_ms >= 0 for ttl_ms in self._connection.checked(reply) or ()):
                self.obstacles.add(obstacles.FIELD_TTLS, key.database, key.raw)

    def _stream_pages(
        self, key: Key, first: ElementPage, info: groups.Info, found: list[groups.Info]
    ) -> Iterator[Changes]:
        """The pages of a stream: its head, its entries up to the head's last id, and the consumer groups in `found`."""
        head = groups.head_of(info)
        yield {LAST_ID: head.encode()}
        for entries in self._pages(key, first):
            yield {id_: words for id_, words in entries.items() if id_ <= head.last_id}
        for group in found:
            yield from groups.group_pages(self._connection, key.raw, group, head.last_id)
