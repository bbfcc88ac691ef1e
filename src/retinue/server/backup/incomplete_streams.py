"""Repairing a stream that may have lost a patch or a chunk, so that the commands can use it and skip no job."""

import msgspec

from retinue.core.entries import CollectionRow, Row
from retinue.core.keyspace.collection import STREAM, Changes
from retinue.core.keyspace.datatypes import Stream
from retinue.core.keyspace.datatypes.groups import groups_of
from retinue.core.keyspace.stream_layout import (
    CONSUMERS,
    CURSORS,
    LAST_ID,
    OWNED,
    PENDING,
    UNKNOWN,
    Consumer,
    Cursor,
    Head,
    PendingEntry,
    decode_part,
    id_field,
    split_field,
)


def made_consistent(row: Row) -> Row:
    """Repair the head and the groups of the stream in `row`. Any other row, and an intact stream, stay as they are."""
    if not isinstance(row, CollectionRow) or row.encoding != STREAM:
        return row
    stream = Stream(row.collection)
    if stream.get(LAST_ID) is None:
        stream.put(LAST_ID, id_field(0))
    ids = [id_field(stream.newest_id)] if stream.length else []
    if stored := dict(stream.encoded_at(range(1 + stream.length, stream.count))):
        stream.start_counting()
        wanted = _consistent(stored)
        stream.update({field: wanted.get(field) for field in stored | wanted if stored.get(field) != wanted.get(field)})
        ids += [split_field(field)[2] for field in wanted if field.startswith(PENDING)]
    last_id, max_deleted_id, entries_added = stream.head
    head = Head(max([last_id, *ids]), max_deleted_id, max(entries_added, stream.length))
    stream.put(LAST_ID, head.encode() if stream.has_counters else head.last_id)
    return msgspec.structs.replace(row, collection=stream.collection)


def rewound(row: Row) -> tuple[Row, list[Cursor]]:
    """Set each group of a stream back to its start. Returns the row, and the old cursors of the groups that moved.

    A lost patch may have made entries pending that are behind a later cursor, so that no worker would get them.
    """
    if not isinstance(row, CollectionRow) or row.encoding != STREAM:
        return row, []
    stream, moved = Stream(row.collection), []
    for group in groups_of(stream):
        if (cursor := group.cursor).last_delivered_id != id_field(0):
            moved.append(cursor)
            group.put(Cursor(group.name, id_field(0), UNKNOWN))
    return msgspec.structs.replace(row, collection=stream.collection), moved


def _consistent(stored: dict[bytes, bytes]) -> Changes:
    """Complete the ordered fields of a stream's groups with the cursors, consumers and pending entries they imply."""
    parts = {
        kind: [decode_part(field, value) for field, value in stored.items() if field.startswith(kind)]
        for kind in (CURSORS, CONSUMERS, OWNED, PENDING)
    }
    # The index stands in for a pending entry that is lost, and a lost cursor was at least at the last pending entry.
    pending = {(each.group, each.id): each for each in parts[OWNED] + parts[PENDING] if isinstance(each, PendingEntry)}
    implied: list[Cursor | Consumer | PendingEntry] = [
        Cursor(each.group, id_field(0), UNKNOWN) for each in parts[CONSUMERS]
    ]
    for each in sorted(pending.values()):
        consumer = Consumer(each.group, each.consumer, each.delivered_ms, each.delivered_ms)
        implied += Cursor(each.group, each.id, UNKNOWN), consumer, each
    wanted: Changes = {}
    for part in implied + parts[CURSORS] + parts[CONSUMERS]:
        wanted |= part.fields()
    return wanted
