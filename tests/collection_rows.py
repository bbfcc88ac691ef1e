"""Rows of collections, built without a node."""

from retinue.core.entries import CollectionRow, Row, patched_row
from retinue.core.keyspace.collection import STREAM, Changes, encode_patch
from retinue.core.keyspace.stream_layout import LAST_ID, encode_words


def patch_row(type_: int, changes: Changes, version: int = 1, expires_ms: int = 0, *, is_fresh: bool = False) -> Row:
    return Row(version, 0, encode_patch((is_fresh, changes)), type_, expires_ms)


def collection_row(type_: int, elements: Changes, version: int = 1, expires_ms: int = 0) -> CollectionRow:
    return patched_row(None, patch_row(type_, elements, version, expires_ms))


def id_of(ms: int, sequence: int) -> bytes:
    return ms.to_bytes(8) + sequence.to_bytes(8)


def stream_row(entries: dict[tuple[int, int], list[bytes]], last: tuple[int, int], version: int = 1) -> CollectionRow:
    elements = {id_of(*id_): encode_words(words) for id_, words in entries.items()}
    return collection_row(STREAM, {LAST_ID: id_of(*last)} | elements, version)
