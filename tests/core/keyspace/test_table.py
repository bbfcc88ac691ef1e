"""The table: the same rows however it keeps them, snapshots, scans, and bounded work per step."""

import gc
import random
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from retinue.core.entries import Change, Kind, RichValue, Row, encode_batch, merge_changes
from retinue.core.keyspace.collection import HASH, LIST, encode_patch
from retinue.core.keyspace.table import (
    KEY_OVERHEAD_BYTES,
    PAGE_KEYS,
    SHARDS,
    SMALL_KEYS,
    Table,
    TableReplaced,
    place_of,
)

keys, numbers = st.sampled_from("abc"), st.integers(0, 2**53 - 1)
values = st.text().map(str.encode) | st.binary() | st.just(b"x" * 300)
puts = st.builds(Change, st.just(Kind.PUT), keys, values, st.integers(0, 1), st.integers(0, 1))
deletes = st.builds(Change, st.just(Kind.DELETE), keys)

LARGE = SMALL_KEYS + 1000


def write(table, contents, version=1):
    table.apply(encode_batch(contents).at(version, epoch=version))


def filled(count, value="old"):
    table = Table()
    write(table, {f"k{number}": value for number in range(count)})
    return table


def in_order(snapshot):
    return [item for page in snapshot.sorted_pages() for item in page]


def churn(table, rng, count):
    """Overwrite, delete and add a few keys."""
    write(table, {f"k{rng.randrange(2 * count)}": rng.choice(["new", None]) for _ in range(20)}, 2)


@given(st.lists(st.tuples(numbers, numbers, st.lists(puts | deletes, min_size=1))))
def test_a_table_has_what_was_written_and_its_snapshots_stay_as_they_were(entries):
    table, expected, snapshots = Table(), {}, []
    for version, epoch, changes in entries:
        snapshots.append((table.snapshot(), dict(expected)))
        table.apply(merge_changes(changes).at(version, epoch))
        for change in changes:
            expected[change.key] = Row(version, epoch, change.value, change.encoding, change.expires_ms)
            if change.kind == Kind.DELETE:
                del expected[change.key]
        assert (table, len(table)) == (expected, len(expected))
        assert [key in table for key in "abc"] == [key in expected for key in "abc"]
        assert [*table.sorted_keys()] == sorted(expected)
        assert table.ttl_count == sum(row.expires_ms > 0 for row in expected.values())
        assert table.size_bytes == sum(len(key) + len(row.value) for key, row in expected.items())
    for snapshot, was in snapshots:
        assert (snapshot, len(snapshot), in_order(snapshot)) == (was, len(was), sorted(was.items()))


@pytest.mark.parametrize(
    "old", ["old", "x" * 300, RichValue("old", expires_ms=1), None], ids=lambda each: str(each)[:9]
)
@pytest.mark.parametrize(
    "new", ["new", "längeres", "y" * 300, RichValue("new", expires_ms=2), None], ids=lambda each: str(each)[:9]
)
def test_a_large_batch_has_the_outcome_of_its_single_writes(old, new):
    together, singly = filled(20), filled(20)
    for table in together, singly:
        write(table, {"k10": old})
    contents = {f"k{number}": "v" * number for number in range(20)} | {"k10": new}
    write(together, contents, 2)
    for key, content in contents.items():
        write(singly, {key: content}, 2)
    assert (together, together.data_bytes) == (singly, singly.data_bytes)


def test_a_long_text_of_a_large_batch_is_read_without_a_copy():
    table = filled(20)
    write(table, dict.fromkeys(table, "x" * 300), 2)
    assert table["k0"].value is table["k0"].value


def test_reading_a_long_text_does_not_copy_it():
    """One small request can read a key many thousand times."""
    table = Table()
    write(table, {"long": "x" * 1000})
    assert table["long"].value is table["long"].value


def test_loaded_rows_equal_written_ones():
    written, loaded = filled(LARGE), Table()
    loaded.load(written)
    loaded.load({"k1": written["k1"]})
    assert (loaded, loaded.size_bytes) == (written, written.size_bytes)
    assert max(map(len, loaded.key_pages())) < 50


@pytest.mark.parametrize("ranges", [[("", None)], [("k1", "k2"), ("k3", "k3"), ("k70", None)], [("l", "m")]])
@pytest.mark.parametrize("after", [None, "", "a", "k1", "k1500", "k2", "k55x", "z"])
def test_keys_in_reverse_are_those_below_the_start(ranges, after):
    table = filled(3000)
    below = [key for key in table.keys_in(ranges) if not after or key < after]
    assert list(table.keys_in(ranges, after, reverse=True)) == below[::-1]


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("count", [100, SMALL_KEYS - 50, LARGE], ids=["small", "split meanwhile", "large"])
def test_a_snapshot_is_read_while_the_table_changes(count, reverse):
    table, rng = filled(count), random.Random(1)
    expected, drained, snapshot = sorted(table.items()), table.snapshot(), table.snapshot()
    unordered, ordered = [], []
    for number, item in enumerate(drained.drain()):
        unordered.append(item)
        if number % 50 == 0:
            churn(table, rng, count)
            write(table, {f"new{number}": "new"})
    for page in snapshot.sorted_pages(reverse=reverse):
        assert len(page) <= PAGE_KEYS
        ordered += page
        churn(table, rng, count)
    assert sorted(unordered) == ordered[:: -1 if reverse else 1] == expected
    write(table, dict.fromkeys(table))
    assert not any(drained._old.values())
    assert not any(any(old.values()) for old in snapshot._old.values())


@pytest.mark.parametrize("count", [0, 100, 3000, LARGE])
@pytest.mark.parametrize("page_size", [1, 10, 1000])
def test_a_scan_returns_each_key_that_stays_once(count, page_size):
    table, rng, found, place = filled(count), random.Random(1), [], 0
    while True:
        following, page = table.page(place, page_size)
        assert all(place <= place_of(key) < (following or 1 << 32) for key in page)
        assert len(page) <= page_size + 1
        found += page
        if not following:
            break
        place = following
        write(table, {f"other{rng.randrange(100)}": rng.choice(["new", None])})
    assert sorted(key for key in found if key.startswith("k")) == sorted(f"k{number}" for number in range(count))


def test_keys_with_the_same_place_come_in_one_page():
    table, twins = Table(), ["plumless", "buckeroo"]
    write(table, dict.fromkeys([*twins, "a", "z"], "v"))
    assert place_of(twins[0]) == place_of(twins[1])
    assert sorted(table.page(place_of(twins[0]), 1)[1]) == sorted(twins)


def test_the_index_is_built_in_small_slices_while_the_table_changes():
    table, rng, steps = filled(LARGE), random.Random(1), 0
    for _ in table.sort():
        assert not table.is_sorted
        steps += 1
        if steps % 10 == 0:
            churn(table, rng, LARGE)
    assert (table.is_sorted, steps) == (True, SHARDS)
    assert list(table.sort()) == []
    assert list(table.sorted_keys()) == sorted(table)


def test_live_items_skip_a_key_that_is_deleted_before_its_turn():
    table = filled(3)
    items = table.live_items()
    assert next(items)[0] == "k0"
    write(table, {"k1": None, "k2": "new"})
    assert [(key, row.value) for key, row in items] == [("k2", b"new")]


@pytest.fixture
def held_bytes():
    gc.collect()
    tracemalloc.start()
    yield lambda: tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()


def test_memory_follows_the_data(held_bytes):
    table = filled(40_000, "v" * 100)
    full_bytes = held_bytes()
    assert table.data_bytes == table.size_bytes + 40_000 * KEY_OVERHEAD_BYTES
    assert 0.8 < full_bytes / table.data_bytes < 1.2
    snapshot = table.snapshot()
    assert held_bytes() < 1.01 * full_bytes
    del snapshot
    write(table, dict.fromkeys(table))
    assert (len(table), table.data_bytes) == (0, 0)
    assert held_bytes() < 0.2 * full_bytes


def test_a_replaced_table_is_freed_in_slices_and_its_snapshots_do_not_seem_complete():
    table = filled(LARGE)
    readers = [table.snapshot().drain(), table.snapshot().sorted_pages()]
    assert all(map(next, readers))
    assert len(list(table.release())) > SHARDS
    assert list(table) == []
    for reader in readers:
        with pytest.raises(TableReplaced):
            list(reader)
    assert len(list(filled(1).release())) == 1


def test_a_snapshot_of_few_large_values_is_counted_and_keeps_only_what_it_has_not_read():
    table = Table()
    write(table, {f"k{number}": "v" * (1 << 20) for number in range(5)})
    snapshot = table.snapshot()
    assert table.live_snapshots() == [snapshot]
    assert len(list(snapshot.drain())) == 5
    write(table, dict.fromkeys(table))
    assert not any(snapshot._old.values())


@pytest.mark.parametrize("others", [3, LARGE])
def test_lists_are_found_among_other_keys(others):
    table = filled(others)
    for key, type_, changes in ("jobs", LIST, {0: b"a", 1: b"b"}), ("hash", HASH, {b"a": b"b"}):
        table.apply(Change(Kind.PUT, key, encode_patch((True, changes)), type_).at(2, 1))
    assert [each for page in table.list_lengths() for each in page] == [(2, "jobs")]
