"""Readiness: when a node has caught up enough to be offered for reads."""

from retinue.core.events import SnapshotArriving
from retinue.core.messages import Ack, Append, Heartbeat
from retinue.core.replica import Limits
from tests.core.cluster import Cluster
from tests.core.parts import F1, F2, F5, FOLLOWERS, L, write


def filled() -> Cluster:
    nodes = Cluster(limits=Limits(catch_up_batch=4))
    nodes.propose(*map(write, range(1, 11)))
    nodes.advance(100, 3)
    return nodes


def unready(nodes: Cluster) -> list[str]:
    return sorted(name for name, node in nodes.nodes.items() if not node.readiness.ready)


def test_the_followers_of_an_empty_cluster_are_ready_with_the_first_heartbeat() -> None:
    nodes = Cluster()
    assert unready(nodes) == [*FOLLOWERS]
    nodes.advance(100)
    assert unready(nodes) == []


def test_a_new_disk_is_ready_when_it_has_everything_and_not_after_a_restart_before_that() -> None:
    nodes = filled()
    nodes.hold(lambda sender, to, message: isinstance(message, Append) and message.entries[0].version > 4)
    nodes.replace(F5)
    nodes.advance(100, 3)
    assert (nodes[F5].log.trusted, unready(nodes)) == (4, [F5])
    nodes.restart(F5)
    assert unready(nodes) == [F5]
    nodes.advance(100)
    nodes.release()
    assert unready(nodes) == []


def test_a_restarted_voter_is_ready_without_a_leader_and_catches_up_with_one() -> None:
    nodes = filled()
    nodes.stop(F5)
    nodes.propose(write(11))
    nodes.stop(L)
    nodes.start(F5)
    nodes.advance(100, 3)
    assert unready(nodes) == []
    nodes.hold_appends(F5)
    nodes.start(L)
    nodes.advance(100, 3)
    assert unready(nodes) == [F5]
    nodes.release()
    nodes.advance(100)
    assert unready(nodes) == []


def test_followers_stay_ready_while_the_leadership_moves() -> None:
    nodes = filled()
    nodes.hold(lambda sender, to, message: isinstance(message, Heartbeat))
    nodes.promote(F1)
    assert (nodes[F1].role, unready(nodes)) == ("leader", [])


def test_a_follower_that_has_missed_more_than_a_range_is_not_ready() -> None:
    nodes = filled()
    nodes.hold_appends(F2, F5)
    for call_id, follower, expected in ((20, F2, []), (30, F5, [F5])):
        nodes.propose(*map(write, range(call_id, call_id + 4)))
        nodes.relink(L, follower)
        nodes.advance(100)
        assert unready(nodes) == expected


def test_a_follower_that_needs_a_snapshot_is_not_ready() -> None:
    nodes = filled()
    nodes.handle(F5, SnapshotArriving(L))
    assert unready(nodes) == [F5]
    nodes.advance(100)
    assert unready(nodes) == []


def test_a_follower_is_not_ready_before_a_new_leader_has_committed_what_it_took_over() -> None:
    nodes = Cluster()
    nodes.hold(lambda sender, to, message: isinstance(message, Ack))
    nodes.propose(write(1))
    nodes.restart(F5)
    nodes.restart(L)
    nodes.advance(100, 3)
    assert (nodes[F5].log.last, nodes[F5].log.trusted) == (1, 0)
    assert F5 in unready(nodes)
    nodes.release()
    nodes.advance(100, 3)
    assert unready(nodes) == []
