"""A node that starts with a changed write quorum in its settings."""

import pytest

from retinue.core.events import Reason
from retinue.core.replica import Limits
from tests.core.cluster import Cluster
from tests.core.parts import F1, F2, F4, F5, FOLLOWERS, L, write

ELECTIONS = Limits(failover_ms=1500)


def restarted(quorum: int, *absent: str, limits: Limits | None = None) -> Cluster:
    """The cluster had the write quorum 3; all nodes but the absent ones have started again."""
    nodes = Cluster(limits=limits)
    nodes.propose(write(1, request_id="first"))
    nodes.advance(100, 3)
    nodes.stop(L, *FOLLOWERS)
    nodes.start(*(name for name in FOLLOWERS if name not in absent))
    nodes.start(L, lead=True, quorum=quorum)
    nodes.run()
    assert nodes[L].serving
    return nodes


def in_force(nodes: Cluster) -> set[int]:
    return {node.log.configuration.write_quorum for node in nodes.nodes.values()}


@pytest.mark.parametrize("limits", [None, ELECTIONS])
@pytest.mark.parametrize("quorum", [0, 1, 4, 5])
def test_the_first_write_has_the_new_quorum(quorum: int, limits: Limits | None) -> None:
    nodes = restarted(quorum, limits=limits)
    nodes.propose(write(2))
    nodes.assert_committed(2)
    assert nodes.result(2).required == quorum <= nodes.result(2).acks
    nodes.advance(100, 2)
    assert (in_force(nodes), nodes[L].wanted_quorum) == ({quorum}, None)


def test_without_the_followers_for_it_writes_are_refused_and_the_leader_is_not_replaced() -> None:
    nodes = restarted(5, F5, limits=ELECTIONS)
    epoch = nodes[L].promised
    nodes.advance(100, 100)
    nodes.propose(write(2))
    nodes.assert_refused(2, Reason.NO_QUORUM)
    assert (nodes.result(2).required, nodes.result(2).reach.missing) == (5, (F5,))
    assert (nodes[L].role, nodes[L].promised) == ("leader", epoch)


def test_the_retry_of_a_committed_write_gets_its_result_while_new_writes_are_refused():
    nodes = restarted(5, F5)
    nodes.propose(write(2, request_id="first"), write(3, request_id="new"))
    assert (nodes.result(2).replayed, nodes.result(2).version) == (True, 1)
    nodes.assert_committed(2)
    nodes.assert_refused(3, Reason.NO_QUORUM)


def test_a_write_during_recovery_is_not_committed_at_the_old_quorum() -> None:
    nodes = Cluster()
    nodes.hold_appends(*FOLLOWERS)
    nodes.propose(write(1))
    nodes.restart(L, quorum=5)
    nodes.propose(write(2))
    nodes.assert_refused(2, Reason.RECOVERING)


def test_new_disks_are_admitted_before_the_quorum_needs_them() -> None:
    nodes = restarted(4, F4, F5)
    nodes.wipe(F4, F5)
    nodes.start(F4, F5)
    nodes.advance(100, 5)
    assert in_force(nodes) == {4}
    assert all(node.may_vote for node in nodes.nodes.values())


def test_an_operator_can_go_back_to_the_old_quorum() -> None:
    nodes = restarted(5, F5)
    nodes.configure(2, 5)
    nodes.assert_refused(2, Reason.NO_QUORUM)
    assert nodes[L].wanted_quorum == 5, "a refused request changes nothing"
    nodes.configure(3, 3)
    nodes.propose(write(4))
    nodes.assert_committed(3, 4)


def test_an_operator_can_go_back_while_the_change_waits_for_a_follower_to_catch_up() -> None:
    nodes = Cluster()
    nodes.hold_appends(F5)
    nodes.propose(write(1))
    nodes.restart(L, quorum=5)
    nodes.propose(write(2))
    assert 2 not in nodes.replies
    nodes.configure(3, 3)
    nodes.assert_committed(2, 3)
    nodes.release()
    nodes.advance(100, 2)
    assert in_force(nodes) == {3}


def test_the_configured_leader_applies_its_setting_when_it_returns() -> None:
    nodes = Cluster(limits=ELECTIONS)
    nodes.stop(L)
    nodes.advance(100, 5)
    assert nodes[F1].role == "leader"
    nodes.start(L, lead=True, quorum=2)
    nodes.advance(100, 25)
    assert (nodes[L].role, in_force(nodes)) == ("leader", {2})


def test_a_follower_drops_its_setting_once_it_has_a_leader() -> None:
    nodes = Cluster()
    nodes.restart(F2, quorum=5)
    nodes.advance(100, 2)
    nodes.promote(F2)
    nodes.advance(100, 2)
    assert (nodes[F2].role, in_force(nodes)) == ("leader", {3})


def test_a_quorum_above_the_number_of_followers_is_ignored() -> None:
    nodes = restarted(6)
    nodes.propose(write(2))
    nodes.assert_committed(2)
