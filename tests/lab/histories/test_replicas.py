"""Replica comparison: how followers diverge from the leader, and why."""

from collections.abc import Mapping, Sequence

import pytest

from retinue.lab.histories.history import Operation, OperationKind, OperationOutcome
from retinue.lab.histories.replicas import (
    Cell,
    Difference,
    DifferenceKind,
    NodeFacts,
    Settled,
    compare,
    difference,
    known_from,
    node_facts,
    summed,
)


def test_equal_dumps_have_no_differences() -> None:
    dump = {"a": Cell("1", 1), "b": Cell("2", 2)}
    assert compare(dump, dict(dump)) == []
    assert compare({}, {}) == []


def test_every_kind_of_difference_is_named_in_the_order_of_keys() -> None:
    leader = {"a": Cell("1", 5), "b": Cell("2", 6), "c": Cell("3", 7), "d": Cell("4", 8), "f": Cell("6", 9)}
    node = {"f": Cell("6", 9), "e": Cell("5", 2), "d": Cell("x", 8), "c": Cell("3", 17), "b": Cell("2", 3)}
    assert compare(leader, node) == [
        Difference("a", DifferenceKind.MISSING, Cell("1", 5), None),
        Difference("b", DifferenceKind.OLDER, Cell("2", 6), Cell("2", 3)),
        Difference("c", DifferenceKind.NEWER, Cell("3", 7), Cell("3", 17)),
        Difference("d", DifferenceKind.DIFFERENT, Cell("4", 8), Cell("x", 8)),
        Difference("e", DifferenceKind.EXTRA, None, Cell("5", 2)),
    ]


def test_without_versions_only_values_are_compared() -> None:
    assert difference(Cell("1", 0), Cell("1", 0)) is None
    assert difference(Cell("1", 0), Cell("2", 0)) is DifferenceKind.DIFFERENT
    assert difference(Cell("1", 7), Cell("1", 0)) is None
    assert difference(None, None) is None


def put(value: str, outcome: OperationOutcome = OperationOutcome.OK) -> Operation:
    return Operation(
        client="c", kind=OperationKind.PUT, key="k", value=value, invoked_ms=1, completed_ms=2, outcome=outcome
    )


def delete(outcome: OperationOutcome = OperationOutcome.OK) -> Operation:
    return Operation(client="c", kind=OperationKind.DELETE, key="k", invoked_ms=1, completed_ms=2, outcome=outcome)


def facts(
    history: Sequence[Operation],
    leader: Mapping[str, str],
    follower: Mapping[str, str],
    quorum: int = 0,
    silent: Sequence[str] = (),
) -> NodeFacts:
    first, other = ({key: Cell(value, 0) for key, value in dump.items()} for dump in (leader, follower))
    silent_nodes = dict.fromkeys(silent, "It sleeps.")
    settled = Settled(
        leader="leader", dumps={"leader": first, "f": other}, differences={}, waited_ms=0, silent=silent_nodes
    )
    return node_facts("f", compare(first, other), known_from(history, settled, quorum))


def test_a_key_written_once_and_never_replicated_is_missing() -> None:
    found = facts([put("a")], {"k": "a"}, {})
    assert (found.missing, found.missing_once, found.outdated) == (1, 1, 0)
    assert found.missing_keys == "k"


def test_a_deleted_key_may_have_been_on_the_follower() -> None:
    """The leader applied the put last and a follower the delete: that is reordering, not a lost send."""
    found = facts([put("a"), put("b"), delete()], {"k": "b"}, {})
    assert (found.missing, found.outdated, found.went_back) == (0, 1, 0)


def test_a_delete_that_had_no_effect_explains_nothing() -> None:
    assert facts([put("a"), delete(OperationOutcome.FAILED)], {"k": "a"}, {}).missing == 1


@pytest.mark.parametrize(
    ("history", "leader", "follower", "went_back", "came_back"),
    [
        ([put("a"), put("b")], {"k": "b"}, {"k": "a"}, 1, 0),
        ([put("a"), delete()], {}, {"k": "a"}, 0, 1),
        ([put("a"), put("b"), delete()], {"k": "b"}, {}, 1, 0),
        ([put("a"), put("b", OperationOutcome.UNKNOWN)], {"k": "b"}, {"k": "a"}, 0, 0),
        ([put("a"), delete(), delete(OperationOutcome.UNKNOWN)], {}, {"k": "a"}, 0, 0),
    ],
)
def test_a_follower_that_lacks_a_state_it_acknowledged_has_regressed(
    history: list[Operation], leader: dict[str, str], follower: dict[str, str], went_back: int, came_back: int
) -> None:
    found = facts(history, leader, follower, quorum=1)
    assert (found.went_back, found.came_back) == (went_back, came_back)
    assert found.outdated + found.undeleted == 1


def test_a_smaller_quorum_implies_nothing_about_one_follower() -> None:
    history, leader, follower = [put("a"), put("b")], {"k": "b"}, {"k": "a"}
    assert facts(history, leader, follower, quorum=1, silent=["g"]).went_back == 0
    assert facts(history, leader, follower, quorum=0).went_back == 0
    assert facts(history, leader, follower, quorum=2, silent=["g"]).went_back == 1


def test_facts_of_several_rounds_add_up() -> None:
    rounds = [NodeFacts(node="f", missing=1, missing_keys="a"), NodeFacts(node="g"), NodeFacts(node="f", missing=2)]
    assert summed(rounds) == (NodeFacts(node="f", missing=3, missing_keys="a"), NodeFacts(node="g"))
