"""Collections in the core: immutable states over one container, patches, chunks, and what reads may see."""

import random
import sys
from itertools import pairwise

import msgspec
import pytest
from zlib_ng.zlib_ng import crc32

from retinue.core.entries import COLLECTIONS_FLAG, Change, Configuration, Entry, HardState, Image, Kind, Row, cut_slices
from retinue.core.events import SessionRead, Write
from retinue.core.keyspace import stream_layout
from retinue.core.keyspace.collection import (
    HASH,
    LIST,
    SET,
    STREAM,
    ZSET,
    Collection,
    Patch,
    encode_patch,
    own_bytes_of,
)
from retinue.core.keyspace.containers import SMALL_ELEMENTS, PlaceIndex
from retinue.core.keyspace.garbage import FREED_PER_SLICE, Garbage
from retinue.core.keyspace.names import POP_RECEIPTS_NAME
from retinue.core.keyspace.table import SMALL_SCAN_KEYS, Table
from retinue.core.log import Log
from retinue.core.replica import Limits
from retinue.core.takeover import DRAIN_MS
from tests.core.cluster import Cluster, silent
from tests.core.parts import F1, F2, F3, FOREVER, L, write

every_type = pytest.mark.parametrize("type_", [HASH, SET, ZSET, LIST, STREAM])


def draw(rng, type_, count, among=40):
    """Random changes."""
    changes = {}
    for _ in range(count):
        number = rng.randrange(among)
        value = float(rng.randrange(5)) if type_ == ZSET else b"" if type_ == SET else b"v" * rng.randrange(5)
        changes[number if type_ == LIST else b"%d" % number] = None if rng.random() < 0.3 else value
    return changes


def applied(model, changes):
    return {field: value for field, value in (model | changes).items() if value is not None}


def built(type_, elements):
    patch = Patch(Collection(type_), is_fresh=True)
    patch.update(elements)
    return patch.collection


def finish(task):
    try:
        while True:
            next(task)
    except StopIteration as done:
        return done.value


def assert_holds(collection, model):
    container = collection.open()
    assert dict(collection.elements()) == model
    assert (collection.count, collection.size_bytes) == (len(model), built(collection.type, model).size_bytes)
    assert collection.own_bytes == own_bytes_of(collection.type, model)
    if collection.type == ZSET:
        assert list(container.order) == sorted((score, member) for member, score in model.items())
    if collection.type >= LIST:
        assert list(container.order) == sorted(model.items())
    else:
        assert scanned(container.places) == sorted(model, key=crc32)


def scanned(index):
    place, fields = index.page(0)
    while place:
        place, more = index.page(place)
        fields += more
    return fields


def change(changes, key="k", *, is_fresh=False, type_=HASH, expires_ms=0):
    return Change(Kind.PUT, key, encode_patch((is_fresh, changes)), type_, expires_ms)


def empty_log():
    return Log(Image(HardState("id"), {}, []))


def shown(row):
    return None if row is None or row.deleted else dict(row.collection.elements()) if row.encoding else row.value


# --- states ---


@every_type
@pytest.mark.parametrize(("rounds", "changes", "among"), [(25, 4, 40), (4, 200, 800)])
def test_every_state_stays_valid_whatever_is_made_of_it(type_, rounds, changes, among):
    rng = random.Random(type_)
    states = [(Collection(type_), {})]
    for _ in range(rounds):
        base, model = rng.choice(states[-4:])
        patch = Patch(base)
        for _ in range(2):
            patch.update(drawn := draw(rng, type_, changes, among))
            model = applied(model, drawn)
            assert_holds(*rng.choice(states))
        states.append((patch.collection, model))
        assert_holds(*states[-1])


@every_type
def test_merged_patches_give_another_node_the_same_state(type_):
    rng = random.Random(type_)
    model = applied({}, draw(rng, type_, 30))
    first, elsewhere = Patch(built(type_, model)), built(type_, model)
    for _ in range(3):
        later = Patch(first.collection)
        later.update(drawn := draw(rng, type_, 10))
        first.absorb(later)
        model = applied(model, drawn)
    encoded = first.encode()
    assert first.base.patched(encoded) is first.collection
    assert_holds(elsewhere.patched(encoded), model)
    assert_holds(elsewhere.patched(encode_patch((True, {}))), {})


def test_a_patch_without_changes_keeps_the_state():
    collection = built(HASH, {b"f": b"v"})
    patch = Patch(collection)
    assert patch.put(b"absent", None) is None
    assert patch.collection is collection
    assert_holds(collection.patched(patch.encode()), {b"f": b"v"})


@every_type
@pytest.mark.parametrize("count", [10, 1000])
def test_a_fresh_patch_replaces_the_state(type_, count):
    changes = draw(random.Random(1), type_, count, 1000)
    model = applied({}, changes)
    for patch in (changes, model):
        assert_holds(built(type_, model).patched(encode_patch((True, patch))), model)


def test_the_ids_of_a_stream_sort_as_numbers_and_after_its_last_id():
    fields = [
        stream_layout.id_field(number) for number in (0, 255, 256, stream_layout.MAX_SEQUENCE + 1, stream_layout.MAX_ID)
    ]
    assert sorted([*fields, stream_layout.LAST_ID]) == [stream_layout.LAST_ID, *fields]
    assert list(map(stream_layout.id_text, fields[2:])) == [b"0-256", b"1-0", b"%d-%d" % (2**64 - 1, 2**64 - 1)]


def test_only_the_flag_allows_collections():
    before = Configuration(1, metadata={"token/x": "hash"})
    assert not before.allows_collections
    assert before.changed(metadata=before.metadata | COLLECTIONS_FLAG).allows_collections


def test_the_digest_depends_on_the_elements_and_not_on_their_history():
    elements = {b"%d" % number: b"v" for number in range(2500)}
    digest = finish(built(HASH, elements).digest())
    assert finish(built(HASH, dict(reversed(elements.items()))).digest()) == digest
    assert finish(built(HASH, elements | {b"7": b"w"}).digest()) != digest


def test_fields_with_one_place_stay_in_one_page():
    # A message followed by its CRC always has the same CRC.
    fields = [(raw := b"%d" % number) + crc32(raw).to_bytes(4, "little") for number in range(3 * SMALL_ELEMENTS)]
    index = PlaceIndex([])
    for field in fields:
        index.add(field)
    index.remove(fields.pop(7))
    assert index.page(0) == PlaceIndex(fields).page(0) == (0, fields)


@every_type
@pytest.mark.parametrize("count", [SMALL_ELEMENTS + 1, 2 * SMALL_ELEMENTS + 1, 5000])
def test_a_collection_that_is_built_at_once_behaves_like_one_that_has_grown(type_, count):
    rng = random.Random(count)
    model = dict([*applied({}, draw(rng, type_, 4 * count, 4 * count)).items()][:count])
    whole, grown = Patch(Collection(type_), is_fresh=True), Patch(Collection(type_), is_fresh=True)
    whole.update(model)
    for field, value in model.items():
        grown.put(field, value)
    assert (whole.encode(), whole.size_bytes) == (grown.encode(), grown.size_bytes)
    first, changes = whole.collection, draw(rng, type_, 4 * count, 4 * count)
    whole.update(changes)
    assert_holds(whole.collection, applied(model, changes))
    assert_holds(Collection(type_).patched(whole.encode()), applied(model, changes))
    assert_holds(first, model)


def test_an_emptied_index_has_one_page():
    index, fields = PlaceIndex([]), [b"%d" % number for number in range(1000)]
    for field in fields:
        index.add(field)
    assert len(index.chunks) > 3
    for field in fields:
        index.remove(field)
    assert index.page(0) == (0, [])


def table_with_large_collection(type_, garbage):
    """The collection grows after the table has first seen it."""
    table, rng = Table(garbage), random.Random(1)
    for version, count in (1, 300), (2, 5000):
        table.apply(change(draw(rng, type_, count, 1 << 30), is_fresh=version == 1, type_=type_).at(version, 1))
    return table


@every_type
def test_a_large_collection_is_freed_in_slices(type_):
    table = table_with_large_collection(type_, garbage := Garbage())
    parts = list(table["k"].collection.open().parts())
    assert not garbage.unused
    table.apply(Change(Kind.DELETE, "k").at(3, 1))
    left = [sum(map(len, parts))] + [sum(map(len, parts)) for _ in garbage.free()]
    assert left[0] > 3000
    assert all(before - after <= FREED_PER_SLICE for before, after in pairwise(left))
    assert not any(parts)


@every_type
@pytest.mark.parametrize("keep", [lambda state: state, Collection.detached])
def test_a_deleted_collection_or_its_copy_is_freed_only_after_its_last_reader(type_, keep):
    table = table_with_large_collection(type_, garbage := Garbage())
    kept, model = keep(table["k"].collection), shown(table["k"])
    table.apply(Change(Kind.DELETE, "k").at(3, 1))
    finish(garbage.free())
    reader = iter(kept.elements())
    del kept
    finish(garbage.free())
    assert dict(reader) == model
    assert len(list(garbage.free())) > 3


def test_a_state_that_the_table_has_left_is_freed_without_the_garbage_collector():
    table = Table(garbage := Garbage())
    table.apply(change({b"%d" % number: b"" for number in range(200)}, is_fresh=True).at(1, 1))
    items = table["k"].collection.open().items
    patch = Patch(table["k"].collection)
    patch.put(b"f", b"2")
    entry = Change(Kind.PUT, "k", patch.encode(), HASH).at(2, 1)
    patch.base.open()
    del patch
    table.apply(entry)
    table.apply(Change(Kind.DELETE, "k").at(3, 1))
    assert list(garbage.unused[-1])[-1] is items


# --- the table ---


def random_entries(rng, count):
    """Entries as a leader makes them, and the state after the last."""
    model, types, entries = {}, {}, []
    for version in range(1, count + 1):
        key, roll = rng.choice("abc"), rng.random()
        is_fresh = not isinstance(model.get(key), dict) or roll < 0.2
        types[key] = rng.choice([HASH, ZSET, LIST]) if is_fresh else types[key]
        changes = draw(rng, types[key], 8, 12)
        elements = applied({} if is_fresh else model[key], changes)
        if roll > 0.9:
            made, model[key] = Change(Kind.PUT, key, b"text"), b"text"
        elif roll > 0.8 or not elements:
            made, model[key] = Change(Kind.DELETE, key), None
        else:
            made, model[key] = change(changes, key, is_fresh=is_fresh, type_=types[key]), elements
        entries.append(made.at(version, 1))
    return entries, {key: value for key, value in model.items() if value is not None}


@pytest.mark.parametrize("seed", range(20))
def test_a_replay_over_fuzzy_and_incomplete_checkpoints_gives_the_state(seed):
    rng = random.Random(seed)
    entries, model = random_entries(rng, 40)
    table, slices, pending, covered = Table(), [], iter(entries), rng.randrange(10)
    for _ in range(covered):
        table.apply(next(pending))
    for most in (99, rng.randrange(5)):
        for _, part in zip(range(most), cut_slices(table.live_items(), {}, 400), strict=False):
            slices.append(msgspec.msgpack.decode(msgspec.msgpack.encode(part), type=type(part)))
            if rng.random() < 0.5:
                table.apply(next(pending))
    for entry in pending:
        table.apply(entry)
    restarted = Log(Image(HardState("id", trusted=len(entries)), {}, entries, slices, covered)).rows
    assert {key: shown(row) for key, row in restarted.items()} == model
    assert (restarted.size_bytes, restarted.collection_count) == (table.size_bytes, table.collection_count)


@pytest.mark.parametrize("is_split", [False, True])
def test_a_snapshot_keeps_its_state(is_split):
    table = Table()
    table.apply(change({b"f": b"1"}, is_fresh=True).at(1, 1))
    if is_split:
        table._split()
    snapshot = table.snapshot()
    table.apply(change({b"f": b"2", b"g": b"2"}).at(2, 1))
    assert shown(snapshot["k"]) == {b"f": b"1"}
    assert shown(table["k"]) == {b"f": b"2", b"g": b"2"}


@pytest.mark.parametrize("rows_of", [Table.live_items, lambda table: table.snapshot().drain()])
def test_a_checkpoint_or_snapshot_that_pauses_keeps_no_later_states(rows_of):
    table = Table()
    table.apply(change(dict.fromkeys(range(9), b"job"), is_fresh=True, type_=LIST).at(1, 1))
    table._split()
    slices = cut_slices(rows_of(table), {}, 1)
    next(slices)
    for version in (2, 3):
        state = table["k"].collection
        table.apply(change({version: None}, type_=LIST).at(version, 1))
        unshared = object()
        assert sys.getrefcount(state) == sys.getrefcount(unshared)
    assert sum(len(part.rows) for part in slices) == 8


def test_sizes_and_ttls_are_counted_but_pop_receipts_are_no_key():
    table = Table()
    table.apply(change({b"f": b"1"}, is_fresh=True, expires_ms=9).at(1, 1))
    table.apply(change({b"f": b"1"}, POP_RECEIPTS_NAME, is_fresh=True, expires_ms=1).at(2, 1))
    snapshot = table.snapshot()
    snapshot.override(POP_RECEIPTS_NAME, None)
    assert (len(table), len(snapshot), table.ttl_count) == (1, 1, 1)
    assert table.size_bytes == len("k" + POP_RECEIPTS_NAME) + 2 * table["k"].size_bytes
    table.apply(Change(Kind.PUT, "k", b"text").at(3, 1))
    table.apply(Change(Kind.DELETE, POP_RECEIPTS_NAME).at(4, 1))
    assert (len(table), table.ttl_count, table.collection_count) == (1, 0, 0)
    assert table.size_bytes == 1 + table["k"].size_bytes == 5


def test_many_small_collections_are_released_in_slices():
    table = Table()
    table.load({f"{n}": Row(1, 1, encode_patch((False, {b"f": b""})), SET) for n in range(SMALL_SCAN_KEYS + 1)})
    assert len(list(table.release())) > 100


# --- untrusted patches ---


def test_a_read_shows_untrusted_patches_only_up_to_a_hole_or_another_epoch():
    log = empty_log()
    log.accept(change({b"a": b"1"}, is_fresh=True).at(1, 2))
    log.accept(change({b"c": b"3"}).at(3, 2))
    assert shown(log.newest("k", 2)) == {b"a": b"1"}
    assert log.newest("k", 3) is None
    log.accept(change({b"b": b"stale"}).at(2, 1))
    assert shown(log.newest("k", 2)) == {b"a": b"1"}
    log.accept(change({b"b": b"2"}).at(2, 2))
    assert shown(log.newest("k", 2)) == {b"a": b"1", b"b": b"2", b"c": b"3"}
    log.trust_next()
    assert shown(log.rows["k"]) == {b"a": b"1"}


def test_an_untrusted_patch_follows_an_untrusted_delete():
    log = empty_log()
    log.accept(change({b"a": b"1"}, is_fresh=True).at(1, 1))
    log.accept(Entry(2, 1, Kind.DELETE, "k"))
    log.accept(change({b"b": b"2"}, is_fresh=True).at(4, 1))
    assert shown(log.newest("k", 1)) is None
    log.accept(Entry(3, 1, Kind.NOOP))
    assert shown(log.newest("k", 1)) == {b"b": b"2"}


def test_a_patch_commits_only_after_all_earlier_versions():
    cluster = silent()
    cluster.propose(write(1, "other"), Write(2, change({b"f": b"v"}, is_fresh=True), FOREVER))
    cluster.ack((F1, F2, F3), 2)
    assert not cluster.replies
    assert cluster[L].read_committed("k") is None
    cluster.ack((F1, F2, F3), 1)
    cluster.assert_committed(1, 2)
    assert shown(cluster[L].read_committed("k")) == {b"f": b"v"}


def test_a_session_read_waits_until_its_patch_is_trusted():
    cluster = Cluster()
    cluster.propose(Write(1, change({b"f": b"v"}, is_fresh=True), FOREVER))
    result = cluster.result(1)
    read = SessionRead(2, "k", result.epoch, result.version, FOREVER)
    assert cluster[F1].session_result(read) is None
    cluster.advance(100)
    assert shown(cluster[F1].session_result(read).row) == {b"f": b"v"}


# --- transfers ---


def draining():
    cluster = Cluster(limits=Limits(failover_ms=400))
    cluster.propose(Write(1, change({b"r": b""}, POP_RECEIPTS_NAME, is_fresh=True, expires_ms=1), FOREVER))
    cluster.advance(100)
    cluster.promote(F1)
    cluster.advance(100, times=12)
    assert cluster.leading().transfer.requester == F1
    return cluster


def test_a_transfer_waits_until_the_pop_receipts_are_gone():
    cluster = draining()
    cluster.propose(Write(2, Change(Kind.DELETE, POP_RECEIPTS_NAME), FOREVER))
    cluster.advance(10)
    cluster.assert_committed(2, 70)
    assert cluster[F1].role == "leader"


def test_it_does_not_wait_for_ever():
    cluster = draining()
    cluster.advance(DRAIN_MS - 1200)
    cluster.assert_committed(70)


def test_the_wait_ends_when_the_requester_is_gone():
    cluster = draining()
    cluster.stop(F1)
    assert not cluster.leading().transfer.is_begun


def test_a_requester_that_has_fallen_behind_does_not_get_the_leadership():
    cluster = draining()
    leadership = cluster.leading()
    leadership.link_full(F1)
    leadership.transfer.until_ms = 0
    leadership.transfer.tick()
    assert not leadership.transfer.is_begun
