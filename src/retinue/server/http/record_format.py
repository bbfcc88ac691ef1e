"""Records: a key with its value, type and expiry as one JSON object, which is a line of `retinue export`.

`retinue load` checks a file with this module before it sends anything, so the module must not import the server. Class
names and docstrings are published in `/openapi.json`.
"""

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta, Struct

from retinue.core.entries import CollectionRow, Row, Timestamp
from retinue.core.keyspace.collection import (
    COLLECTION_NAMES,
    HASH,
    LIST,
    SET,
    STREAM,
    ZSET,
    Changes,
    encode_patch,
    own_bytes_of,
)
from retinue.core.keyspace.stream_copy import StreamCopy
from retinue.core.keyspace.stream_layout import decode_words, is_group_field
from retinue.errors import InvalidValue, TooLarge
from retinue.plumbing.settings import MIB
from retinue.server.backup import streams
from retinue.server.backup.chunks import decode_chunk
from retinue.server.backup.words import Word
from retinue.server.http.collections import count_of, elements_of, type_of
from retinue.server.http.schemas import Count, Key, Ttl, Type, reason_of
from retinue.server.http.values import (
    ENVELOPE_BYTES,
    ESCAPE_FACTOR,
    checked_key,
    json_from_stored,
    stored_from_json,
    value_too_large,
    without_fraction,
)

ELEMENT_LIMIT = 50_000
"""The most elements in all records of one request. A node converts them at once, while other requests wait."""

COLLECTION_BYTES = 4 * MIB
"""The largest total length of the fields and values in the collection of one record."""

TOO_LARGE = f"has more than {ELEMENT_LIMIT:,} elements or {COLLECTION_BYTES // MIB} MiB"

_FRAME_BYTES = 32
"""The most bytes that JSON adds to an element: quotes, brackets, a score, or the word base64."""

_EARLIEST_MS = 10**11
"""The earliest valid `expires_ms`, a day in 1973. A smaller number is meant as a duration, or is in seconds."""

_TYPES = {name: type_ for type_, name in COLLECTION_NAMES.items()}

_FORMS = {
    HASH: 'an object of strings, such as {"count": "1"}',
    SET: 'an array of strings, such as ["a", "1"]',
    ZSET: 'pairs of a string and a score, such as [["a", 1.5]]',
    LIST: 'an array of strings, such as ["a", "1"]',
    STREAM: "`retinue export` prints them",
}

_OfStream = Annotated[str, Meta(description="Only for a stream, as in a backup.")]
_Ignored = Annotated[Count, Meta(description="A load ignores it, so that it takes the items of `GET /kv`.")]


class Record(Struct, forbid_unknown_fields=True, omit_defaults=True, gc=False):
    """A key with its value. A load takes either `expires_ms` or `ttl`."""

    key: Key
    value: Any
    encoding: Literal["base64"] | None = None
    type: Type | None = None
    expires_ms: Annotated[Timestamp, Meta(description="When it expires, in milliseconds since 1970.")] | None = None
    ttl: Ttl | None = None
    last_id: _OfStream = ""
    max_deleted_id: _OfStream = ""
    entries_added: _OfStream = ""
    version: _Ignored | None = None


def record_limit_bytes(value_limit_bytes: int) -> int:
    """The length of the longest record as JSON."""
    return ESCAPE_FACTOR * max(value_limit_bytes, COLLECTION_BYTES) + ELEMENT_LIMIT * _FRAME_BYTES + ENVELOPE_BYTES


def is_too_large(row: Row) -> bool:
    """Whether a row has a collection that is certain to fit into no record."""
    return isinstance(row, CollectionRow) and (
        count_of(row) > ELEMENT_LIMIT or row.collection.own_bytes > COLLECTION_BYTES
    )


def record_of(key: str, row: Row) -> Record | None:
    """The record of a row, or `None` for a collection that is too large."""
    expires_ms = row.expires_ms or None
    if not isinstance(row, CollectionRow):
        value, encoding = json_from_stored(row.value, row.encoding)
        return Record(key, value, encoding or None, expires_ms=expires_ms)
    if is_too_large(row):
        return None
    if row.encoding != STREAM:
        return Record(key, elements_of(row), type=type_of(row), expires_ms=expires_ms)
    stream = StreamCopy(row.collection)
    elements = [streams.encode_element(*each) for each in stream.at(range(stream.entries.start, stream.parts.stop))]
    record = Record(key, elements, type="stream", expires_ms=expires_ms, **streams.encode_head(stream.head))
    return record if element_count(record) <= ELEMENT_LIMIT else None


def element_count(record: Record) -> int:
    """Count the elements of a record's collection, valid or not. In a stream, each field of each entry counts."""
    elements = record.value
    if record.type is None or not isinstance(elements, list | dict):
        return 0
    if record.type != "stream" or len(elements) > ELEMENT_LIMIT:
        return len(elements)
    return sum(map(_field_count, elements))


def _field_count(element: object) -> int:
    match element:
        case [_, list(words)]:
            return max(len(words) // 2, 1)
    return 1


def checked_record(document: object) -> Record:
    """Validate the fields of a parsed record, and the number of its elements. Raises `BadRequest`."""
    if not isinstance(document, dict):
        raise InvalidValue('A record must be a JSON object, such as {"key": "color", "value": "blue"}.')
    if document.get("value_omitted"):
        raise InvalidValue("This item of a listing lacks the elements of its collection: use `retinue export`.")
    without_fraction(document, "expires_ms", "version")
    try:
        record = msgspec.convert(document, Record)
    except (msgspec.ValidationError, UnicodeEncodeError) as error:
        raise InvalidValue(
            f"Invalid record ({reason_of(error)}): give key and value, and if needed encoding, type, and either ttl in "
            "seconds or expires_ms."
        ) from None
    checked_key(record.key)
    if record.expires_ms is not None and record.ttl is not None:
        raise InvalidValue("A record cannot have both ttl and expires_ms: omit one of them.")
    if record.expires_ms is not None and record.expires_ms < _EARLIEST_MS:
        raise InvalidValue(
            f"expires_ms is {record.expires_ms}, which is decades ago: give milliseconds since 1970, or a duration in "
            "seconds as ttl."
        )
    if record.type != "stream" and (record.last_id or record.max_deleted_id or record.entries_added):
        raise InvalidValue("Only a stream has last_id, max_deleted_id and entries_added: omit them.")
    if element_count(record) > ELEMENT_LIMIT:
        raise _too_large(record)
    return record


def _too_large(record: Record) -> TooLarge:
    return TooLarge(f"This {record.type} {TOO_LARGE}: write it in parts with Redis commands.")


def stored_value(record: Record, value_limit_bytes: int) -> tuple[bytes, int]:
    """The stored form of a checked record's value, and its encoding; of a collection, a fresh patch and its type.

    Raises `InvalidValue` and `TooLarge`.
    """
    if record.type is None:
        value, encoding = stored_from_json(record.value, record.encoding)
        if len(value) > value_limit_bytes:
            raise value_too_large(value_limit_bytes)
        return value, encoding
    type_ = _TYPES[record.type]
    try:
        changes = _changes(type_, record)
    except (ValueError, msgspec.ValidationError) as error:
        reason = reason_of(error).replace("at `$", "at `$.value")
        raise InvalidValue(f"Invalid {record.type} ({reason}): give its elements as {_FORMS[type_]}.") from None
    if own_bytes_of(type_, changes) > COLLECTION_BYTES:
        raise _too_large(record)
    if _longest_word_bytes(type_, changes) > value_limit_bytes:
        raise value_too_large(value_limit_bytes)
    return encode_patch((True, changes)), type_


def _changes(type_: int, record: Record) -> Changes:
    """The fields and values of a collection. Raises `ValueError` and `msgspec.ValidationError`."""
    elements = record.value
    if record.encoding is not None:
        raise ValueError("it cannot have an encoding")
    if type_ == STREAM:
        head = streams.decode_head(record.last_id, record.max_deleted_id, record.entries_added)
        return streams.with_valid_counters(head, streams.decode_elements(head, elements, set()))
    if type_ == HASH and isinstance(elements, dict):
        msgspec.convert(elements, dict[str, Word])  # An error among the pairs would have a path that the record lacks.
        elements = list(elements.items())
    if type_ == ZSET:
        elements = [(member, str(score)) for member, score in msgspec.convert(elements, list[tuple[Any, float | str]])]
    if not (changes := decode_chunk(type_, elements, 0)):
        raise ValueError("it has no elements")
    return changes


def _longest_word_bytes(type_: int, changes: Changes) -> int:
    """The length of the longest string among the elements, which `value_limit_bytes` bounds."""
    if type_ == STREAM:
        entries = [value for field, value in changes.items() if field and not is_group_field(field)]
        words = [word for entry in entries for word in decode_words(entry)]
    else:
        words = [word for element in changes.items() for word in element if isinstance(word, bytes)]
    return max(map(len, words), default=0)
