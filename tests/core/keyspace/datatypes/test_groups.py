"""Consumer groups as fields of their stream."""

import random
from collections import Counter

import pytest

from retinue.core.entries import GROUPS_FLAG, Configuration
from retinue.core.keyspace.collection import STREAM, Collection, pages_of
from retinue.core.keyspace.datatypes import Group, Stream
from retinue.core.keyspace.datatypes.groups import count_groups, groups_of
from retinue.core.keyspace.stream_copy import StreamCopy
from retinue.core.keyspace.stream_layout import (
    CURSORS,
    MAX_ID,
    UNKNOWN,
    Consumer,
    Cursor,
    Head,
    PendingEntry,
    id_field,
    idle_ms,
    is_group_field,
)
from tests.core.keyspace.datatypes.test_datatypes import Unlimited

NAMES = b"", b"a", b"a\0", b"ab", b"\xff"
"""Each but the last is a prefix of another."""


def stream_of(ids):
    stream = Stream.fresh()
    stream.start_counting()
    for id_ in ids:
        stream.add(id_, [b"f", b"v"])
    return stream


def group_of(stream, name=b"g", after=0, entries_read=UNKNOWN):
    group = Group(stream, name)
    group.put(Cursor(name, id_field(after), entries_read))
    return group


def change(rng, stream, model):
    """Make the same random change to a stream and to its model: the consumers and the pending entries of each group."""
    name, consumer, id_ = rng.choice(NAMES), rng.choice(NAMES), id_field(rng.choice([1, 2, 3, MAX_ID]))
    group, action = Group(stream, name), rng.random()
    assert group.exists == (name in model)
    if not group.exists:
        group_of(stream, name)
    consumers, pending = model.setdefault(name, (set(), {}))
    if action < 0.6:
        assert group.add_consumer(consumer, 7) == (consumer not in consumers)
        consumers.add(consumer)
        pending[id_] = PendingEntry(name, id_, consumer, rng.randrange(9), rng.randrange(9))
        group.deliver(pending[id_])
    elif action < 0.8:
        assert group.acknowledge(id_) == (pending.pop(id_, None) is not None)
    elif action < 0.95:
        owned = [pending.pop(each.id) for each in [*pending.values()] if each.consumer == consumer]
        assert group.remove_consumer(consumer, Unlimited()) == len(owned)
        consumers.discard(consumer)
    else:
        group.destroy(Unlimited())
        del model[name]


@pytest.mark.parametrize("seed", range(5))
def test_the_groups_of_a_stream_are_independent_of_each_other_and_of_its_entries(seed):
    rng, stream, model = random.Random(seed), stream_of([1, 2, MAX_ID]), {}
    for _ in range(300):
        change(rng, stream, model)
        assert (stream.length, stream.first_id, stream.newest_id) == (3, id_field(1), MAX_ID)
        assert (count_groups(stream), [group.name for group in groups_of(stream)]) == (len(model), sorted(model))
        for group in groups_of(stream):
            consumers, pending = model[group.name]
            assert [*group.consumers()] == [Consumer(group.name, each, 7, UNKNOWN) for each in sorted(consumers)]
            for consumer in None, *NAMES:
                expected = sorted(each for each in pending.values() if consumer in (None, each.consumer))
                assert [*group.pending_at(group.pending_ranks(consumer=consumer))] == expected
            assert group.pending_counts() == Counter(each.consumer for each in pending.values())
            assert not group.pending_ranks(MAX_ID + 1)
    replayed = Collection(STREAM).patched(stream.encode())
    assert [*replayed.elements()] == [*stream.collection.elements()]


def test_a_copy_tells_entries_from_parts_and_stays_as_it_was():
    group = group_of(stream := stream_of([1, MAX_ID]))
    group.add_consumer(b"c", 7)
    group.deliver(pending := PendingEntry(b"g", id_field(1), b"c", 7, 1))
    copy, cursor = StreamCopy(stream.collection.detached()), group.cursor
    group.destroy(Unlimited())
    assert copy.head == Head(id_field(MAX_ID), id_field(0), 2)
    assert [is_group_field(field) for field, _ in copy.at(range(copy.parts.stop))] == [False] * 3 + [True] * 3
    assert [*copy.parts_at(copy.parts)] == [cursor, Consumer(b"g", b"c", 7, UNKNOWN), pending]
    assert [*copy.parts_at(copy.under(CURSORS))] == [cursor]
    assert [len(page) for page, _ in pages_of(STREAM, copy.at(copy.entries), 1)] == [1, 1]
    assert [len(page) for page, _ in pages_of(STREAM, copy.at(copy.entries), 1000)] == [2]


def test_a_time_from_a_faster_clock_counts_as_now():
    assert [idle_ms(10, since_ms) for since_ms in (3, 10, 11)] == [7, 0, 0]


def test_a_stream_keeps_its_old_form_until_it_starts_counting():
    stream = Stream.fresh()
    for id_ in 1, 2, 3:
        stream.add(id_, [b"f", b"v"])
    stream.remove(2)
    assert (stream.get(b""), stream.head) == (id_field(3), Head(id_field(3), id_field(0), 2))
    for id_ in 3, 1:
        stream.start_counting()
        stream.remove(id_)
    assert Head.decode(stream.get(b"")) == Head(id_field(3), id_field(3), 2)
    assert [Configuration(1, metadata=each).allows_groups for each in ({}, GROUPS_FLAG)] == [False, True]


# The entries, those that XDEL removes, the group's cursor, its lag, and the entries read that Valkey reports after
# each further delivery.
@pytest.mark.parametrize(
    ("ids", "deleted", "after", "lag", "entries_read"),
    [
        ([], [], 0, 0, []),
        ([1, 2, 3], [], 0, 3, [1, 2, 3]),
        ([1, 2, 3], [], 2, 1, [3]),
        ([1, 2, 3], [1], 0, 2, [2, 3]),
        ([1, 2, 3, 4], [2], 0, 3, [UNKNOWN, UNKNOWN, 4]),
        ([1, 2], [1, 2], 1, 0, []),
    ],
)
def test_the_counters_follow_those_of_valkey(ids, deleted, after, lag, entries_read):
    group, counted = group_of(stream := stream_of(ids), after=after), []
    for id_ in deleted:
        stream.remove(id_)
    assert len(group.unread()) == lag
    for id_, _ in stream.encoded_at(group.unread()):
        group.advance([id_])
        counted.append(group.cursor.entries_read)
    assert (counted, len(group.unread())) == (entries_read, 0)


def test_no_negative_count_follows_from_a_head_that_has_counted_nothing():
    group = group_of(stream := stream_of([1, 2, 3]), after=0)
    stream.put(b"", Head(id_field(3), id_field(0), 0).encode())
    group.advance([id_field(1)])
    assert group.cursor.entries_read == 0


def test_the_size_of_what_a_trim_would_leave_includes_the_groups():
    group_of(stream := stream_of([1, 2, 3]), after=0)
    expected = stream.bytes_without_oldest(2)
    stream.remove(1), stream.remove(2)
    assert stream.collection.own_bytes == expected
