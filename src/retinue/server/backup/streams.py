"""A stream in a backup. Its elements are its entries, and then its *parts*: groups, consumers and pending entries.

The index of pending entries by consumer is left out, and is rebuilt when they are read.
Counts are text, because they may be too large for the numbers of other tools.
"""

from typing import Annotated, Any

import msgspec

from retinue.core.keyspace.collection import Changes
from retinue.core.keyspace.stream_layout import (
    CONSUMERS,
    CURSORS,
    LAST_ID,
    MAX_DELIVERIES,
    UNKNOWN,
    Consumer,
    Cursor,
    Head,
    PendingEntry,
    decode_part,
    decode_words,
    encode_words,
    id_field,
    id_text,
    is_group_field,
    prefix_of,
)
from retinue.server.backup.words import Word, raw_of, word_of

_MAX_COUNT = MAX_DELIVERIES
"""The highest value that a stream command accepts for a counter."""

_Time = Annotated[int, msgspec.Meta(ge=UNKNOWN, le=(1 << 63) - 1)]


class _Group(msgspec.Struct, tag="group", gc=False):
    group: Word
    last_delivered_id: str
    entries_read: str


class _Consumer(msgspec.Struct, tag="consumer", gc=False):
    group: Word
    consumer: Word
    seen_ms: _Time
    active_ms: _Time


class _Pending(msgspec.Struct, tag="pending", gc=False):
    group: Word
    id: str
    consumer: Word
    delivered_ms: _Time
    deliveries: str


_ELEMENTS = list[tuple[str, list[Word]] | _Group | _Consumer | _Pending]


def encode_head(head: Head) -> dict[str, Any]:
    """Encode a stream's last id and counters as the JSON fields that each of its records repeats."""
    counters = {"max_deleted_id": _text(head.max_deleted_id), "entries_added": str(head.entries_added)}
    return {"last_id": _text(head.last_id)} | (counters if head.has_counters else {})


def decode_head(last_id: str, max_deleted_id: str, entries_added: str) -> Head:
    """Decode a stream's head from the fields of a record, where an absent field is "". Raises `ValueError`."""
    if not (max_deleted_id or entries_added):
        return Head(_id("last_id", last_id))
    return Head(_id("last_id", last_id), _id("max_deleted_id", max_deleted_id), _count("entries_added", entries_added))


def encode_element(field: bytes, value: bytes) -> object:
    """Encode one stored field of a stream as a JSON element: an entry, a group, a consumer or a pending entry."""
    if not is_group_field(field):
        return _text(field), [word_of(word) for word in decode_words(value)]
    part = decode_part(field, value)
    group = word_of(part.group)
    if isinstance(part, Cursor):
        return _Group(group, _text(part.last_delivered_id), str(part.entries_read))
    if isinstance(part, Consumer):
        return _Consumer(group, word_of(part.name), part.seen_ms, part.active_ms)
    return _Pending(group, _text(part.id), word_of(part.consumer), part.delivered_ms, str(part.deliveries))


def decode_elements(head: Head, elements: list[Any], known: set[bytes]) -> Changes:
    """Decode the elements of a stream's record into stored fields and values. Raises `ValueError` and `MsgspecError`.

    `known` has a field for each group, consumer and pending entry of the earlier records. This record's are added.
    """
    changes = {LAST_ID: head.encode()}
    for element in msgspec.convert(elements, _ELEMENTS):
        if isinstance(element, tuple):
            id_, words = element
            if not (words and len(words) % 2 == 0 and id_field(0) < (field := _id("an entry", id_)) <= head.last_id):
                raise ValueError(f"entry {id_} needs fields with values, and an id from 0-1 to last_id")
            if field in changes:
                raise ValueError(f"entry {id_} is there twice")
            changes[field] = encode_words([raw_of(word) for word in words])
        else:
            changes |= _part_fields(head, element, known)
    return changes


def with_valid_counters(head: Head, changes: Changes) -> Changes:
    """Check a whole stream against its head, and cap its groups' counters. Raises `ValueError` on a contradiction.

    The cap is the highest value that a command accepts, which reads can have exceeded. A restore does not use this
    function, because a backup must hold any state, such as that of an import or of an earlier salvage.
    """
    parts = [decode_part(field, value) for field, value in changes.items() if is_group_field(field)]
    length = len(changes) - len(parts) - 1
    if head.has_counters and not length <= head.entries_added <= _MAX_COUNT:
        raise ValueError(f"entries_added must be from {length}, the number of entries, to 2^63 - 1")
    if head.max_deleted_id > head.last_id:
        raise ValueError("max_deleted_id must not be above last_id")
    if any(isinstance(part, PendingEntry) and part.id > head.last_id for part in parts):
        raise ValueError("the id of a pending entry must not be above last_id")
    capped: Changes = {}
    for part in parts:
        if isinstance(part, Cursor) and part.entries_read > _MAX_COUNT:
            capped |= part._replace(entries_read=_MAX_COUNT).fields()
        elif isinstance(part, PendingEntry) and part.deliveries > _MAX_COUNT:
            capped |= part._replace(deliveries=_MAX_COUNT).fields()
    return changes | capped


def _part_fields(head: Head, element: _Group | _Consumer | _Pending, known: set[bytes]) -> Changes:
    group, name = raw_of(element.group), f"group {element.group!r}"
    part: Cursor | Consumer | PendingEntry
    if isinstance(element, _Group):
        entries_read = _count("entries_read", element.entries_read, UNKNOWN)
        part = Cursor(group, _id("last_delivered_id", element.last_delivered_id), entries_read)
        is_valid, needs = head.has_counters, "max_deleted_id and entries_added in its record"
    elif isinstance(element, _Consumer):
        name = f"consumer {element.consumer!r} of {name}"
        part = Consumer(group, raw_of(element.consumer), element.seen_ms, element.active_ms)
        is_valid, needs = CURSORS + group in known, "its group before it"
    else:
        name = f"pending entry {element.id} of {name}"
        owner, deliveries = raw_of(element.consumer), _count("deliveries", element.deliveries)
        part = PendingEntry(group, _id("a pending entry", element.id), owner, element.delivered_ms, deliveries)
        is_valid = prefix_of(CONSUMERS, group) + owner in known and part.id > id_field(0)
        needs = "an id from 0-1 on, and its group and its consumer before it"
    if not is_valid:
        raise ValueError(f"{name} needs {needs}")
    fields = part.fields()
    if (field := min(fields)) in known:
        raise ValueError(f"{name} is there twice")
    known.add(field)
    return fields


def _text(id_: bytes) -> str:
    return id_text(id_).decode()


def _id(name: str, text: str) -> bytes:
    try:
        ms, sequence = text.split("-")
        return int(ms).to_bytes(8) + int(sequence).to_bytes(8)
    except ValueError, OverflowError:
        raise ValueError(f"{name} needs an id such as '17-0', not {text!r}") from None


def _count(name: str, text: str, least: int = 0) -> int:
    if not (text.removeprefix("-").isdecimal() and least <= int(text) < 1 << 64):
        raise ValueError(f"{name} needs a count from {least} to 2^64 - 1, not {text!r}")
    return int(text)
