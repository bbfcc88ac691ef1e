"""A collection in a backup: successive records, each with a chunk of its elements as readable JSON."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from retinue.core.collection import HASH, LIST, POSITION_GAP, SET, STREAM, ZSET, Changes, Collection, decode_patch
from retinue.core.streams import LAST_ID, decode_words, encode_words, id_text
from retinue.decoding import decodable

CHUNK_BYTES = 128 << 10
"""The memory that the elements of one record take, about."""


class Binary(msgspec.Struct, gc=False):
    """Bytes that are not UTF-8."""

    base64: bytes


_Word = str | Binary

_SCHEMAS: dict[int, Any] = {
    HASH: list[tuple[_Word, _Word]],
    SET: list[_Word],
    ZSET: list[tuple[_Word, str]],
    LIST: list[_Word],
    STREAM: list[tuple[str, list[_Word]]],
}


def _word(raw: bytes) -> _Word:
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return Binary(raw)


def _raw(word: _Word) -> bytes:
    return word.encode() if isinstance(word, str) else word.base64


_ELEMENTS: dict[int, Callable[[Any, Any], object]] = {
    HASH: lambda field, value: (_word(field), _word(value)),
    SET: lambda member, _: _word(member),
    ZSET: lambda member, score: (_word(member), repr(score)),
    LIST: lambda _, value: _word(value),
    STREAM: lambda id_, words: (id_text(id_).decode(), [_word(word) for word in decode_words(words)]),
}


def encode_chunks(collection: Collection) -> Iterator[tuple[list[Any], str]]:
    """The elements for each record, and a stream's last id; for other types that is empty."""
    encode, last_id = _ELEMENTS[collection.type], ""
    for chunk in collection.chunks(CHUNK_BYTES):
        changes: Changes = decode_patch(chunk)[1]
        if collection.type == STREAM and LAST_ID in changes:
            last_id = id_text(changes.pop(LAST_ID)).decode()
        yield [encode(field, value) for field, value in changes.items()], last_id


def decode_chunk(type_: int, elements: list[Any], offset: int, last_id: str) -> Changes:
    """The fields and values of a record that follows `offset` elements. Raises `ValueError` and `MsgspecError`."""
    checked = msgspec.convert(elements, decodable(_SCHEMAS[type_]))
    if type_ == HASH:
        return {_raw(field): _raw(value) for field, value in checked}
    if type_ == SET:
        return dict.fromkeys(map(_raw, checked), b"")
    if type_ == ZSET:
        return {_raw(member): _score(score) for member, score in checked}
    if type_ == LIST:
        return {index * POSITION_GAP: _raw(value) for index, value in enumerate(checked, offset)}
    changes = {LAST_ID: _id(last_id)}
    for id_, words in checked:
        if not (words and len(words) % 2 == 0 and bytes(16) < (field := _id(id_)) <= changes[LAST_ID]):
            raise ValueError(f"entry {id_} needs fields with values, and an id from 0-1 to last_id")
        changes[field] = encode_words([_raw(word) for word in words])
    return changes


def _score(text: str) -> float:
    if math.isnan(score := float(text)):
        raise ValueError("a score is not a number")
    return score


def _id(text: str) -> bytes:
    try:
        ms, sequence = text.split("-")
        return int(ms).to_bytes(8) + int(sequence).to_bytes(8)
    except (ValueError, OverflowError):
        raise ValueError(f"{text!r} is not the id of a stream's entry") from None
