"""An operator's promotion beside other candidates, and elections that cannot succeed."""

import pytest

from retinue.core.events import PromoteRequested, Reason
from retinue.core.messages import PreVote, Seal
from retinue.core.replica import Limits
from tests.core.cluster import Cluster
from tests.core.parts import F1, F2, F3, F4, F5, L, write

TICK_MS = 100.0


def with_missed_quorum_change(*uninformed):
    """Four followers of a dead leader. Its write quorum of 1 needs five, but the `uninformed` still believe in 3."""
    nodes = Cluster(5, 3, Limits(failover_ms=1500))
    nodes.advance(TICK_MS)
    nodes.hold(lambda sender, to, message: to in uninformed)
    nodes.configure(9, 1)
    nodes.propose(write(1))
    nodes.advance(TICK_MS, 3)
    nodes.assert_committed(9, 1)
    nodes.stop(L, F5)
    nodes.lose()
    return nodes


@pytest.mark.parametrize("uninformed", [(F1,), (F1, F3)])
@pytest.mark.parametrize("promoted", [F1, F2])
@pytest.mark.parametrize("ticks_before", [0, 2, 4, 17, 40])
def test_a_forced_promotion_succeeds_although_a_follower_has_missed_a_lower_quorum(uninformed, promoted, ticks_before):
    nodes = with_missed_quorum_change(*uninformed)
    nodes.advance(TICK_MS, ticks_before)
    nodes.promote(promoted, accept_loss=True, within=5000)
    nodes.advance(TICK_MS, 70)
    nodes.propose(write(2), to=promoted)
    nodes.assert_committed(70, 2)


def test_a_promotion_without_force_then_names_the_nodes_that_it_lacks():
    nodes = with_missed_quorum_change(F1)
    nodes.promote(F2, within=5000)
    nodes.advance(TICK_MS, 51)
    result = nodes.result(70)
    assert (result.reason, result.acks, result.required) == (Reason.TOO_FEW_NODES, 4, 5)


@pytest.mark.parametrize("uninformed", [(F1,), (F1, F3)])
def test_an_election_that_lacked_promises_is_repeated_only_with_another_node(uninformed):
    nodes = with_missed_quorum_change(*uninformed)
    nodes.advance(TICK_MS, 100)
    epoch = nodes[F2].promised
    nodes.advance(TICK_MS, 200)
    assert nodes[F2].promised == epoch
    assert nodes[F1].election.needed == 5

    nodes.hold(lambda sender, to, message: isinstance(message, PreVote) and sender != F1)
    nodes.start(F5)
    nodes.redial()
    nodes.advance(TICK_MS, 40)
    assert nodes[F1].serving


def test_a_failed_election_is_forgotten_under_the_next_leader():
    nodes = with_missed_quorum_change(F1)
    nodes.advance(TICK_MS, 40)
    nodes.promote(F2, accept_loss=True, within=1000)
    nodes.advance(TICK_MS, 30)
    nodes.configure(8, 3, to=F2)
    nodes.advance(TICK_MS, 3)
    nodes.assert_committed(70, 8)
    assert nodes[F1].election.needed == 4


def rejected_promotion():
    """F2 is being promoted. Its seals meet nodes that have promised a later epoch to an election of F3."""
    nodes = Cluster(5, 3, Limits(failover_ms=1500))
    nodes.stop(L)
    nodes.hold(lambda sender, to, message: isinstance(message, Seal) and F2 in (sender, to))
    nodes.promote(F2, within=9000)
    nodes.hold(lambda sender, to, message: isinstance(message, PreVote) and sender != F3)
    nodes.hold(lambda sender, to, message: to == F3 and nodes[F3].takeover is not None)
    while nodes[F4].promised <= nodes[F2].promised:
        nodes.advance(TICK_MS)
    return nodes


def test_a_promotion_goes_on_above_a_candidate_that_has_failed():
    nodes = rejected_promotion()
    nodes.stop(F3)
    nodes.release()
    nodes.advance(TICK_MS, 8)
    nodes.assert_committed(70)


def test_a_promotion_fails_once_another_candidate_leads():
    nodes = rejected_promotion()
    nodes.release()
    nodes.advance(TICK_MS, 8)
    assert nodes[F3].serving
    assert nodes.result(70).reason is Reason.LEADERSHIP_LOST


def test_of_two_forced_promotions_one_succeeds():
    nodes = with_missed_quorum_change()
    nodes.promote(F1, 70, accept_loss=True, within=1000)
    nodes.advance(TICK_MS, 2)
    nodes.promote(F2, 71, accept_loss=True, within=1000)
    nodes.advance(TICK_MS, 30)
    nodes.assert_committed(70)
    assert nodes.result(71).reason is Reason.LEADERSHIP_LOST


def advance_with_latency(nodes, ms):
    """Let time pass while each message takes 50 ms."""
    due = []
    nodes.hold(lambda sender, to, message: not any(message is each for _, _, each in due))
    for _ in range(ms // 50):
        due[:] = nodes.held
        nodes.in_flight.extend(nodes.held)
        nodes.held.clear()
        nodes.advance(50)
    nodes.release()


@pytest.mark.parametrize("timeout_ms", [1000, 2000, 5000])
def test_a_forced_promotion_keeps_what_reachable_nodes_hold_whenever_it_is_outbid(timeout_ms):
    for before_ms in range(0, 2500, 50):
        nodes = with_missed_quorum_change(F1, F3)
        acknowledged = nodes.value(F2)
        advance_with_latency(nodes, before_ms)
        nodes.handle(F1, PromoteRequested(70, True, nodes.now + timeout_ms))
        advance_with_latency(nodes, timeout_ms + 3000)
        assert (nodes.result(70).reason, nodes.value(F1)) == (Reason.OK, acknowledged), before_ms
