"""The RDB file of a full sync, in format 9: that of Redis 5, which every later server reads.

A cluster with the groups flag writes format 10, that of Redis 7, because format 9 lacks the counters of streams.
"""

import logging
import struct
from collections.abc import Callable, Iterable, Iterator
from itertools import starmap
from typing import Any

from retinue.core.entries import CollectionRow, Row
from retinue.core.keyspace.collection import (
    CONTAINER_BYTES,
    ELEMENT_BYTES,
    HASH,
    LIST,
    SET,
    STREAM,
    ZSET,
    Collection,
    Page,
    pages_of,
)
from retinue.core.keyspace.names import Names, is_internal
from retinue.core.keyspace.stream_copy import StreamCopy
from retinue.core.keyspace.stream_layout import (
    CONSUMERS,
    CURSORS,
    ID_BYTES,
    OWNED,
    PENDING,
    Cursor,
    decode_words,
    prefix_of,
)
from retinue.server.resp.replication.translation import Translator

log = logging.getLogger(__name__)

HEAD, GROUPS_HEAD = b"REDIS0009", b"REDIS0010"
END = b"\xff" + bytes(8)  # without a checksum

CHUNK_BYTES = 64 << 10
"""The data in one chunk of the file. An element counts with its memory, so a chunk has at most about 650."""

LISTPACK_BYTES = 16 << 10
"""The memory of the stream entries that share one listpack: at most about 100 entries, as in Redis."""

_DISPUTED_LENGTHS = ((1 << 14) - 6, (1 << 21) - 6)
"""The lengths of strings that Valkey 9.1 and Redis 7 lay out differently in a listpack, and so cannot exchange."""

_EXPIRES_MS = b"\xfc"
_SELECT = b"\xfe"
_STRING = b"\x00"
_TYPES = {LIST: b"\x01", SET: b"\x02", HASH: b"\x04", ZSET: b"\x05", STREAM: b"\x0f"}
_STREAM_WITH_COUNTERS = b"\x13"

_pack_score = struct.Struct("<d").pack
_pack_time = struct.Struct("<q").pack
_unpack_id = struct.Struct(">QQ").unpack

_Parts = Iterator[tuple[bytes, int]]
"""Parts of the file, each with what it counts towards `CHUNK_BYTES`."""

_ELEMENTS: dict[int, Callable[[Any, Any], bytes]] = {
    HASH: lambda field, value: _string(field) + _string(value),
    SET: lambda member, _: _string(member),
    ZSET: lambda member, score: _string(member) + _pack_score(score),
    LIST: lambda _, value: _string(value),
}


def rdb_chunks(rows: Iterable[tuple[str, Row]], names: Names, translator: Translator | None) -> Iterator[bytes]:
    """Yield the RDB file between `HEAD` and `END`, in chunks that each take a few milliseconds. Some are empty.

    If commands will follow the file, `translator` records what the replica gets.
    """
    parts: list[bytes] = []
    held = 0
    for part, size_bytes in _parts(rows, names, translator):
        parts.append(part)
        held += size_bytes
        if held > CHUNK_BYTES:
            yield b"".join(parts)
            parts.clear()
            held = 0
    yield b"".join(parts)


def _parts(rows: Iterable[tuple[str, Row]], names: Names, translator: Translator | None) -> _Parts:
    selected = 0
    for key, row in rows:
        if is_internal(key):
            continue
        if (database := names.number_of(key)) != selected:
            selected = database
            yield _SELECT + _length(database), 0
        raw_key = names.key_of(key)
        if not isinstance(row, CollectionRow):
            part = b"".join((_head(raw_key, _STRING, row.expires_ms), _length(len(row.value)), row.value))
            yield part, len(part)
        else:
            encode = _stream if row.encoding == STREAM else _collection
            parts = encode(key, raw_key, row.collection.detached(), row.expires_ms, translator)
            del row  # The row would keep all later changes in memory, for as long as the replica takes.
            yield from parts


def _head(raw_key: bytes, type_: bytes, expires_ms: int) -> bytes:
    return (_EXPIRES_MS + expires_ms.to_bytes(8, "little") if expires_ms else b"") + type_ + _string(raw_key)


def _collection(
    key: str, raw_key: bytes, collection: Collection, expires_ms: int, translator: Translator | None
) -> _Parts:
    type_ = collection.type
    yield _head(raw_key, _TYPES[type_], expires_ms) + _length(collection.count), len(key) + CONTAINER_BYTES
    for page, size_bytes in pages_of(type_, collection.elements(), CHUNK_BYTES):
        if type_ == LIST and translator is not None:
            translator.add_positions(key, [position for position, _ in page])
        yield b"".join(starmap(_ELEMENTS[type_], page)), size_bytes


def _length(number: int) -> bytes:
    """Encode a number as an RDB length, in as few bytes as the format allows."""
    if number < 1 << 6:
        return bytes((number,))
    if number < 1 << 14:
        return (number | 1 << 14).to_bytes(2)
    return b"\x80" + number.to_bytes(4) if number < 1 << 32 else b"\x81" + number.to_bytes(8)


def _string(raw: bytes) -> bytes:
    return _length(len(raw)) + raw


# --- streams ---


def _stream(key: str, raw_key: bytes, collection: Collection, expires_ms: int, translator: Translator | None) -> _Parts:
    """Yield a stream in RDB format: the number of its listpacks, the listpacks, its length, its head and its groups.

    Counting the listpacks takes a separate pass over the entries.
    """
    stream = StreamCopy(collection)
    head = stream.head

    def nodes() -> Iterator[tuple[Page, int]]:
        return pages_of(STREAM, stream.at(stream.entries), LISTPACK_BYTES)

    count, is_portable = 0, True
    for entries, size_bytes in nodes():
        count += 1
        is_portable &= all(_is_portable(words) for _, words in entries)
        yield b"", size_bytes
    if not is_portable:
        if translator is not None:
            translator.postpone(key, stream, expires_ms)
            return
        log.warning(
            "The RDB file needs Valkey 9.1 or newer, because of the length of a value in the stream %r.", raw_key
        )
    if translator is not None:
        translator.add_stream(key, stream)
    type_ = _STREAM_WITH_COUNTERS if head.has_counters else _TYPES[STREAM]
    yield _head(raw_key, type_, expires_ms) + _length(count), len(key) + CONTAINER_BYTES
    for entries, size_bytes in nodes():
        yield _string(entries[0][0]) + _string(_listpack(entries)), size_bytes
    yield _length(len(stream.entries)) + _id(head.last_id), 0
    if head.has_counters:
        first_id, _ = next(stream.at(stream.entries), (bytes(ID_BYTES), b""))
        yield _id(first_id) + _id(head.max_deleted_id) + _length(head.entries_added), 0
    yield _length(len(cursors := stream.under(CURSORS))), 0
    for cursor in stream.parts_at(cursors):
        yield from _group(stream, cursor)


def _group(stream: StreamCopy, cursor: Cursor) -> _Parts:
    """Yield a consumer group in RDB format: its cursor, its pending entries, and each consumer with its pending ids."""
    group, last_delivered_id, entries_read = cursor
    yield _string(group) + _id(last_delivered_id) + _length(entries_read % (1 << 64)), ELEMENT_BYTES[STREAM]
    yield _length(len(ranks := stream.under(prefix_of(PENDING, group)))), 0
    for each in stream.parts_at(ranks):
        yield each.id + _pack_time(each.delivered_ms) + _length(each.deliveries), ELEMENT_BYTES[STREAM]
    yield _length(len(ranks := stream.under(prefix_of(CONSUMERS, group)))), 0
    for consumer in stream.parts_at(ranks):
        owned = stream.under(prefix_of(OWNED, group, consumer.name))
        yield _string(consumer.name) + _pack_time(consumer.seen_ms) + _length(len(owned)), ELEMENT_BYTES[STREAM]
        for field, _ in stream.at(owned):
            yield field[-ID_BYTES:], ELEMENT_BYTES[STREAM]


def _id(stored: bytes) -> bytes:
    return b"".join(map(_length, _unpack_id(stored)))


def _is_portable(words: bytes) -> bool:
    return len(words) < _DISPUTED_LENGTHS[0] or all(len(word) not in _DISPUTED_LENGTHS for word in decode_words(words))


def _listpack(entries: Page) -> bytes:
    """Encode stream entries as a listpack: a master entry without fields, then the entries, with relative ids."""
    first_ms, first_sequence = _unpack_id(entries[0][0])
    items = [_integer(len(entries)), *[_integer(0)] * 3]  # none deleted, no fields, the end of the master entry
    for id_, encoded in entries:
        (ms, sequence), words = _unpack_id(id_), decode_words(encoded)
        items += map(_integer, (0, ms - first_ms, sequence - first_sequence, len(words) // 2))  # 0: no flags
        items += map(_word, words)
        items.append(_integer(len(words) + 4))  # the items to step back over
    body = b"".join(items)
    return struct.pack("<IH", len(body) + 7, min(len(items), 0xFFFF)) + body + b"\xff"


def _integer(number: int) -> bytes:
    """Encode an integer as an item of a listpack: its encoding, its content, and the length of both."""
    if 0 <= number < 1 << 7:
        return bytes((number, 1))
    if 0 <= number < 1 << 15:
        return b"\xf1%b\x03" % number.to_bytes(2, "little")
    return b"\xf4%b\x09" % (number % (1 << 64)).to_bytes(8, "little")


def _word(word: bytes) -> bytes:
    size = len(word)
    if size < 1 << 6:
        return b"%c%b%c" % (0x80 | size, word, size + 1)
    item = ((0xE000 | size).to_bytes(2) if size < 1 << 12 else b"\xf0" + size.to_bytes(4, "little")) + word
    size = len(item)
    more = (size.bit_length() - 1) // 7  # Seven bits a byte, and a flag in all but the first.
    return item + bytes([size >> 7 * more, *[size >> 7 * place & 127 | 128 for place in reversed(range(more))]])
