"""A collection in a backup: successive records, each with a chunk of its elements as readable JSON."""

import math
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import msgspec

from retinue.core.keyspace.collection import HASH, LIST, POSITION_GAP, SET, STREAM, ZSET, Changes, pages_of
from retinue.server.backup import streams
from retinue.server.backup.words import Word, raw_of, word_of

CHUNK_BYTES = 128 << 10
"""The approximate limit on the memory that the elements of one record take."""

_SCHEMAS: dict[int, Any] = {
    HASH: list[tuple[Word, Word]],
    SET: list[Word],
    ZSET: list[tuple[Word, str]],
    LIST: list[Word],
}

_ELEMENTS: dict[int, Callable[[Any, Any], object]] = {
    HASH: lambda field, value: (word_of(field), word_of(value)),
    SET: lambda member, _: word_of(member),
    ZSET: lambda member, score: (word_of(member), repr(score)),
    LIST: lambda _, value: word_of(value),
    STREAM: streams.encode_element,
}


def encode_chunks(type_: int, stored: Iterable[tuple[Any, Any]]) -> Iterator[list[Any]]:
    """Split a collection into lists of JSON elements, one list for each record.

    A stream's head counts towards the size of the first record, but is not an element.
    """
    encode = _ELEMENTS[type_]
    for page, _ in pages_of(type_, stored, CHUNK_BYTES):
        yield [encode(field, value) for field, value in page if field or type_ != STREAM]


def decode_chunk(type_: int, elements: list[Any], offset: int) -> Changes:
    """Decode one record of a hash, set, sorted set or list. `offset` is the number of elements in its earlier records.

    Raises `ValueError` and `MsgspecError`.
    """
    checked = msgspec.convert(elements, _SCHEMAS[type_])
    if type_ == HASH:
        return {raw_of(field): raw_of(value) for field, value in checked}
    if type_ == SET:
        return dict.fromkeys(map(raw_of, checked), b"")
    if type_ == ZSET:
        return {raw_of(member): _score(score) for member, score in checked}
    return {index * POSITION_GAP: raw_of(value) for index, value in enumerate(checked, offset)}


def _score(text: str) -> float:
    if math.isnan(score := float(text)):
        raise ValueError("a score is not a number")
    return score
