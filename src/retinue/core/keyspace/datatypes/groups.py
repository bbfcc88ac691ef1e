"""Consumer groups. A group is a part of its stream's value, so each change here is a change of the stream's patch."""

from collections.abc import Iterator
from itertools import starmap
from typing import Any, cast

from retinue.core.keyspace.datatypes.datatype import Budget
from retinue.core.keyspace.datatypes.streams import NO_ID, Stream
from retinue.core.keyspace.stream_layout import (
    CONSUMERS,
    CURSORS,
    MAX_ID,
    OWNED,
    PENDING,
    UNKNOWN,
    Consumer,
    Cursor,
    PendingEntry,
    decode_part,
    end_of,
    id_field,
    prefix_of,
)


def _ranks_under(stream: Stream, prefix: bytes) -> range:
    return stream.ranks_of_fields(prefix, end_of(prefix))


def _parts_at(stream: Stream, ranks: range) -> Iterator[Any]:
    """The cursors, consumers or pending entries with these ranks. They are copied now, and decoded lazily."""
    return starmap(decode_part, stream.encoded_at(ranks))


def count_groups(stream: Stream) -> int:
    """The number of a stream's groups."""
    return len(_ranks_under(stream, CURSORS))


def groups_of(stream: Stream) -> list[Group]:
    """All groups of a stream, by name."""
    return [Group(stream, cursor.group) for cursor in _parts_at(stream, _ranks_under(stream, CURSORS))]


class Group:
    """A consumer group of a stream, identified by its name.

    The object can be made for a group that does not exist. Check `exists` first, or create the group with `put`.
    """

    __slots__ = ("name", "stream")

    def __init__(self, stream: Stream, name: bytes) -> None:
        self.stream, self.name = stream, name

    def _part(self, field: bytes) -> Cursor | Consumer | PendingEntry | None:
        value = self.stream.get(field)
        return None if value is None else decode_part(field, value)

    def put(self, part: Cursor | Consumer) -> None:
        """Add or replace the cursor or a consumer."""
        self.stream.update(part.fields())

    # --- the cursor ---

    @property
    def exists(self) -> bool:
        """Whether the stream has this group."""
        return self.stream.get(CURSORS + self.name) is not None

    @property
    def cursor(self) -> Cursor:
        """The group's cursor: how far it has read the stream."""
        return cast(Cursor, self._part(CURSORS + self.name))

    def unread(self) -> range:
        """The ranks of the entries after the cursor."""
        return self.stream.ranks_of_ids(int.from_bytes(self.cursor.last_delivered_id) + 1)

    def advance(self, ids: list[bytes]) -> None:
        """Move the cursor over the first unread entries, which have these ids."""
        _, last_id, entries_read = self.cursor
        count = _Count(self.stream)
        for id_ in ids:
            is_exact = entries_read != UNKNOWN and last_id >= count.first_id and not count.has_gaps_from(last_id)
            last_id, entries_read = id_, entries_read + 1 if is_exact else count.up_to(id_)
        self.put(Cursor(self.name, last_id, entries_read))

    def destroy(self, budget: Budget) -> None:
        """Remove the group with its consumers and pending entries."""
        spans = [_ranks_under(self.stream, prefix_of(kind, self.name)) for kind in (CONSUMERS, PENDING, OWNED)]
        self.stream.remove_ranks(spans, budget)
        self.stream.put(CURSORS + self.name, None)

    # --- consumers ---

    def consumer(self, name: bytes) -> Consumer | None:
        """The consumer with this name."""
        return cast("Consumer | None", self._part(prefix_of(CONSUMERS, self.name) + name))

    def consumer_ranks(self) -> range:
        """The ranks of all consumers."""
        return _ranks_under(self.stream, prefix_of(CONSUMERS, self.name))

    def consumers(self) -> Iterator[Consumer]:
        """All consumers, by name."""
        return _parts_at(self.stream, self.consumer_ranks())

    def add_consumer(self, name: bytes, now_ms: int) -> bool:
        """Create a consumer, and return whether it is new."""
        if is_new := self.consumer(name) is None:
            self.put(Consumer(self.name, name, now_ms, UNKNOWN))
        return is_new

    def remove_consumer(self, name: bytes, budget: Budget) -> int:
        """Remove a consumer with its pending entries, and return their number."""
        ranks = self.pending_ranks(consumer=name)
        budget.expect(2 * len(ranks))
        for pending in self.pending_at(ranks):
            self.stream.update(dict.fromkeys(pending.fields()))
        self.stream.put(prefix_of(CONSUMERS, self.name) + name, None)
        return len(ranks)

    # --- pending entries ---

    def pending(self, id_: bytes) -> PendingEntry | None:
        """The pending entry with this id."""
        return cast("PendingEntry | None", self._part(prefix_of(PENDING, self.name) + id_))

    def pending_ranks(self, first: int = 0, last: int = MAX_ID, *, consumer: bytes | None = None) -> range:
        """The ranks of the pending entries with ids from `first` to `last`, of all consumers or of one."""
        if first > last:
            return range(0)
        prefix = prefix_of(PENDING, self.name) if consumer is None else prefix_of(OWNED, self.name, consumer)
        return self.stream.ranks_of_fields(prefix + id_field(first), prefix + id_field(last) + b"\0")

    def pending_at(self, ranks: range) -> Iterator[PendingEntry]:
        """The pending entries with these ranks."""
        return _parts_at(self.stream, ranks)

    def pending_counts(self) -> dict[bytes, int]:
        """How many pending entries each consumer has, if it has any.

        This takes a few searches for each such consumer.
        """
        counts, ranks = {}, _ranks_under(self.stream, prefix_of(OWNED, self.name))
        while ranks:
            consumer = next(self.pending_at(ranks[:1])).consumer
            counts[consumer] = len(self.pending_ranks(consumer=consumer))
            ranks = ranks[counts[consumer] :]
        return counts

    def deliver(self, pending: PendingEntry) -> None:
        """Make an entry pending for a consumer, and take it from any other."""
        if (before := self.pending(pending.id)) is not None and before.consumer != pending.consumer:
            self.stream.update(dict.fromkeys(before.fields()))
        self.stream.update(pending.fields())

    def acknowledge(self, id_: bytes) -> bool:
        """End the pending state of an entry, and return whether it was pending."""
        if (pending := self.pending(id_)) is not None:
            self.stream.update(dict.fromkeys(pending.fields()))
        return pending is not None


class _Count:
    """Derives a group's `entries-read` from the counters of a stream that has entries, by Valkey's rules."""

    def __init__(self, stream: Stream) -> None:
        self.head, self.first_id, self._length = stream.head, stream.first_id, stream.length

    def has_gaps_from(self, id_: bytes) -> bool:
        """Whether `XDEL` may have removed an entry from this id on."""
        max_deleted_id = self.head.max_deleted_id
        return max_deleted_id > NO_ID and max_deleted_id >= id_

    def up_to(self, id_: bytes) -> int:
        """How many entries were ever added up to this id; `UNKNOWN` if the counters cannot tell."""
        last_id, max_deleted_id, added = self.head
        if not added:
            return 0
        if NO_ID < id_ < max_deleted_id:
            return UNKNOWN
        if id_ == last_id:
            return added
        if max_deleted_id < self.first_id and id_ <= self.first_id:
            return added - self._length + (id_ == self.first_id)
        return UNKNOWN
