"""Reading one collection of the source in pages."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from retinue.backup.importing.connection import Command, Connection
from retinue.core.collection import HASH, LIST, POSITION_GAP, SET, STREAM, ZSET, Changes
from retinue.core.streams import MAX_ID, SEQUENCE_BITS, encode_words, id_field, id_text

PAGE_BYTES, PAGE_ELEMENTS = 1 << 20, 1000
_SCANS = {HASH: b"HSCAN", SET: b"SSCAN", ZSET: b"ZSCAN"}


def page_command(type_: int, key: bytes, cursor: int, count: int) -> Command:
    """The request for about `count` elements. The first cursor is 0; that of a list is an index, of a stream an id."""
    if type_ == LIST:
        return b"LRANGE", key, b"%d" % cursor, b"%d" % (cursor + count - 1)
    if type_ == STREAM:
        return b"XRANGE", key, id_text(id_field(cursor)), b"+", b"COUNT", b"%d" % count
    return _SCANS[type_], key, b"%d" % cursor, b"COUNT", b"%d" % count


def read_pages(connection: Connection, type_: int, key: bytes, count: int, reply: Any) -> Iterator[tuple[Changes, int]]:
    """The elements of each page, with the length of its longest word. `reply` is that to the first `page_command`."""
    cursor = 0
    while reply:
        elements, words, cursor = _decode(type_, reply, cursor, count)
        longest = max(map(len, words), default=0)
        yield elements, longest
        if not cursor:
            return
        count = min(PAGE_BYTES // (longest + 1) + 1, 4 * count, PAGE_ELEMENTS)
        reply = connection.call(*page_command(type_, key, cursor, count))


def stream_id(text: bytes) -> int:
    """An id as a number."""
    ms, sequence = text.split(b"-")
    return int(ms) << SEQUENCE_BITS | int(sequence)


def _decode(type_: int, reply: Any, cursor: int, count: int) -> tuple[Changes, list[bytes], int]:
    """The elements of a page, its words, and the next cursor, which is 0 at the end."""
    if type_ == LIST:
        items = {index * POSITION_GAP: word for index, word in enumerate(reply, cursor)}
        return items, reply, cursor + count if len(reply) == count else 0
    if type_ == STREAM:
        entries = {id_field(stream_id(id_)): encode_words(words) for id_, words in reply}
        cursor = (stream_id(reply[-1][0]) + 1) & MAX_ID if len(reply) == count else 0
        return entries, [word for _, words in reply for word in words], cursor
    cursor, words = int(reply[0]), reply[1]
    if type_ == SET:
        return dict.fromkeys(words, b""), words, cursor
    return dict(zip(words[::2], map(float, words[1::2]) if type_ == ZSET else words[1::2], strict=True)), words, cursor
