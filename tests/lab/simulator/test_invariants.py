"""The simulator notices each broken invariant of a node's memory."""

import pytest

from retinue.lab.simulator.invariants import broken_invariants
from retinue.lab.simulator.simulation import Simulation
from tests.core.cluster import recovering, silent
from tests.core.parts import F1, F2, QUORUM, L, config, write

pytestmark = pytest.mark.main


def acknowledge_without_counting(leadership):
    for name in QUORUM:
        leadership.progress[name].contiguous = 1
        leadership.pending.versions[1].acked.append((name, 0.0))


def commit_a_flush_early(leadership):
    leadership.log.flushes.add(2)
    leadership.committed.add(2)


BREAKS = {
    "owns the epoch": lambda leadership: setattr(leadership.replica, "promised", 2),
    "at or above the floor": lambda leadership: setattr(leadership.log, "floor", 1),
    "its last version": lambda leadership: setattr(leadership.log, "last", 3),
    "untrusted flushes": lambda leadership: leadership.log.flushes.add(1),
    "untrusted configurations": lambda leadership: leadership.log.above.update({2: config(2, 1, 3)}),
    "no hole": lambda leadership: leadership.log.drop([1]),
    "either pending or committed": lambda leadership: leadership.committed.add(2),
    "while a client waits": lambda leadership: leadership.pending.awaited.add(1),
    "the size of": lambda leadership: setattr(leadership.pending, "tail_bytes", 0),
    "barrier passes": lambda leadership: setattr(leadership, "recovered", False),
    "a flush or a patch": commit_a_flush_early,
    "meets the commit rule": acknowledge_without_counting,
    "largest of all": lambda leadership: leadership.log.accept(config(3, 1, 4)),
    "above its contiguous point": lambda leadership: leadership.progress[F1].acked.add(0),
    "has promised votes": lambda leadership: setattr(leadership.progress[F1], "promised", False),
    "holds a version": lambda leadership: leadership.pending.versions[1].acked.append((F1, 0.0)),
}
BREAKS_IN_RECOVERY = {
    "nothing new commits": lambda leadership: leadership.committed.add(leadership.start),
    "only in order": lambda leadership: leadership.progress[F1].acked.add(1),
}


def assert_noticed(node, invariant, damage):
    assert list(broken_invariants(node)) == []
    damage(node.leadership or node.follower)
    assert any(invariant in broken for broken in broken_invariants(node))


@pytest.mark.parametrize("invariant", BREAKS)
def test_of_a_leader(invariant):
    cluster = silent()
    cluster.propose(write(1), write(2))
    assert_noticed(cluster[L], invariant, BREAKS[invariant])


@pytest.mark.parametrize("invariant", BREAKS_IN_RECOVERY)
def test_of_a_new_leader(invariant):
    assert_noticed(recovering()[F2], invariant, BREAKS_IN_RECOVERY[invariant])


def test_of_a_follower():
    cluster = silent()
    cluster.propose(write(1))
    cluster.release()
    assert_noticed(cluster[F1], "contiguous point ends", lambda follower: setattr(follower, "contiguous", 0))


def test_a_broken_invariant_ends_a_run():
    simulation = Simulation(0)

    def damage(node, event, effects):
        node.replica.log.flushes.add(0)

    simulation.cluster.on_event = damage
    assert [violation.check for violation in simulation.run().violations] == ["the log knows its untrusted flushes"]
