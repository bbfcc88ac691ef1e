"""Contents: the whole value of one key, a page at a time. The cost of a page is bounded.

Each row of a collection has a *position*: a number that grows in the order of the rows, and depends on the row and not
on its rank. So a page that starts at one position covers the same part of the value on nodes whose values differ.
"""

import struct
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby, islice
from typing import Annotated, Any, NamedTuple

import msgspec
from msgspec import Meta, Struct
from zlib_ng.zlib_ng import crc32

from retinue.core.entries import CollectionRow, Encoding
from retinue.core.keyspace.collection import HASH, LIST, SET, STREAM, ZSET, Collection
from retinue.core.keyspace.containers import ScoredMap, Series
from retinue.core.keyspace.datatypes import Hash, Stream
from retinue.core.keyspace.datatypes.groups import groups_of
from retinue.core.keyspace.stream_layout import decode_words, id_text
from retinue.node.node import Node
from retinue.node.status import previews
from retinue.node.status.previews import Preview, escaped, escaped_key, score_text

PAGE_ROWS = 100
TEXT_BYTES = 16 << 10
"""A page shows about this much of a string, or of the cells of a collection."""

CELL_BYTES = 300
"""A longer cell is cut, and can be read like a string."""

_READ_BYTES = 1 << 20
"""A page ends early once its cells are this large, because each of them is read whole for its checksum."""

_CHECKED_JSON_BYTES = 1 << 20
"""A longer string is shown as plain text, because every page of it would have to parse the whole string."""

_INDEX_BITS = 32
"""How many low bits of a row's position are an index, which numbers the rows that have the same high bits."""

_INDEX_MASK = (1 << _INDEX_BITS) - 1
_MEMBER_BYTES = 32
"""The number of leading bytes of a sorted set's member that are part of its position."""

_SIGN = 1 << 63

_COLUMNS = {
    HASH: ["field", "value"],
    SET: ["member"],
    ZSET: ["member", "score"],
    LIST: ["element"],
    STREAM: ["field", "value"],
}
_GROUP_COLUMNS = ["group", "consumer", "pending", "unread", "last delivered"]

Position = Annotated[str, Meta(pattern=r"^[0-9]{1,120}$", description="A position in a value, as a page gives it.")]


class ValueCell(Struct):
    """The beginning of a field, member or element, with the escapes of a preview."""

    text: str
    size_bytes: int
    checksum: Annotated[int | None, Meta(description="The CRC-32 of the whole if `text` is cut; otherwise null.")]


class ValueRow(Struct):
    """One row of a collection."""

    position: Position
    label: Annotated[str, Meta(description="The index in a list, or the id in a stream; otherwise empty.")]
    cells: list[ValueCell]


class ValuePage(Struct):
    """A page of a value: `text` for a string or a cell, with the escapes of a preview, and `rows` for a collection."""

    key: Annotated[str, Meta(description="The whole key, with the escapes of a preview.")]
    item: Annotated[Preview | None, Meta(description="The newest value on this node; null if it has none.")]
    text: str | None = None
    is_json: Annotated[bool, Meta(description="Whether `text` is a part of a JSON document.")] = False
    size_bytes: Annotated[int, Meta(description="The length of the string or cell that `text` is a part of.")] = 0
    columns: list[str] = []
    rows: list[ValueRow] = []
    next: Annotated[Position | None, Meta(description="The `start` of the next page; null on the last.")] = None
    last: Annotated[Position | None, Meta(description="A `start` near the end, if the value has an order.")] = None


class Part(NamedTuple):
    """Which page of a value to read."""

    start: int = 0
    groups: bool = False
    """Read the consumer groups of a stream instead of its entries."""
    cell: tuple[int, int] | None = None
    """A row's position and a column. If set, this one cell is read instead of a page of rows."""


class _Row(NamedTuple):
    position: int
    label: str
    cells: Sequence[bytes]


async def page(node: Node, db: int, key: str, part: Part) -> ValuePage:
    """A page of the newest value of a key on this node."""
    name, row = await previews.newest(node, db, key)
    if row is None:
        return ValuePage(key, None)
    found = ValuePage(escaped_key(node.names.key_of(name)), previews.preview(node, name, row))
    if not isinstance(row, CollectionRow):
        _add_text(found, row.value, part.start, is_json=row.encoding == Encoding.JSON)
    elif part.cell is not None:
        position, column = part.cell
        first = next(_rows(row, position, groups=part.groups), None)
        if first is not None and first.position == position and column < len(first.cells):
            _add_text(found, first.cells[column], part.start, is_json=False)
    else:
        found.columns = _GROUP_COLUMNS if part.groups else _COLUMNS[row.encoding]
        _add_rows(found, _rows(row, part.start, groups=part.groups))
        if found.next is not None and not part.groups and row.encoding in _RANKINGS:
            found.last = str(_RANKINGS[row.encoding](row.collection).start_of_last_page())
    return found


# --- strings ---


def _add_text(found: ValuePage, value: bytes, start: int, *, is_json: bool) -> None:
    start = _character_at(value, min(start, len(value)))
    stop = _character_at(value, start + TEXT_BYTES)
    found.text, found.size_bytes = escaped(value[start:stop]), len(value)
    found.is_json = is_json or _is_document(value)
    if stop < len(value):
        found.next = str(stop)
        if not found.is_json:  # Indenting a part needs all that precedes it.
            found.last = str(_character_at(value, len(value) - TEXT_BYTES + 3))


def _character_at(value: bytes, offset: int) -> int:
    """Where the character of UTF-8 begins that this byte belongs to, so that a cut splits none."""
    for start in range(offset, max(offset - 4, -1), -1):
        if start >= len(value) or value[start] & 0xC0 != 0x80:
            return start
    return offset


def _is_document(value: bytes) -> bool:
    """Whether a string holds a JSON object or array, as many that Redis clients write do."""
    if len(value) > _CHECKED_JSON_BYTES or not value.startswith((b"{", b"[")):
        return False
    with suppress(ValueError, msgspec.DecodeError, RecursionError):
        msgspec.json.decode(value, type=msgspec.Raw)
        return True
    return False


# --- collections ---


def _add_rows(found: ValuePage, rows: Iterator[_Row]) -> None:
    shown_bytes = read_bytes = 0
    for position, label, cells in rows:
        if len(found.rows) == PAGE_ROWS or shown_bytes >= TEXT_BYTES or read_bytes >= _READ_BYTES:
            found.next = str(position)
            return
        found.rows.append(ValueRow(str(position), label, [*map(_cell, cells)]))
        shown_bytes += sum([min(len(cell), CELL_BYTES) for cell in cells])
        read_bytes += sum(map(len, cells))


def _cell(raw: bytes) -> ValueCell:
    if len(raw) <= CELL_BYTES:
        return ValueCell(escaped(raw), len(raw), None)
    return ValueCell(escaped(raw[: _character_at(raw, CELL_BYTES)]), len(raw), crc32(raw))


def _rows(row: CollectionRow, start: int, *, groups: bool) -> Iterator[_Row]:
    """The rows from a position on. Use them before the collection can change."""
    if groups:
        return _group_rows(Stream(row.collection), start) if row.encoding == STREAM else iter(())
    if row.encoding in (HASH, SET):
        return (each for each in _field_rows(row.collection, start >> _INDEX_BITS) if each.position >= start)
    if row.encoding == STREAM:
        return _entry_rows(row.collection, start)
    return _element_rows(row.collection, start)


def _field_rows(collection: Collection, place: int) -> Iterator[_Row]:
    """The fields of a hash or set in the order of `HSCAN`, which is the only one that it keeps."""
    fields = Hash(collection)
    while True:
        following, items = fields.page(place, PAGE_ROWS, _READ_BYTES)
        placed = sorted((crc32(field), field, value) for field, value in items)
        for shared, together in groupby(placed, key=lambda each: each[0]):
            for index, (_, field, value) in enumerate(together):
                yield _Row(shared << _INDEX_BITS | index, "", (field, value) if collection.type == HASH else (field,))
        if not following:
            return
        place = following


class _Ranking(NamedTuple):
    """The elements of a list, sorted set or stream by rank."""

    collection: Collection
    ranks: range
    order_of: Callable[[Any], int]
    """A function that gives the high bits of an element's position, by which the pages of a value are addressed."""

    def element(self, rank: int) -> tuple[Any, bytes]:
        container = self.collection.open()
        assert isinstance(container, Series | ScoredMap)
        return container.order[rank]

    def order_at(self, rank: int) -> int:
        return self.order_of(self.element(rank))

    def ranks_from(self, order: int) -> range:
        return self.ranks[bisect_left(self.ranks, order, key=self.order_at) :]

    def start_of_last_page(self) -> int:
        is_stream = self.collection.type == STREAM
        rows_each = len(decode_words(self.element(self.ranks[-1])[1])) // 2 if is_stream else 1
        rank = self.ranks[-max(PAGE_ROWS // rows_each, 1) :][0]
        order = self.order_at(rank)
        return order << _INDEX_BITS | rank - self.ranks_from(order)[0]


def _order_of_scored(scored: tuple[float, bytes]) -> int:
    score, member = scored
    bits = int.from_bytes(struct.pack(">d", abs(score)))
    beginning = int.from_bytes(member[:_MEMBER_BYTES].ljust(_MEMBER_BYTES, b"\0"))
    return (_SIGN - bits if score < 0 else _SIGN + bits) << 8 * _MEMBER_BYTES | beginning


_RANKINGS: dict[int, Callable[[Collection], _Ranking]] = {
    LIST: lambda each: _Ranking(each, range(each.count), lambda element: element[0] + _SIGN),
    ZSET: lambda each: _Ranking(each, range(each.count), _order_of_scored),
    STREAM: lambda each: _Ranking(each, Stream(each).ranks_of_ids(0), lambda entry: int.from_bytes(entry[0])),
}


def _element_rows(collection: Collection, start: int) -> Iterator[_Row]:
    """The elements of a list, or the members of a sorted set."""
    ranking, wanted = _RANKINGS[collection.type](collection), start >> _INDEX_BITS
    ranks, after = ranking.ranks_from(wanted), ranking.ranks_from(wanted + 1)
    order, first = wanted, ranks.start
    for rank in ranks[min(start & _INDEX_MASK, len(ranks) - len(after)) :]:
        element = ranking.element(rank)
        if ranking.order_of(element) != order:
            order, first = ranking.order_of(element), rank
        position = order << _INDEX_BITS | rank - first
        if collection.type == LIST:
            yield _Row(position, str(rank), (element[1],))
        else:
            yield _Row(position, "", (element[1], score_text(element[0])))


def _entry_rows(collection: Collection, start: int) -> Iterator[_Row]:
    """The entries of a stream, with a row for each of their fields."""
    ranking = _RANKINGS[STREAM](collection)
    for rank in ranking.ranks_from(start >> _INDEX_BITS):
        id_, encoded = ranking.element(rank)
        words, first = decode_words(encoded), int.from_bytes(id_) << _INDEX_BITS
        for index in range(max(start - first, 0), len(words) // 2):
            yield _Row(first | index, id_text(id_).decode(), words[2 * index : 2 * index + 2])


def _group_rows(stream: Stream, start: int) -> Iterator[_Row]:
    """The rows for the consumer groups of a stream from position `start`: each group, followed by its consumers.

    Unlike the positions of other rows, these are made of ranks: that of the group, and that of the consumer.
    """
    for number, group in enumerate(groups_of(stream)):
        first = number << _INDEX_BITS
        if start <= first:
            counts = b"%d" % len(group.pending_ranks()), b"%d" % len(group.unread())
            yield _Row(first, "", (group.name, b"", *counts, id_text(group.cursor.last_delivered_id)))
        if start <= first | _INDEX_MASK:
            for index, consumer in islice(enumerate(group.consumers(), 1), max(start - first - 1, 0), None):
                pending = b"%d" % len(group.pending_ranks(consumer=consumer.name))
                yield _Row(first | index, "", (group.name, consumer.name, pending, b"", b""))
