"""Compaction after the state has shrunk or the log has aged, and the size of its steps."""

import pytest

from retinue.core.compaction import FALLING_TICKS, KEPT_FRACTION, MAX_ROWS, MAX_SLICES, SHRINK_SLICES, Compaction
from retinue.core.entries import HardState, encode_batch
from retinue.core.events import DropLog, Install, SaveEntries, SaveSlice, SaveState
from retinue.core.log import OFFSET_GAP_BYTES, Log
from retinue.lab.simulator.disk import SimulatedDisk
from tests.core.parts import only

LOG_BYTES, SLICE_BYTES = 1 << 20, 32 << 10
VALUE = "v" * 50_000


class Node:
    """A log with its compaction and its disk."""

    def __init__(self, retention=100_000):
        self.disk, self.retention = SimulatedDisk("d.1"), retention
        self.restart()

    def restart(self):
        self.log = Log(self.disk.load())
        self.compaction = Compaction(self.log, self.retention, LOG_BYTES, SLICE_BYTES)

    def write(self, keys, value):
        entry = encode_batch({f"k{key}": value for key in keys}).at(self.log.trusted + 1, 1)
        self.log.accept(entry)
        self.log.trust_next()
        self.disk.commit([SaveEntries([entry])])

    def fill(self, keys=200):
        saves = []
        for key in range(keys):
            self.write([key], VALUE)
            saves += self.tick()
        return saves

    def tick(self):
        saves = self.compaction.advance()
        self.disk.commit([*saves, SaveState(HardState("d.1", trusted=self.log.trusted, floor=self.log.floor))])
        return saves

    def wait(self):
        """Tick for as long as a checkpoint waits for further deletes."""
        assert not any(only(self.tick(), SaveSlice) for _ in range(FALLING_TICKS))

    def rest(self):
        """Tick until nothing is saved. Returns the bytes by which each tick shortened the log."""
        steps = []
        while (before := self.log_bytes, self.tick())[1]:
            steps.append(before - self.log_bytes)
        assert [self.tick() for _ in range(3)] == [[]] * 3
        return steps

    @property
    def log_bytes(self):
        return sum(entry.size_bytes for entry in self.disk.log.values())


def test_the_log_is_dropped_in_even_chunks_although_its_entries_are_uneven():
    node = Node()
    node.fill()
    for key in range(2000):
        node.write([key], None)
    node.wait()
    steps = node.rest()
    assert len(steps) < 15
    assert max(steps) < SHRINK_SLICES * SLICE_BYTES + OFFSET_GAP_BYTES
    assert 0 < node.log_bytes < 2 * LOG_BYTES // KEPT_FRACTION


def test_a_halved_state_keeps_as_much_log_as_its_own_size():
    node = Node()
    node.fill()
    node.write(range(190), None)
    node.wait()
    node.rest()
    assert node.log_bytes == pytest.approx(node.log.rows.size_bytes, abs=2 * len(VALUE))
    assert node.log.floor == node.compaction.horizon - 1


def test_an_aged_log_is_dropped_once_a_checkpoint_is_worth_it_but_for_its_last_entry():
    node = Node()
    node.fill(5)
    node.compaction.aged = 4
    assert (node.tick(), node.compaction.horizon) == ([], 4)
    node.compaction.overdue = 4
    assert only(node.tick(), DropLog) == [DropLog(3, shrink=True)]
    assert node.rest() == []
    node.compaction.aged = node.compaction.overdue = 5
    assert node.tick() == [DropLog(4, shrink=True)]
    node.restart()
    assert (list(node.disk.log), len(node.log.rows)) == ([5], 5)


def test_an_aged_log_in_memory_is_dropped_in_large_chunks():
    node = Node()
    node.compaction = Compaction(node.log, node.retention, LOG_BYTES, 0)
    for key in range(1000):
        node.write([key], "v")
    node.tick()
    node.compaction.aged = 1000
    assert len(node.rest()) < 20
    assert node.log.floor == 999


def test_the_history_ends_at_the_retention_before_any_checkpoint():
    node = Node(retention=3)
    node.fill(5)
    assert (node.compaction.horizon, node.log.floor) == (2, 0)


def test_a_checkpoint_is_replaced_when_most_of_it_is_deleted():
    node = Node(retention=1)
    for _ in range(3):
        node.fill()
    node.rest()
    assert len(node.disk.slices) > 200
    node.write(range(150), None)
    node.disk.commit([SaveState(HardState("d.1", trusted=node.log.trusted, floor=node.log.floor))])
    node.restart()
    node.rest()
    assert sum(len(part.rows) for part in node.disk.slices) == 50


def test_the_store_is_told_to_shrink_even_if_no_log_is_dropped():
    node = Node()
    node.fill(15)
    node.disk.commit([Install(15, list(node.log.state().cut(SLICE_BYTES)))])
    node.compaction.restart_at(15)
    node.write(range(15), None)
    node.wait()
    assert only(node.tick(), DropLog) == [DropLog(15, shrink=True)]
    assert node.tick() == []


def test_no_checkpoint_saves_keys_that_a_mass_delete_is_about_to_reach():
    node = Node()
    node.fill()
    for key in range(190):
        node.write([key], None)
        assert not only(node.tick() + node.tick(), SaveSlice)
    saves = [save for _ in range(2 * FALLING_TICKS) for save in node.tick()]
    assert sum(len(save.slice.rows) for save in only(saves, SaveSlice)) == 10


def test_keys_that_come_and_go_do_not_put_checkpoints_off():
    node = Node()
    for _ in range(100):
        for value in VALUE, None:
            node.write(range(4), value)
            node.tick()
    assert node.log_bytes < 4 * LOG_BYTES


def test_shrinking_goes_on_after_a_restart():
    node = Node()
    node.fill()
    node.write(range(200), None)
    node.wait()
    assert only(node.tick(), DropLog)
    node.restart()
    assert only(node.tick(), DropLog)[0].shrink
    assert len(node.rest()) < 15


def test_overwriting_never_shrinks():
    node = Node()
    drops = [drop for _ in range(10) for drop in only(node.fill(50), DropLog)]
    assert drops
    assert not any(drop.shrink for drop in drops)


def test_a_burst_of_writes_does_not_make_a_large_chunk():
    for keys, value in ((100, VALUE), (3 * MAX_ROWS, "v" * 50)):
        node = Node()
        for _ in range(3):
            node.write(range(keys), value)
        slices = [save.slice for save in only(node.tick(), SaveSlice)]
        assert 1 < len(slices) <= MAX_SLICES
        assert sum(len(part.rows) for part in slices[:-1]) < MAX_ROWS


def test_shrinking_waits_for_the_store():
    node = Node()
    node.fill()
    node.write(range(200), None)
    node.wait()
    node.compaction.store_is_behind = True
    assert 0 < max(node.rest()) < 4 * SLICE_BYTES


def test_a_checkpoint_in_progress_speeds_up_when_the_state_halves():
    node = Node()
    node.fill()
    node.write(range(10), VALUE)
    node.write(range(98), None)
    assert len(only(node.tick() + node.tick(), SaveSlice)) < 15
    node.write(range(98, 120), None)
    assert len(node.rest()) < 30


def test_compaction_pauses_for_a_fresh_store_and_goes_on_from_its_checkpoint():
    node = Node()
    node.fill(30)
    base, slices = node.log.trusted, list(node.log.state().cut(SLICE_BYTES))
    node.compaction.is_paused = True
    assert node.fill(100) == []
    node.disk.commit([Install(base, slices)])
    node.compaction.restart_at(base)
    node.compaction.is_paused = False
    assert (node.log.floor, node.log.covered) == (base, base)
    for _ in range(3):
        node.fill(100)
    node.rest()
    assert node.log.floor > base
    versions = {key: row.version for key, row in node.log.rows.items()}
    node.restart()
    assert {key: row.version for key, row in node.log.rows.items()} == versions
