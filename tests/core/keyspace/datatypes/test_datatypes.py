"""The typed classes of collections."""

import math
import random

import pytest

from retinue.core.keyspace import ranked_list
from retinue.core.keyspace.datatypes import Hash, List, NoRoom, Set, SortedSet, Stream, algebra, lists
from retinue.core.keyspace.datatypes.algebra import Operand
from retinue.core.keyspace.garbage import Garbage
from retinue.core.keyspace.stream_layout import encode_words, id_field
from tests.core.keyspace.test_collections import built, finish


class Unlimited:
    """A budget that refuses nothing."""

    def expect(self, count):
        pass

    def cost(self, count, size_bytes):
        return False, 500 * count + size_bytes


@pytest.fixture(autouse=True)
def _short_chunks(monkeypatch):
    monkeypatch.setattr(ranked_list, "MIN_CHUNK", 2)
    monkeypatch.setattr(ranked_list, "MAX_CHUNK", 6)


def stored(datatype, elements):
    return datatype(built(datatype.TYPE, elements))


def names(count):
    return [b"%05d" % number for number in range(count)]


def set_of(members):
    return stored(Set, dict.fromkeys(members, b""))


def list_of(elements):
    """A list without free positions."""
    return stored(List, dict(enumerate(elements)))


def everything(ranked):
    return list(ranked.at_ranks(ranked.ranks_between(0, -1)))


# --- hashes and sets ---


def test_a_reader_does_not_see_the_changes_of_an_editor():
    reader = stored(Hash, {b"a": b"1", b"b": b"2"})
    editor = Hash(reader.collection)
    assert editor.remove([b"a", b"a", b"absent"]) == 1
    assert (reader.get(b"a"), editor.get(b"a"), b"a" in reader, editor.get_or(b"a", b"0")) == (b"1", None, True, b"0")


def test_only_new_values_and_members_are_written():
    fields, members = stored(Hash, {b"a": b"1", b"b": b"2"}), set_of([b"a"])
    assert fields.put_changed([(b"a", b"1"), (b"b", b""), (b"c", b"3")]) == members.add([b"a", b"b", b"b"]) == 1
    assert (fields.changes, members.changes) == ({b"b": b"", b"c": b"3"}, {b"b": b""})


@pytest.mark.parametrize(("size", "limit_bytes", "pages"), [(100, 1 << 20, 1), (1000, 1 << 20, 100), (100, 1, 100)])
def test_a_scan_returns_each_member_once(size, limit_bytes, pages):
    members, place, seen = set_of(names(size)), 0, []
    for _ in range(pages):
        place, items = members.page(place, 10, limit_bytes)
        seen += dict(items)
    assert (place, sorted(seen)) == (0, names(size))


@pytest.mark.parametrize(("size", "count"), [(5, 0), (5, 5), (500, 100), (9000, 2)])
def test_picks_are_different_members(size, count):
    members, rng = set_of(names(size)), random.Random(1)
    for _ in range(20):
        assert len({member for member in members.pick(count, rng) if member in members}) == count


def test_picks_that_may_repeat_need_one_member():
    assert set_of([b"a"]).pick(3, random, may_repeat=True) == [b"a"] * 3
    assert Set.fresh().pick(3, random, may_repeat=True) == []


# --- lists ---


def test_pushes_and_pops_keep_their_order():
    queue = List.fresh()
    for element, is_left in [(b"b", True), (b"c", False), (b"a", True)]:
        queue.push(element, is_left=is_left)
    assert everything(queue) == [b"a", b"b", b"c"]
    assert [queue.pop(is_left=is_left) for is_left in (False, True, True, True)] == [b"c", b"a", b"b", None]


@pytest.mark.parametrize("is_left", [True, False])
@pytest.mark.parametrize("most", [0, 1, 5, 18, 99])
def test_popping_most_of_a_list_writes_the_rest(most, is_left):
    queue, direction = list_of(names(20)), 1 if is_left else -1
    assert queue.pop_many(most, Unlimited(), is_left=is_left) == names(20)[::direction][:most]
    assert everything(queue)[::direction] == names(20)[::direction][most:]
    assert queue.is_fresh == (most > 10)


def test_changes_by_rank_agree_with_a_plain_list():
    queue, model, rng = list_of(names(200)), names(200), random.Random(1)
    for rank in (100, 0, 200, *rng.choices(range(200), k=100)):
        removed, replaced = rng.choices(range(-200, 200), k=2)
        for each in (queue, model):
            each.insert(rank, b"new %d" % rank)
            del each[removed]
            each[replaced] += b"!"
        assert everything(queue) == model


def test_repeated_insertions_at_one_place_move_only_some_neighbours():
    queue = stored(List, {number << 16: name for number, name in enumerate(names(200))})
    for rank in range(100, 150):
        queue.insert(rank, b"new")
    assert everything(queue) == names(100) + [b"new"] * 50 + names(200)[100:]
    assert queue.position_at(-1) == 199 << 16


def test_an_insertion_without_room_changes_nothing(monkeypatch):
    monkeypatch.setattr(lists, "SPREAD_REACHES", (1,))
    queue = list_of(names(9))
    with pytest.raises(NoRoom):
        queue.insert(5, b"new")
    assert not queue.changes


@pytest.mark.parametrize(("wanted", "length", "ranks"), [(2, 9, [1, 4]), (-9, 9, [7, 4, 1]), (9, 7, [1, 4])])
def test_a_search_shows_the_list_of_its_first_slice(wanted, length, ranks, monkeypatch):
    monkeypatch.setattr(lists, "SEARCH_CHUNK", 2)
    queue = list_of([b"a", b"b", b"c"] * 3)
    assert finish(queue.search(b"b", wanted, length, is_atomic=True)) == ranks
    next(task := queue.search(b"b", wanted, length, is_atomic=False))
    del List(queue.collection)[4]
    assert finish(task) == ranks


# --- sorted sets and streams ---


def test_members_are_counted_by_score_and_by_their_bytes():
    found = stored(SortedSet, {b"a": 1.0, b"b": 1.0, b"c": math.inf})
    for or_equal, by_score, by_member in (False, [0, 2], 1), (True, [2, 3], 2):
        assert [found.count_below_score(score, or_equal=or_equal) for score in (1.0, math.inf)] == by_score
        assert found.count_below_member(b"b", or_equal=or_equal) == by_member
    assert (found.rank_of(1.0, b"b"), found.members_at(range(1, 3))) == (1, [b"b", b"c"])


@pytest.mark.parametrize(("member", "is_fresh"), [(b"short", False), (b"long" * 1000, True)], ids=["short", "long"])
def test_the_removal_of_a_long_member_writes_the_short_ones(member, is_fresh):
    found = stored(SortedSet, {b"a": 1.0, member: 2.0, b"c": 3.0})
    found.remove_ranks([range(1, 2)], Unlimited())
    assert (list(found.in_order()), found.is_fresh) == ([(1.0, b"a"), (3.0, b"c")], is_fresh)


def test_the_last_id_of_a_stream_outlives_its_entries():
    stream = Stream.fresh()
    assert (stream.length, stream.last_id) == (0, 0)
    assert [stream.add(id_, [b"f", b"v"]) for id_ in (3, 5, 7)] == [b"0-3", b"0-5", b"0-7"]
    assert [stream.remove(7), stream.remove(7)] == [True, False]
    assert (stream.length, stream.newest_id, stream.last_id) == (2, 5, 7)
    assert list(stream.at_ranks(stream.ranks_of_ids(4))) == [(b"0-5", [b"f", b"v"])]
    stream.remove_oldest(2, Unlimited())
    assert (stream.length, stream.last_id) == (0, 7)


# --- several sets ---


@pytest.mark.parametrize(
    ("operation", "expected"),
    [("UNION", [(1, b"c"), (1, b"d"), (2, b"a"), (5, b"b")]), ("INTER", [(5, b"b")]), ("DIFF", [(2, b"a")])],
)
def test_a_sorted_set_is_combined_with_a_set(operation, expected):
    operands = [Operand(stored(SortedSet, {b"a": 1.0, b"b": 2.0}), 2.0), Operand(set_of([b"b", b"c", b"d"]))]
    scores = finish(algebra.combine(operation, operands, algebra.add_scores, 9, Garbage()))
    assert list(finish(algebra.in_order(scores, Garbage()))) == expected


@pytest.mark.parametrize(("most", "results"), [(10, 0), (199, 1)])
def test_too_many_members_are_refused_and_the_result_is_released(most, results):
    garbage = Garbage()
    with pytest.raises(algebra.TooManyMembers):
        finish(algebra.combine("UNION", [Operand(set_of(names(200)))], min, most, garbage))
    assert len(garbage.unused) == results


def test_entries_of_a_stream_can_be_read_without_decoding_them():
    stream = Stream.fresh()
    for id_ in 1, 2:
        stream.add(id_, [b"field", b"%d" % id_])
    assert dict(stream.encoded_at(range(2, 3))) == {id_field(2): encode_words([b"field", b"2"])}
