"""Blocking pops in a schedule that seeds reach too rarely."""

import math

from retinue.core.events import PromoteRequested
from retinue.core.keyspace.collection import LIST
from retinue.core.keyspace.datatypes import List
from retinue.core.quorum import founder_names
from retinue.lab.simulator.cluster import SimulatedCluster
from retinue.lab.simulator.simulation import Simulation
from retinue.node.links.network import NetworkPatch
from retinue.node.writes.batch import patch_content
from retinue.node.writes.commands import Lane
from retinue.node.writes.waiters import Found


class Push:
    keys, reads = ("jobs",), True

    def run(self, state):
        patch = List.fresh()
        patch.push(b"job", is_left=False)
        return [("jobs", patch_content(patch, 0))]

    def finish(self, result):
        pass


class Take:
    is_abandoned = has_ended = False

    def attempt(self, state):
        return state.get("jobs") and Found(["jobs"], [("jobs", None)])

    def end(self, result):
        self.has_ended = True


def test_a_waiter_gets_what_another_leader_has_pushed_between_two_ticks():
    cluster = SimulatedCluster.healthy(founder_names(3), 0, 1, NetworkPatch())
    first, second, _ = cluster.nodes.values()

    def wait():
        cluster.time.run_until(cluster.time.now_ms + 5000)

    def promote(node):
        node.deliver(PromoteRequested(cluster.calls.new_call_id(), False, math.inf))
        wait()
        assert cluster.serving() == [node]

    for name in cluster.names:
        cluster.start(name)
    wait()
    first.executor.waiters.begin(Lane(), take := Take(), "client", ["jobs"], LIST)
    wait()
    first.executor.tick = lambda: None
    promote(second)
    second.executor.submit(Lane(), Push())
    wait()
    promote(first)
    del first.executor.tick
    wait()
    assert take.has_ended
    assert first.replica.read_committed("jobs") is None


def test_no_younger_pop_is_woken_while_a_transfer_holds_back_an_older_one():
    assert not Simulation(19165).run().violations
