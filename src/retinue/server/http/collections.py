"""Collections as JSON: the elements for a read, and a digest for a dump.

| type | `value` |
|---|---|
| hash | an object; pairs of field and value if a field is not UTF-8 |
| set, list | an array, a set's in the order of bytes |
| zset | pairs of member and score, in order; an infinite score is `"inf"` or `"-inf"` |
| stream | pairs of id and words, in order, without the consumer groups |

A string that is not UTF-8 is `{"base64": ...}`.
"""

import base64
import math
from collections.abc import Generator
from typing import Any, cast

import msgspec

from retinue.core.entries import CollectionRow, Row
from retinue.core.keyspace.collection import HASH, LIST, SET, STREAM, TYPE_NAMES, ZSET, own_bytes_of
from retinue.core.keyspace.datatypes import Hash, Set, SortedSet, Stream
from retinue.core.keyspace.stream_copy import StreamCopy
from retinue.core.keyspace.stream_layout import decode_words, id_text
from retinue.errors import CollectionTooLarge, WrongType
from retinue.server.http.schemas import CollectionType

TYPE_HEADER = "retinue-type"

READ_LIMIT_ELEMENTS = 5000
"""The most elements that one read returns. In a stream, each field of each entry counts as one."""

READ_LIMIT_BYTES = 2 << 20

_READ_COMMANDS = {HASH: "HSCAN or HGET", SET: "SSCAN", ZSET: "ZRANGE or ZSCAN", LIST: "LRANGE", STREAM: "XRANGE"}


def type_of(row: Row) -> CollectionType:
    """The type of a collection or a patch, as Redis's `TYPE` names it."""
    return cast("CollectionType", TYPE_NAMES[row.encoding])


def count_of(row: CollectionRow) -> int:
    """The number of elements; of a stream, the number of entries."""
    return Stream(row.collection).length if row.encoding == STREAM else row.collection.count


def no_bytes(key: str, row: Row) -> WrongType:
    """The error for a request for the raw bytes of a collection."""
    return WrongType(
        f"Key {key!r} is a {type_of(row)}, which has no raw bytes: read it as JSON, or with "
        f"{_READ_COMMANDS[row.encoding]} over the Redis protocol.",
        key=key,
    )


def json_from_collection(key: str, row: CollectionRow) -> object:
    """The elements of a collection as a JSON value. Raises `CollectionTooLarge`."""
    collection, type_ = row.collection, row.encoding
    if count_of(row) > READ_LIMIT_ELEMENTS or (type_ != STREAM and collection.own_bytes > READ_LIMIT_BYTES):
        raise _too_large(key, row)
    if type_ == STREAM:
        return _stream(key, row)
    return elements_of(row)


def elements_of(row: CollectionRow) -> object:
    """The elements of any collection but a stream as a JSON value, however many they are."""
    collection, type_ = row.collection, row.encoding
    if type_ == LIST:
        return [_string(element) for _, element in collection.elements()]
    if type_ == ZSET:
        order = SortedSet(collection).in_order()
        return [(_string(member), score if math.isfinite(score) else str(score)) for score, member in order]
    if type_ == SET:
        return [_string(member) for member, _ in sorted(Set(collection).items())]
    pairs = [(_string(field), _string(value)) for field, value in sorted(Hash(collection).items())]
    return dict(pairs) if all(isinstance(field, str) for field, _ in pairs) else pairs


def _stream(key: str, row: CollectionRow) -> list[tuple[str, list[Any]]]:
    stream = Stream(row.collection)
    stored = dict(stream.encoded_at(stream.ranks_of_ids(0)))
    if own_bytes_of(STREAM, stored) > READ_LIMIT_BYTES:
        raise _too_large(key, row)
    entries, words_left = [], 2 * READ_LIMIT_ELEMENTS
    for id_, encoded in stored.items():
        words = decode_words(encoded)
        if (words_left := words_left - len(words)) < 0:
            raise _too_large(key, row)
        entries.append((id_text(id_).decode(), [*map(_string, words)]))
    return entries


def _string(raw: bytes) -> str | dict[str, str]:
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(raw).decode()}


def _too_large(key: str, row: CollectionRow) -> CollectionTooLarge:
    return CollectionTooLarge(
        f"Key {key!r} is a {type_of(row)} that is too large for one response ({READ_LIMIT_ELEMENTS:,} elements or "
        f"{READ_LIMIT_BYTES >> 20} MiB): read it in parts with {_READ_COMMANDS[row.encoding]} over the Redis protocol.",
        key=key,
        version=row.version,
    )


def digests(page: list[tuple[str, Row]]) -> Generator[None, None, dict[str, tuple[int, str]]]:
    """A task that returns each collection's count and digest by key, and removes its elements from the page."""
    found = {}
    for index, (key, row) in enumerate(page):
        if isinstance(row, CollectionRow):
            collection = row.collection.detached()
            page[index] = key, msgspec.structs.replace(row, collection=collection.detached(with_elements=False))
            count = len(StreamCopy(collection).entries) if row.encoding == STREAM else collection.count
            found[key] = count, f"{(yield from collection.digest()):x}"
            yield
    return found
