"""A stopping leader offers the leadership to a follower."""

import pytest

from retinue.core.events import DiskLow, LinkUp, Reason, Stopping
from retinue.core.messages import TransferOffer, TransferReady
from retinue.core.replica import Limits
from tests.core.cluster import Cluster
from tests.core.parts import F1, F2, F3, FOLLOWERS, L, write
from tests.core.test_transfer import cluster


def stop(nodes: Cluster, name: str = L, candidates: tuple[str, ...] = tuple(FOLLOWERS)) -> None:
    nodes.handle(name, Stopping(candidates))
    nodes.run()


def leaders(nodes: Cluster) -> list[str]:
    return [name for name, node in nodes.nodes.items() if node.role != "follower"]


def test_pending_writes_commit_and_later_ones_are_refused() -> None:
    nodes = cluster()
    nodes.hold_appends(*FOLLOWERS)
    nodes.propose(write(1, value=b"first"))
    stop(nodes)
    stop(nodes)
    nodes.propose(write(2))
    assert set(leaders(nodes)) == {L, F1}, "a transfer in progress gets no rival"
    nodes.release()
    nodes.assert_committed(1)
    nodes.assert_refused(2, Reason.NOT_LEADER)
    assert (leaders(nodes), nodes[F1].led_by, nodes.value(F1)) == ([F1], "transfer", b"first")


def test_the_most_advanced_candidate_is_chosen() -> None:
    nodes = cluster()
    nodes.hold_appends(F2)
    nodes.propose(write(1))
    stop(nodes, candidates=(F2, F3))
    assert leaders(nodes) == [F3]


@pytest.mark.parametrize("obstacle", [Stopping(()), DiskLow(low=True)])
def test_a_follower_that_cannot_lead_is_passed_over(obstacle: Stopping | DiskLow) -> None:
    nodes = cluster()
    nodes.handle(F1, obstacle)
    stop(nodes)
    assert leaders(nodes) == [L]
    stop(nodes)
    assert leaders(nodes) == [F2]


def test_no_offer_without_elections_or_if_the_others_could_not_write() -> None:
    manual, reduced = cluster(Limits(failover_ms=0)), cluster()
    reduced.stop(F1, F2)
    for nodes in (manual, reduced):
        stop(nodes)
        assert not any(isinstance(message, TransferOffer) for _, _, message in nodes.delivered)


def test_a_transferee_that_stops_gives_up() -> None:
    nodes = cluster()
    nodes.hold(lambda sender, to, message: isinstance(message, TransferReady))
    stop(nodes)
    stop(nodes, F1)
    nodes.release()
    nodes.propose(write(1))
    nodes.assert_committed(1)
    assert leaders(nodes) == [L]


def test_a_transferee_continues_if_the_leader_dies() -> None:
    nodes = cluster()
    nodes.hold(lambda sender, to, message: isinstance(message, TransferReady))
    stop(nodes)
    nodes.stop(L)
    nodes.advance(50)
    assert nodes[F1].serving


def test_a_late_offer_does_not_depose_the_next_leader() -> None:
    nodes = cluster()
    nodes.cut(F1)
    stop(nodes)
    stop(nodes)
    nodes.stop(L)
    nodes.heal()
    nodes.send(L, F1, TransferOffer(1))
    nodes.advance(100, 6)
    assert leaders(nodes) == [F2]


def test_an_offer_counts_only_from_the_leader_in_its_epoch() -> None:
    nodes = cluster()
    nodes.hold(lambda sender, to, message: isinstance(message, LinkUp))
    nodes.send(F2, F1, TransferOffer(1))
    nodes.send(L, F1, TransferOffer(7))
    nodes.run()
    assert leaders(nodes) == [L]
