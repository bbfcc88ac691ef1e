"""When a replica may tick seldom, and how that counts as run time."""

import pytest

from retinue.core.election import LONGEST_TICK_MS
from retinue.core.events import DiskLow, InboundLinkDown, Received, SessionRead, StrongRead, Tick
from retinue.core.idle import TIMER_SLACK_MS, idle_ms
from retinue.core.messages import LongStep
from retinue.core.replica import Limits
from tests.core.cluster import Cluster
from tests.core.parts import F1, F2, L, write


def idle_cluster(**limits):
    nodes = Cluster(2, 1, Limits(**{"failover_ms": 1500} | limits))
    nodes.advance(100, 2)
    return nodes


@pytest.mark.parametrize(
    ("limits", "leader_ms", "follower_ms"),
    [({}, 100, 200), ({"failover_ms": 0}, 100, 200), ({"heartbeat_ms": 3000, "failover_ms": 0}, 1000, 1000)],
)
def test_an_idle_cluster_needs_ticks_only_for_heartbeats(limits, leader_ms, follower_ms):
    nodes = idle_cluster(**limits)
    assert idle_ms(nodes[L], nodes.now) == leader_ms + TIMER_SLACK_MS
    assert idle_ms(nodes[F1], nodes.now) == follower_ms


def test_a_leader_is_not_idle_until_every_linked_follower_knows_of_a_commit():
    nodes = idle_cluster()
    nodes.stop(F2)
    nodes.hold_appends(F1)
    nodes.propose(write(1))
    assert not idle_ms(nodes[L], nodes.now)
    nodes.release()
    nodes.assert_committed(1)
    assert not idle_ms(nodes[L], nodes.now)
    nodes.advance(50)
    assert idle_ms(nodes[L], nodes.now)


def test_a_node_is_not_idle_while_a_request_waits_or_something_has_failed():
    for name, event in [
        (L, StrongRead(1, "k", 1e9)),
        (L, DiskLow(True)),
        (F1, SessionRead(call_id=1, key="k", epoch=1, version=9, deadline=1e9)),
        (F1, InboundLinkDown(L)),
        (F1, Received(L, LongStep(1, 1, 1000))),
    ]:
        nodes = idle_cluster()
        nodes.handle(name, event)
        assert not idle_ms(nodes[name], nodes.now), event
    nodes = idle_cluster()
    nodes.hold_appends(F2)
    nodes.propose(write(1))
    nodes.configure(2, 2)
    assert not idle_ms(nodes[L], nodes.now)


def test_an_idle_follower_ticks_before_it_would_doubt_its_leader():
    nodes = idle_cluster()
    nodes.cut(L)
    nodes.advance(100, 3)
    assert idle_ms(nodes[F1], nodes.now + 100) == 100


def test_idle_time_counts_as_run_time_and_a_pause_does_not():
    nodes = idle_cluster()
    election = nodes[F1].election
    election.next_idle_ms = 200
    nodes.advance(50)
    for gap_ms, counted_ms in (200, 200), (9000, 200 + LONGEST_TICK_MS):
        before_ms = election.ran_ms
        nodes.advance(gap_ms)
        assert election.ran_ms - before_ms == counted_ms


def test_an_idle_follower_campaigns_three_ticks_after_a_heartbeat_if_the_link_closes():
    nodes = idle_cluster()
    election = nodes[F1].election
    election.next_idle_ms = 200
    nodes.handle(F1, Tick())
    nodes.stop(L)
    nodes.handle(F1, InboundLinkDown(L))
    nodes.advance(50, 2)
    assert not election.round
    nodes.advance(50)
    assert election.round
