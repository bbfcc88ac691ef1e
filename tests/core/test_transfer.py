"""Leadership transfer: what the leader finishes, what it holds back, and when it aborts."""

import msgspec
import pytest

from retinue.core.events import LinkUp, Outcome, Reason
from retinue.core.messages import TransferReady
from retinue.core.replica import Limits
from tests.core.cluster import Cluster
from tests.core.parts import F1, F2, FOLLOWERS, L, write

LIMITS = Limits(failover_ms=1500)


def cluster(limits: Limits = LIMITS) -> Cluster:
    """A cluster whose followers have all had a heartbeat."""
    nodes = Cluster(limits=limits)
    nodes.advance(100)
    return nodes


def transferring(limits: Limits = LIMITS) -> Cluster:
    """follower1 is to lead, but write 1 is pending, and write 2 came after that."""
    nodes = cluster(limits)
    nodes.hold_appends(*FOLLOWERS)
    nodes.propose(write(1, value=b"first"))
    nodes.promote(F1)
    nodes.propose(write(2, value=b"second", deadline=400))
    return nodes


with_and_without_elections = pytest.mark.parametrize("limits", [LIMITS, Limits(failover_ms=0)])


@with_and_without_elections
def test_the_leader_finishes_its_pending_writes_and_starts_no_new_ones(limits: Limits) -> None:
    nodes = transferring(limits)
    assert (nodes[F1].role, nodes[F1].promised) == ("candidate", 1)
    assert not nodes.replies
    nodes.release()
    nodes.assert_committed(1, 70)
    nodes.assert_refused(2, Reason.NOT_LEADER)
    assert (nodes[F1].role, nodes[L].role) == ("leader", "follower")
    assert nodes.value(F1) == b"first"


def test_a_leader_without_pending_writes_transfers_at_once() -> None:
    nodes = cluster()
    nodes.promote(F1)
    nodes.assert_committed(70)
    assert any(isinstance(message, TransferReady) for _, _, message in nodes.delivered)


def test_the_transferee_waits_for_its_link_to_the_leader() -> None:
    nodes = cluster()
    nodes.hold(lambda sender, to, message: isinstance(message, LinkUp) and sender == L)
    nodes.promote(F1)
    nodes.advance(100, 2)
    assert (nodes[F1].role, nodes[F1].promised) == ("candidate", 1)
    nodes.release()
    assert nodes[F1].role == "leader"
    assert any(isinstance(message, TransferReady) for _, _, message in nodes.delivered)


def test_a_response_to_an_earlier_attempt_does_not_count() -> None:
    nodes = cluster()
    nodes.hold(lambda sender, to, message: isinstance(message, LinkUp))
    nodes.promote(F1)
    nodes.send(L, F1, TransferReady(1))
    nodes.run()
    assert nodes[F1].promised == 1


@with_and_without_elections
def test_a_promotion_with_a_short_timeout_does_not_spend_it_all_on_the_leader(limits: Limits) -> None:
    nodes = cluster(limits)
    nodes.cut(L)
    nodes.promote(F2, within=300)
    nodes.advance(100, 3)
    nodes.assert_committed(70)


@with_and_without_elections
def test_a_transferee_does_not_wait_for_a_leader_that_is_gone(limits: Limits) -> None:
    nodes = cluster(limits)
    nodes.stop(L)
    nodes.promote(F2)
    assert nodes[F2].role == "leader"


@with_and_without_elections
def test_a_leader_that_does_not_finish_in_time_is_deposed(limits: Limits) -> None:
    nodes = transferring(limits)
    nodes.advance(100, 9)
    assert nodes[L].role == "leader"
    nodes.advance(100)
    assert (nodes[L].role, nodes[F1].role) == ("follower", "leader")
    result = nodes.result(1)
    assert (result.outcome, result.reason) == (Outcome.UNKNOWN, Reason.LEADERSHIP_LOST)


def test_a_write_that_is_held_back_is_refused_at_its_deadline() -> None:
    nodes = transferring()
    nodes.advance(100, 2)
    assert not nodes.replies
    nodes.advance(100)
    nodes.assert_refused(2, Reason.RECOVERING)


def test_no_more_writes_are_held_back_than_may_be_pending() -> None:
    nodes = transferring(msgspec.structs.replace(LIMITS, max_pending_writes=2))
    nodes.propose(write(3), write(4))
    assert nodes.replies.keys() == {4}
    nodes.assert_refused(4, Reason.OVERLOADED)


@pytest.mark.parametrize(("ticks", "notices"), [(0, True), (20, False)])
def test_the_leader_aborts_the_transfer_if_the_transferee_does_not_take_over(ticks: int, notices: bool) -> None:
    nodes = cluster()
    nodes.hold(lambda sender, to, message: isinstance(message, TransferReady))
    nodes.promote(F1)
    nodes.propose(write(1))
    assert not nodes.replies
    if notices:
        nodes.stop(F1)
        nodes.run()
    else:
        nodes.cut(F1)
        nodes.advance(100, ticks - 1)
        assert 1 not in nodes.replies
        nodes.advance(100)
    nodes.assert_committed(1)
    assert nodes[L].promised == 1


def test_a_leader_transfers_to_one_node_at_a_time() -> None:
    nodes = transferring()
    nodes.promote(F2, call_id=71)
    nodes.release()
    assert [name for name in nodes.names if nodes[name].role == "leader"] == [F1]
    nodes.assert_committed(70)
    nodes.assert_refused(71, Reason.LEADERSHIP_LOST)
