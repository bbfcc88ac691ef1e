"""History checkers: small correct and incorrect histories for each rule."""

from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import structs

from retinue.lab.histories.checks import (
    AT_LEADER,
    FinalNode,
    check_final,
    check_history,
    check_list,
    check_outcome,
    check_sums,
    find_losses,
)
from retinue.lab.histories.history import (
    ABSENT,
    PRESENT,
    Level,
    Operation,
    OperationKind,
    OperationOutcome,
    load_history,
    save_history,
)
from retinue.lab.histories.linearizability import search_key
from retinue.lab.histories.replicas import Cell


def put(value: str | None, begin: float, end: float | None, version: int = 0, **more: Any) -> Operation:
    """A put of client w; without an end its outcome is unknown."""
    usual = Operation(
        client="w",
        kind=OperationKind.PUT,
        key="k",
        value=value,
        outcome=OperationOutcome.UNKNOWN if end is None else OperationOutcome.OK,
        invoked_ms=begin,
        completed_ms=end,
        version=version,
        request_id=f"id-{value}",
    )
    return structs.replace(usual, **more)


def delete(begin: float, end: float | None, version: int = 0, **more: Any) -> Operation:
    """A delete of client w."""
    return put(None, begin, end, version, **({"kind": OperationKind.DELETE, "request_id": "id-delete"} | more))


def read(value: str | None, begin: float, end: float, version: int = 0, level: Level = Level.STRONG) -> Operation:
    """A read of client r."""
    return put(None, begin, end, version, client="r", kind=OperationKind.READ, observed=value, level=level)


def checks_of(history: list[Operation], **options: Any) -> set[str]:
    """The names of the checks that a history violates."""
    return {violation.check for violation in check_history(history, **options).violations}


WRITES = [put("a", 0, 1, 1), put("b", 2, 3, 2)]
OWN_WRITES = [put("a", 0, 1, 1, client="r"), put("b", 2, 3, 2, client="r")]
DELETED = [put("a", 0, 1, 1, client="r"), delete(1, 2, 2), read(None, 3, 4, 0, Level.SESSION)]

GOOD = {
    "one after the other": [put("a", 0, 1, 1), read("a", 2, 3, 1), put("b", 4, 5, 2), read("b", 6, 7, 2)],
    "a read during a write may see either": [put("a", 0, 1, 1), put("b", 2, 9, 2), read("a", 3, 4, 1)],
    "an unknown write takes effect late": [
        put("a", 0, 1, 1),
        put("b", 2, None),
        read("a", 5, 6, 1),
        read("b", 7, 8, 2),
    ],
    "an unknown write never takes effect": [put("a", 0, None), read(None, 5, 6)],
    "an unknown delete": [put("a", 0, 1, 1), delete(2, None), read(None, 5, 6)],
    "compare-and-set": [put("a", 0, 1, 1), put("b", 2, 3, 2, expected=1), read("b", 4, 5, 2)],
    "put if absent after a delete": [put("a", 0, 1, 1), delete(2, 3, 2), put("b", 4, 5, 3, expected=ABSENT)],
    "a stale local read": [*WRITES, read("a", 4, 5, 1, Level.LOCAL)],
    "a session that knows nothing newer": [*WRITES, read("a", 4, 5, 1, Level.SESSION)],
    "a session that finds a key deleted": [*DELETED, read(None, 5, 6, 0, Level.SESSION)],
}

BAD = {
    "a stale read": ([*WRITES, read("a", 4, 5, 1)], {"linearizability", "stale read"}),
    "a lost write": ([put("a", 0, 1, 1), read(None, 2, 3)], {"linearizability", "lost value"}),
    "an older value comes back": (
        [put("a", 0, 1, 1), put("b", 2, None), read("b", 4, 5, 2), read("a", 6, 7, 1)],
        {"linearizability", "stale read"},
    ),
    "a deleted value comes back": (
        [put("a", 0, 1, 1), delete(2, 3, 2), read("a", 4, 5, 1)],
        {"linearizability", "stale read"},
    ),
    "an unknown write is seen and gone": ([put("a", 0, None), read("a", 1, 2), read(None, 3, 4)], {"linearizability"}),
    "a lost update": (
        [put("a", 0, 1, 1), put("b", 2, 3, 2, expected=1), put("c", 2, 4, 3, expected=1)],
        {"linearizability", "lost update"},
    ),
    "a delete of what is absent": ([delete(0, 1, 1, expected=PRESENT)], {"linearizability"}),
    "versions against time": ([put("a", 0, 1, 2), put("b", 2, 3, 1)], {"version order"}),
    "two values of one version": (
        [put("a", 0, 1, 1), put("b", 0, None), read("b", 2, 3, 1)],
        {"one value per version"},
    ),
    "a value that no client wrote": ([read("ghost", 0, 1, 1)], {"linearizability", "phantom"}),
    "a value from the future": (
        [read("a", 0, 1, 1), put("a", 2, 3, 1)],
        {"linearizability", "read from the future", "version order"},
    ),
    "a session goes back": (
        [*WRITES, read("b", 4, 5, 2, Level.SESSION), read("a", 6, 7, 1, Level.SESSION)],
        {"session"},
    ),
    "a session misses its newest write": ([*OWN_WRITES, read("a", 4, 5, 1, Level.SESSION)], {"session"}),
    "a session misses all of its writes": ([*OWN_WRITES, read(None, 4, 5, 0, Level.SESSION)], {"session"}),
    "a session sees a deleted value again": ([*DELETED, read("a", 5, 6, 1, Level.SESSION)], {"session"}),
}
"""Histories, and all checks that they violate."""


@pytest.mark.parametrize("name", GOOD)
def test_correct_histories_are_explained(name: str) -> None:
    assert checks_of(GOOD[name]) == set()


@pytest.mark.parametrize("name", BAD)
def test_wrong_histories_are_refused(name: str) -> None:
    history, checks = BAD[name]
    assert checks_of(history) == checks


def test_committed_reads_count_only_with_a_fixed_leader() -> None:
    history = [*WRITES, read("a", 4, 5, 1, Level.COMMITTED)]
    assert checks_of(history) == set()
    assert "stale read" in checks_of(history, linearizable=AT_LEADER)


def test_a_failed_condition_shows_the_state_where_the_leader_is_fixed() -> None:
    history = [*WRITES, put("c", 4, 5, 1, expected=7, outcome=OperationOutcome.CONDITION_FAILED)]
    assert checks_of(history) == set()
    assert "stale read" in checks_of(history, linearizable=AT_LEADER)


def test_the_search_gives_up_at_its_cap() -> None:
    history = [put(f"{number}", 0, 100, number + 1) for number in range(12)] + [read("gone", 200, 201)]
    assert search_key(history, max_states=50).linearizable is None
    assert check_history(history, max_states=50).undecided == 1


@settings(max_examples=60, deadline=None)
@given(st.lists(st.tuples(st.sampled_from("wrdu"), st.floats(0, 3), st.floats(0, 3)), max_size=25))
def test_any_history_of_an_atomic_register_is_linearizable(steps: list[tuple[str, float, float]]) -> None:
    """Operations that take effect one by one, seen through any delays, always have an order."""
    history: list[Operation] = []
    value: str | None = None
    version = 0
    for step, (what, before, after) in enumerate(steps):
        begin, end = step - before, step + after
        if what == "r":
            history.append(read(value, begin, end, version if value is not None else 0))
            continue
        value = None if what == "d" else f"v{step}"
        version = step + 1
        if what == "d":
            history.append(delete(begin, end, version, request_id=f"id-{step}"))
        else:
            history.append(put(value or "", begin, None if what == "u" else end, 0 if what == "u" else version))
    assert search_key(history).linearizable is True


def final(name: str = "n1", **fields: Any) -> FinalNode:
    """A node that holds write `a` at version 1."""
    return structs.replace(FinalNode(name, 1, 0, "d", requests={"id-a": [1]}), **fields)


def broken(nodes: list[FinalNode], history: list[Operation]) -> list[str]:
    """The guarantees that the final state violates."""
    return [violation.check for violation in check_final(nodes, history)]


@pytest.mark.parametrize(
    ("node", "check"),
    [
        (final("n2", digest="other"), "nodes equal"),
        (final("n2", pending=1), "nothing pending"),
        (final("n2", requests={}), "acknowledged exactly once"),
        (final("n2", requests={"id-a": [1, 2]}), "acknowledged exactly once"),
        (final("n2", requests={"id-a": [2]}), "acknowledged exactly once"),
    ],
)
def test_final_checks_see_one_node_that_differs(node: FinalNode, check: str) -> None:
    history = [put("a", 0, 1, 1)]
    assert broken([final()], history) == []
    assert broken([final(), node], history) == [check]


def test_superseded_rows_below_the_floor_may_be_gone() -> None:
    assert broken([final(), final("n2", floor=1, requests={})], [put("a", 0, 1, 1)]) == []


def test_unknown_writes_are_the_same_everywhere() -> None:
    history = [put("a", 0, None)]
    assert broken([final(), final("n2")], history) == []
    assert broken([final(requests={}), final("n2", requests={})], history) == []
    assert broken([final(), final("n2", requests={})], history) == ["unknown, but the same everywhere"]
    assert broken([final(requests={"id-a": [1, 2]})], history) == ["one request, one version"]


def test_a_refused_write_is_on_no_node() -> None:
    refused = [put("a", 0, 1, outcome=OperationOutcome.FAILED)]
    assert broken([final()], refused) == ["refused means nothing written"]
    assert broken([final(requests={})], refused) == []


def test_lists_and_sums() -> None:
    grown = [put("1", 0, 1, 1), put("1,2", 2, 3, 2)]
    assert not list(check_list(grown, "k", "1,2"))
    assert list(check_list(grown, "k", "1,3"))
    assert list(check_list(grown, "k", "1,2,2"))
    scan = Operation(
        client="r", kind=OperationKind.SCAN, key="s/", invoked_ms=0, observed='{"s/a": "40:x", "s/b": "60:x"}'
    )
    assert not list(check_sums([scan], "s/", 100))
    assert list(check_sums([scan], "s/", 99))


def test_histories_round_trip_through_a_file(tmp_path: Path) -> None:
    history = [put("a", 0, 1.5, 1), read("a", 2, 3, 1), delete(4, None, expected=PRESENT)]
    save_history(tmp_path / "history.jsonl", history)
    assert load_history(tmp_path / "history.jsonl") == history


BOTH = [put("a", 0, 5), put("b", 2, 3)]


@pytest.mark.parametrize(
    ("history", "final", "lost"),
    [
        ([put("a", 0, 1), put("b", 2, 3)], "b", None),
        ([put("a", 0, 1), put("b", 2, 3)], "a", "b"),
        ([put("a", 0, 1), put("b", 2, 3)], None, "b"),
        (BOTH, "a", None),
        (BOTH, "b", None),
        ([put("a", 0, None), put("b", 2, 3)], "a", None),
        ([put("a", 0, None), put("b", 2, 3)], "b", None),
        ([put("a", 0, None)], None, None),
        ([put("b", 0, 1), delete(2, None)], None, None),
        ([put("a", 0, 1), put("b", 2, 3, outcome=OperationOutcome.FAILED)], "b", "a"),
        ([put("a", 0, 1), delete(2, 3)], None, None),
    ],
)
def test_the_final_state_shows_which_acknowledged_write_is_lost(
    history: list[Operation], final: str | None, lost: str | None
) -> None:
    found = find_losses(history, {} if final is None else {"k": Cell(final, 0)})
    assert [loss.write.value for loss in found] == ([] if lost is None else [lost])


def test_a_deleted_key_must_not_come_back() -> None:
    [loss] = find_losses([put("a", 0, 1), delete(2, 3)], {"k": Cell("a", 0)})
    assert loss.write.kind is OperationKind.DELETE
    assert str(loss) == "the delete of 'k' was acknowledged, and the key has 'a'"


def test_versions_are_used_if_present() -> None:
    history = [put("a", 0, 10, 2), put("b", 1, 10, 1)]
    assert find_losses(history, {"k": Cell("a", 2)}) == []
    assert [loss.write.value for loss in find_losses(history, {"k": Cell("b", 1)})] == ["a"]


def test_the_final_state_is_part_of_the_history() -> None:
    good = check_outcome(WRITES, {"k": Cell("b", 2)}, 10, AT_LEADER)
    assert (good.lost, good.violations, good.linearizable) == ([], [], True)
    bad = check_outcome(WRITES, {"k": Cell("a", 1)}, 10, AT_LEADER)
    assert bad.linearizable is False
    assert "stale read" in {violation.check for violation in bad.violations}


def test_without_versions_the_search_for_an_order_decides() -> None:
    history = [put("a", 0, 1), put("b", 2, 3), read("a", 4, 5, level=Level.COMMITTED)]
    stale = check_outcome(history, {"k": Cell("b", 0)}, 10, AT_LEADER)
    assert [violation.check for violation in stale.violations] == ["linearizability"]
    assert (stale.lost, stale.linearizable) == ([], False)
    assert check_outcome(history[:2], {"k": Cell("b", 0)}, 10, AT_LEADER).violations == []


def test_without_a_final_state_no_write_is_reported_lost() -> None:
    found = check_outcome([put("a", 0, 1)], None, 10, AT_LEADER)
    assert (found.lost, found.violations, found.linearizable) == ((), [], True)


@settings(max_examples=300, deadline=None)
@given(st.lists(st.tuples(st.sampled_from("wcdrs"), st.booleans()), max_size=12), st.booleans())
def test_a_correct_history_stays_correct_whichever_versions_are_unknown(
    steps: list[tuple[str, bool]], final_known: bool
) -> None:
    history: list[Operation] = []
    value: str | None = None
    version = 0
    for step, (what, known) in enumerate(steps, 1):
        begin, end = 2 * step, 2 * step + 1
        if what in "rs":
            level = Level.STRONG if what == "r" else Level.SESSION
            history.append(read(value, begin, end, version if known and value else 0, level))
            continue
        expected = version if what == "c" and value else None
        value, version = None if what == "d" else f"v{step}", step
        write = delete(begin, end) if value is None else put(value, begin, end, expected=expected)
        history.append(structs.replace(write, client="r", version=version if known else 0))
    state = {} if value is None else {"k": Cell(value, version if final_known else 0)}
    found = check_outcome(history, state, 100, AT_LEADER)
    assert (found.violations, found.lost) == ([], [])


def test_a_delete_without_a_version_is_not_older_than_a_put_with_one() -> None:
    history = [put("a", 0, 1, 7), delete(2, 3)]
    found = check_outcome(history, {}, 10, AT_LEADER)
    assert (found.violations, found.lost) == ([], [])
    [loss] = find_losses(history, {"k": Cell("a", 7)})
    assert loss.write.kind is OperationKind.DELETE


def test_a_delete_without_a_version_does_not_excuse_the_loss_of_a_later_put() -> None:
    found = check_outcome([delete(0, 1), put("a", 2, 3, 7)], {}, 10, AT_LEADER)
    assert [loss.write.value for loss in found.lost] == ["a"]
    assert found.linearizable is False
