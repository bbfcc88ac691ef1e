"""The changes of a stream as commands for a Redis or Valkey replica.

No command makes an entry pending that is not in the stream. So entries are added first, then the groups are changed,
and entries are removed last. A *placeholder* stands in for an entry that is gone before the replica has had it.
"""

import heapq
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import itemgetter

from retinue.core.keyspace.collection import Changes
from retinue.core.keyspace.stream_copy import StreamCopy
from retinue.core.keyspace.stream_layout import (
    CONSUMERS,
    CURSORS,
    LAST_ID,
    MAX_ID,
    OWNED,
    PENDING,
    Cursor,
    Head,
    PendingEntry,
    decode_part,
    decode_words,
    id_field,
    id_text,
    is_group_field,
    prefix_of,
    split_field,
)

Words = tuple[bytes, ...]
"""The words of one command."""

_Fields = Iterable[tuple[bytes, bytes | None]]
"""Fields of a stream in their order, each with its new value, or `None` if it is removed."""

_PLACEHOLDER = b"x", b"y"
_NO_HEAD = Head(id_field(0))


class ReplicaStream:
    """The state of one stream on a PSYNC replica, as far as the commands that are sent to the replica depend on it.

    If `head`, the stream's last id and counters, is `None`, the replica does not have the key.
    """

    __slots__ = ("_groups", "_head", "_key")

    def __init__(self, key: bytes, head: Head | None = None, groups: Iterable[bytes] = ()) -> None:
        self._key, self._head, self._groups = key, head, set(groups)

    def create(self, stream: StreamCopy) -> Iterator[Words]:
        """The commands that make a whole stream."""
        groups = [stream.under(prefix_of(PENDING, each.group)) for each in stream.parts_at(stream.under(CURSORS))]
        pending = [((each.id, None) for each in stream.parts_at(ranks)) for ranks in groups]
        merged: _Fields = heapq.merge(stream.at(stream.entries), *pending, key=itemgetter(0))
        entries = (next(same) for _, same in groupby(merged, itemgetter(0)))
        return self._change(stream.head, entries, stream.at(stream.parts))

    def patch(self, changes: Changes) -> Iterator[Words]:
        """The commands for a patch."""
        before = self._head or _NO_HEAD
        head = Head.decode(changes.pop(LAST_ID)) if LAST_ID in changes else before
        parts = sorted([item for item in changes.items() if is_group_field(item[0]) and item[0] < OWNED])
        pending = [split_field(field)[2] for field, value in parts if value and field.startswith(PENDING)]
        entries = dict.fromkeys([id_ for id_ in pending if id_ > before.last_id])
        entries |= {id_: words for id_, words in changes.items() if not is_group_field(id_)}
        return self._change(head, sorted(entries.items()), parts)

    def _change(self, head: Head, entries: _Fields, parts: _Fields) -> Iterator[Words]:
        key, is_new, before = self._key, self._head is None, self._head or _NO_HEAD
        self._head = head
        removed: list[bytes] = []
        trimmed, has_kept, last_id = None, False, before.last_id
        for id_, words in entries:
            if id_ > before.last_id:
                last_id = id_
                yield b"XADD", key, id_text(id_), *(decode_words(words) if words else _PLACEHOLDER)
            if words:
                has_kept = True
            elif not has_kept and (is_new or (before.has_counters and id_ > head.max_deleted_id)):
                trimmed = id_  # XDEL would raise the highest deleted id, which nothing sets back to 0-0.
            else:
                removed.append(id_text(id_))
        if is_new and not (has_kept or trimmed):  # This is how Redis itself writes an empty stream.
            yield b"XADD", key, b"MAXLEN", b"0", b"0-1", *_PLACEHOLDER
        yield from self._change_groups(parts)
        if trimmed:
            yield _trim(key, int.from_bytes(trimmed))
        if removed:
            yield b"XDEL", key, *removed
        # Without counters, the head is what the last XADD has made it.
        if (is_new or head != before) and (head != Head(last_id) or head == _NO_HEAD):
            counters = b"ENTRIESADDED", _count(head.entries_added), b"MAXDELETEDID", id_text(head.max_deleted_id)
            yield b"XSETID", key, id_text(head.last_id), *(counters if head.has_counters else ())

    def _change_groups(self, parts: _Fields) -> Iterator[Words]:
        key, groups = self._key, self._groups
        for field, value in parts:
            kind, group, rest = split_field(field)
            part = decode_part(field, value) if value else None
            if isinstance(part, Cursor):
                position = id_text(part.last_delivered_id), b"ENTRIESREAD", _count(part.entries_read)
                yield b"XGROUP", b"SETID" if group in groups else b"CREATE", key, group, *position
                groups.add(group)
            elif group not in groups:
                continue
            elif kind == CURSORS:
                groups.remove(group)
                yield b"XGROUP", b"DESTROY", key, group
            elif kind == CONSUMERS:
                yield b"XGROUP", b"CREATECONSUMER" if part else b"DELCONSUMER", key, group, rest
            elif isinstance(part, PendingEntry):
                state = b"TIME", b"%d" % part.delivered_ms, b"RETRYCOUNT", _count(part.deliveries)
                yield b"XCLAIM", key, group, part.consumer, b"0", id_text(rest), *state, b"FORCE", b"JUSTID"
            else:
                yield b"XACK", key, group, id_text(rest)


def _trim(key: bytes, last: int) -> Words:
    """The command that removes the entries up to this id."""
    return (b"XTRIM", key, b"MINID", id_text(id_field(last + 1))) if last < MAX_ID else (b"XTRIM", key, b"MAXLEN", b"0")


def _count(number: int) -> bytes:
    """Encode a count as an argument, capped at the highest number that a command takes."""
    return b"%d" % min(number, (1 << 63) - 1)
