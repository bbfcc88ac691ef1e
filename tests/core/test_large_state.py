"""Fuzzy checkpoints, and snapshots that are loaded outside a step."""

import random

import msgspec
import pytest

from retinue.core.compaction import Compaction
from retinue.core.entries import Configuration, HardState, Image, Row, Slice, encode_batch
from retinue.core.events import Install, LoadSnapshot, Received, SaveEntries, SaveState
from retinue.core.keyspace.table import SMALL_KEYS
from retinue.core.log import LoadedState, Log
from retinue.core.messages import Ack, Snapshot
from retinue.lab.simulator.disk import SimulatedDisk
from tests.core.parts import F1, L, member_image, only, replica, sent


@pytest.mark.parametrize("seed", range(5))
def test_a_restart_at_any_point_of_a_checkpoint_gives_the_same_state(seed):
    rng, disk = random.Random(seed), SimulatedDisk("d.1")
    log = Log(disk.load())
    compaction = Compaction(log, retention=0, log_bytes=0, slice_bytes=200)
    for version in range(1, 300):
        contents = {f"k{rng.randrange(40)}": rng.choice([f"v{version}", f"w{version}", None]) for _ in range(2)}
        entry = encode_batch(contents).at(version, 1)
        log.accept(entry)
        log.trust_next()
        saves = compaction.advance()
        disk.commit([SaveEntries([entry]), *saves, SaveState(HardState("d.1", trusted=version, floor=log.floor))])
        assert Log(disk.as_of_now().load()).rows == log.rows
    assert log.floor > 200


def large_image():
    rows = {f"k{number}": Row(1, 1, b"old") for number in range(SMALL_KEYS + 1)}
    hard = msgspec.structs.replace(member_image("f1.1").hard, trusted=1, floor=1)
    return Image(hard, {1: 1}, [], [Slice(rows)], 1)


@pytest.mark.parametrize(("image", "kind"), [(member_image("f1.1"), tuple), (large_image(), list)])
def test_a_large_snapshot_or_table_is_handled_outside_the_event(image, kind):
    node, slices = replica(F1, image), kind([Slice({"a": Row(5, 1, b"new")}), Slice({}, {"id": (5, 7)})])
    snapshot = Snapshot(1, 1, 5, 99, Configuration(3), 0, slices)
    effects = node.handle(Received(L, snapshot), 0)
    assert only(effects, LoadSnapshot) == [LoadSnapshot(L, snapshot)]
    assert (only(effects, Install), sent(effects, Ack), node.log.trusted) == ([], [], image.hard.trusted)
    state = LoadedState(slices)
    assert len(list(state.load())) == len(state) == 2
    effects = node.handle(Received(L, msgspec.structs.replace(snapshot, slices=state)), 0)
    assert node.log.rows is state.rows
    assert (dict(node.log.rows), node.log.requests) == ({"a": Row(5, 1, b"new")}, {"id": (5, 7)})
    assert list(only(effects, Install)[0].slices) == list(slices)
    assert sent(effects, Ack) == [(L, Ack(1, [], 5, 5))]
