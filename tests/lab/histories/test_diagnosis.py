import pytest

from retinue.lab.histories.diagnosis import (
    LAST_ARRIVAL,
    LOST_DELETES,
    LOST_SENDS,
    LOST_WRITES,
    MORE_THAN_WAITING,
    RESURRECTED,
    STALE_FOR_GOOD,
    TOO_FEW_REPLICAS,
    Facts,
    diagnose,
    slower_than_all,
)
from retinue.lab.histories.replicas import NodeFacts


def names(*nodes: NodeFacts, **more: object) -> list[str]:
    return [fault.name for fault in diagnose(Facts(nodes=nodes, settled_s=3, **more))]  # type: ignore[arg-type]


def test_a_correct_cluster_has_no_faults() -> None:
    assert names(NodeFacts(node="follower1"), NodeFacts(node="follower2"), once=40, quorum=3) == []


@pytest.mark.parametrize(
    ("facts", "name"),
    [
        (NodeFacts(node="f", missing=2), LOST_SENDS),
        (NodeFacts(node="f", undeleted=2, came_back=1), RESURRECTED),
        (NodeFacts(node="f", undeleted=2), LOST_DELETES),
        (NodeFacts(node="f", outdated=2, went_back=1), LAST_ARRIVAL),
        (NodeFacts(node="f", outdated=2), STALE_FOR_GOOD),
    ],
)
def test_each_kind_of_divergence_has_a_named_fault(facts: NodeFacts, name: str) -> None:
    assert names(facts) == [name]


def test_losses_come_first() -> None:
    seen = NodeFacts(node="f", missing=1)
    assert names(seen, lost=("it is gone",), few_copies=1, quorum=3) == [LOST_WRITES, TOO_FEW_REPLICAS, LOST_SENDS]


def test_the_summary_has_counts_nodes_and_cause() -> None:
    nodes = (
        NodeFacts(node="follower1", missing=8, missing_once=8, missing_keys="a, b"),
        NodeFacts(node="follower3", missing=12, missing_once=12, missing_keys="c"),
    )
    [fault] = diagnose(Facts(nodes=nodes, settled_s=3.2, once=20))
    assert fault.name == LOST_SENDS
    inferred_quorum = "1.0 of 2 followers never get a key that is written once, as if the quorum were 1: "
    for part in ("3 s", "12 keys", "follower3: 12, follower1: 8", "a, b at follower1", inferred_quorum):
        assert part in fault.summary


def test_writes_that_take_longer_than_all_followers_are_named() -> None:
    fault = slower_than_all(1, 1250.0, 833.3)
    assert fault is not None
    assert fault.name == MORE_THAN_WAITING
    assert "1250 ms" in fault.seen
    assert "833 ms" in fault.seen


def test_an_overhead_alone_is_no_fault() -> None:
    assert slower_than_all(5, 860.0, 833.3) is None
