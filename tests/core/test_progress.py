"""`Progress`, against a model that is a set of versions."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from retinue.core.progress import Progress

acks = st.lists(
    st.tuples(st.lists(st.integers(1, 30), max_size=5), st.integers(0, 30), st.integers(0, 10)), max_size=20
)


@given(acks)
@example([([3], 0, 0), ([], 4, 0)])  # a lost acknowledgement is made up by the next contiguous point
def test_acknowledged_versions_are_counted_once_and_never_forgotten(history: list[tuple[list[int], int, int]]) -> None:
    progress, held, reported = Progress("f"), set[int](), set[int]()
    for versions, contiguous, decided in history:
        news = progress.acknowledge(versions, contiguous, decided)
        fresh = {*versions, *range(1, contiguous + 1)} - held
        held |= fresh
        assert news == sorted(version for version in fresh if version > decided)
        assert not reported & set(news)
        reported |= set(news)
        assert {version for version in range(1, 31) if progress.holds(version)} == held
        assert progress.contiguous + 1 not in held
        assert all(version > progress.contiguous for version in progress.acked)
        assert progress.sent >= progress.contiguous


def test_versions_that_are_decided_are_not_listed_one_by_one() -> None:
    progress = Progress("f")
    assert progress.acknowledge([], 1_000_000_000_000, 999_999_999_998) == [999_999_999_999, 1_000_000_000_000]


@pytest.mark.parametrize(("node_id", "has_reported"), [("disk.1", True), ("disk.2", False)])
def test_a_followers_report_holds_until_it_has_another_disk(node_id: str, has_reported: bool) -> None:
    progress = Progress("f")
    progress.restart("disk.1")
    assert not progress.has_reported
    progress.acknowledge([], 3, 0)
    progress.restart(node_id)
    assert progress.has_reported == has_reported


@pytest.mark.parametrize(("node_id", "kept"), [("disk.1", (3, {5}, 7, True)), ("disk.2", (0, set(), None, False))])
def test_a_new_link_keeps_what_the_same_disk_has_acknowledged(node_id: str, kept: tuple[object, ...]) -> None:
    progress = Progress("f")
    progress.restart("disk.1")
    progress.acknowledge([5], 3, 0)
    progress.voter = progress.promised = progress.live = progress.diverged = True
    progress.admit_at = 7
    progress.restart(node_id)
    assert (progress.contiguous, progress.acked, progress.admit_at, progress.diverged) == kept
    assert progress.linked
    assert (progress.voter, progress.promised, progress.live) == (False, False, False)


@pytest.mark.parametrize(
    ("linked", "promised", "voter", "diverged", "reachable"),
    [
        (True, True, True, False, True),
        pytest.param(True, False, False, False, True, id="it will promise within a round trip"),
        (True, True, True, True, False),
        (True, True, False, False, False),
        (False, True, True, False, False),
    ],
)
def test_a_write_may_count_on_linked_voters_that_agree(
    linked: bool, promised: bool, voter: bool, diverged: bool, reachable: bool
) -> None:
    progress = Progress("f")
    progress.linked, progress.promised, progress.voter, progress.diverged = linked, promised, voter, diverged
    assert progress.reachable is reachable
