"""Reading the consumer groups of the source's streams.

Workers may go on meanwhile. So the cursors are read first, then the last id, and the pending entries last: an entry
that is delivered in between is then after its cursor, and will be delivered again.

An entry that `XNACK` of Redis 8.8 has *released* is pending without an owner or a delivery time. Here every pending
entry has an owner, so it goes to the group's first consumer. It is idle since 1970, so that any claim gets it.
"""

from collections.abc import Iterator
from typing import Any

from retinue.core.keyspace.collection import Changes
from retinue.core.keyspace.stream_layout import (
    MAX_DELIVERIES,
    UNKNOWN,
    Consumer,
    Cursor,
    Head,
    PendingEntry,
    decode_part,
    id_field,
    id_text,
)
from retinue.plumbing.clock import wall_ms
from retinue.server.backup.importing.connection import Connection
from retinue.server.backup.importing.pages import PAGE_ELEMENTS, stream_id

Info = dict[bytes, Any]
"""A reply of `XINFO`. Redis 6 has no counters in it, and Redis 7.0 no `inactive`."""

RELEASED = b"released"
"""The name of the consumer that an import creates if a group has released entries, but no consumer to own them.

A released entry is one that `XNACK` has left pending without an owner.
"""


def info_of(reply: list[Any]) -> Info:
    """Convert a reply of `XINFO`, in which names and values alternate, to a dictionary."""
    return dict(zip(reply[::2], reply[1::2], strict=True))


def head_of(info: Info) -> Head:
    """The last id and the counters of a stream, from the reply to `XINFO STREAM`."""
    last_id, max_deleted_id = _id(info[b"last-generated-id"]), _id(info.get(b"max-deleted-entry-id", b"0-0"))
    return Head(last_id, max_deleted_id, _unsigned(info.get(b"entries-added") or info[b"length"]))


def group_pages(connection: Connection, key: bytes, group: Info, last_id: bytes) -> Iterator[Changes]:
    """Read a consumer group as stored fields: its cursor, its consumers, and its pending entries up to `last_id`."""
    name, read = group[b"name"], group.get(b"entries-read")
    yield Cursor(name, _id(group[b"last-delivered-id"]), UNKNOWN if read is None else _unsigned(read)).fields()
    consumers: dict[bytes, Consumer] = {}
    released: list[PendingEntry] = []
    for pending in _pending(connection, key, name, last_id) if group[b"pending"] else ():
        if pending.delivered_ms == UNKNOWN:
            released.append(pending)
            continue
        # This stands in for a consumer that is deleted before the consumers are read.
        consumers[pending.consumer] = Consumer(name, pending.consumer, pending.delivered_ms, pending.delivered_ms)
        yield pending.fields()
    for info in map(info_of, connection.call(b"XINFO", b"CONSUMERS", key, name) or ()):
        times = (
            _time_ms(idle_ms) for idle_ms in (info[b"idle"], info[b"inactive" if b"inactive" in info else b"idle"])
        )
        consumers[info[b"name"]] = Consumer(name, info[b"name"], *times)
    if released and not consumers:
        consumers[RELEASED] = Consumer(name, RELEASED, wall_ms(), UNKNOWN)
    yield from (consumer.fields() for consumer in consumers.values())
    owner = min(consumers, default=RELEASED)
    yield from (pending._replace(consumer=owner, delivered_ms=0).fields() for pending in released)


def without_times(field: bytes, value: bytes) -> tuple[object, ...]:
    """A stored cursor, consumer or pending entry without its timestamps, which differ between two passes."""
    part = decode_part(field, value)
    if isinstance(part, PendingEntry):
        return field, part.consumer, part.deliveries
    return (field, value) if isinstance(part, Cursor) else (field,)


def _pending(connection: Connection, key: bytes, group: bytes, last_id: bytes) -> Iterator[PendingEntry]:
    first, last = 0, int.from_bytes(last_id)
    while first <= last:
        bounds = id_text(id_field(first)), id_text(last_id)
        page = connection.call(b"XPENDING", key, group, *bounds, b"%d" % PAGE_ELEMENTS) or []
        yield from [
            PendingEntry(group, _id(id_), name, _time_ms(ms), _deliveries(count)) for id_, name, ms, count in page
        ]
        if len(page) < PAGE_ELEMENTS:
            return
        first = stream_id(page[-1][0]) + 1


def _time_ms(idle_ms: int) -> int:
    """Convert an idle time to a timestamp by this machine's clock, because the source's clock may differ."""
    return UNKNOWN if idle_ms == UNKNOWN else max(wall_ms() - idle_ms, 0)


def _id(text: bytes) -> bytes:
    return id_field(stream_id(text))


def _deliveries(count: int) -> int:
    return min(_unsigned(count), MAX_DELIVERIES)


def _unsigned(count: int) -> int:
    """Convert a count to unsigned: a server reports a count from 2^63 on as a negative number."""
    return count % (1 << 64)
