"""Reading the collections of the source in pages. The size of each request follows from the reply before it."""

from collections.abc import Iterator
from typing import Any

import msgspec

from retinue.core.keyspace.collection import HASH, LIST, POSITION_GAP, SET, STREAM, ZSET, Changes
from retinue.core.keyspace.stream_layout import MAX_ID, SEQUENCE_BITS, encode_words, id_field, id_text
from retinue.server.backup.importing.connection import Command, Connection

PAGE_BYTES, PIPELINE_BYTES = 1 << 20, 8 << 20
FIRST_ELEMENTS, GROWTH, PAGE_ELEMENTS = 4, 4, 1000

_WORD_BYTES = 64  # the memory that a string of a reply takes beside its content
_SCANS = {HASH: b"HSCAN", SET: b"SSCAN", ZSET: b"ZSCAN"}


class ElementPage(msgspec.Struct, gc=False):
    """The reply to a request for about `count` elements of a collection."""

    count: int
    elements: Changes
    cursor: int
    """Where the next page begins, or 0 at the end. For a list it is an index, and for a stream an id."""
    size_bytes: int
    longest_bytes: int

    @property
    def next_count(self) -> int:
        """The number of elements to request for the next page."""
        element_bytes = max(self.size_bytes // self.count, self.longest_bytes)
        return min(PAGE_BYTES // (element_bytes + 1) + 1, GROWTH * self.count, PAGE_ELEMENTS)


def first_pages(connection: Connection, types: dict[bytes, int]) -> dict[bytes, ElementPage]:
    """The first page of each of these keys. The pages grow together in rounds, up to about `PIPELINE_BYTES` in all.

    Each round reads from the start again, so that a small collection comes from one reply, which no write can tear.
    Small elements may hide large ones behind them, so a size that the source reports takes precedence.
    """
    pages: dict[bytes, ElementPage] = {}
    counts = dict.fromkeys(types, FIRST_ELEMENTS)
    sizes: dict[bytes, int] | None = None
    while counts:
        replies = connection.exchange([_command(types[key], key, 0, count) for key, count in counts.items()])
        for (key, count), reply in zip(counts.items(), replies, strict=True):
            pages[key] = _page(types[key], connection.checked(reply), 0, count)
        if sizes is None:
            sizes = _reported_sizes(connection, [key for key, page in pages.items() if page.cursor])
        counts, free_bytes = {}, PIPELINE_BYTES - sum(page.size_bytes for page in pages.values())
        for key, page in pages.items():
            if not page.cursor or sizes.get(key, 0) > PAGE_BYTES:
                continue
            count = PAGE_ELEMENTS if key in sizes else page.next_count
            if free_bytes > 0 and count >= 2 * page.count:
                counts[key] = count
                free_bytes -= sizes.get(key, page.size_bytes * count // page.count)
    return pages


def all_pages(connection: Connection, type_: int, key: bytes, page: ElementPage) -> Iterator[ElementPage]:
    """Yield `page`, and then read and yield the remaining pages of its collection."""
    yield page
    while page.cursor:
        reply = connection.call(*_command(type_, key, page.cursor, page.next_count))
        page = _page(type_, reply, page.cursor, page.next_count)
        yield page


def stream_id(text: bytes) -> int:
    """Convert a stream id such as `17-0` to one integer."""
    ms, sequence = text.split(b"-")
    return int(ms) << SEQUENCE_BITS | int(sequence)


def _reported_sizes(connection: Connection, keys: list[bytes]) -> dict[bytes, int]:
    """The bytes that each key takes on the source. The result is empty if the source refuses `MEMORY USAGE`."""
    sizes = connection.exchange([(b"MEMORY", b"USAGE", key) for key in keys])
    return {key: size for key, size in zip(keys, sizes, strict=True) if isinstance(size, int)}


def _command(type_: int, key: bytes, cursor: int, count: int) -> Command:
    if type_ == LIST:
        return b"LRANGE", key, b"%d" % cursor, b"%d" % (cursor + count - 1)
    if type_ == STREAM:
        return b"XRANGE", key, id_text(id_field(cursor)), b"+", b"COUNT", b"%d" % count
    return _SCANS[type_], key, b"%d" % cursor, b"COUNT", b"%d" % count


def _page(type_: int, reply: Any, cursor: int, count: int) -> ElementPage:
    elements, words, cursor = _decode(type_, reply, cursor, count) if reply else ({}, [], 0)
    lengths = list(map(len, words))
    return ElementPage(count, elements, cursor, sum(lengths) + _WORD_BYTES * len(words), max(lengths, default=0))


def _decode(type_: int, reply: Any, cursor: int, count: int) -> tuple[Changes, list[bytes], int]:
    """The elements of a page, all strings of its reply, and the next cursor, which is 0 at the end."""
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
