"""Commit order: which versions may commit before an earlier one."""

import pytest

from retinue.core.entries import Change, Kind, merge_changes
from retinue.core.events import Outcome, Write
from tests.core.cluster import silent
from tests.core.parts import F1, F2, F3, FOREVER, L, write

QUORUM = (F1, F2, F3)


def batch(call_id, *keys):
    return Write(call_id, merge_changes([Change(Kind.PUT, key, b"batch") for key in keys]), FOREVER)


@pytest.mark.parametrize(
    ("earlier", "later", "overtakes"),
    [
        (write(1, "x"), write(2, "x"), True),
        (write(1, "x"), batch(2, "x", "y"), True),
        (batch(1, "x", "y"), write(2, "z"), True),
        (write(1, "y", reads={"x": 0}), write(2, "y"), True),
        (batch(1, "x", "y"), write(2, "x"), False),
        (batch(1, "x", "y"), batch(2, "z", "y"), False),
        (write(1, "y", reads={"x": 0}), write(2, "x"), False),
    ],
)
def test_a_version_overtakes_only_what_no_reader_could_see_in_part(earlier, later, overtakes):
    cluster = silent()
    cluster.propose(earlier, later)
    cluster.ack(QUORUM, 2)
    assert (2 in cluster.replies) is overtakes
    cluster.ack(QUORUM, 1)
    cluster.assert_committed(1, 2)


def test_a_chain_of_deferred_versions_commits_with_its_first():
    cluster = silent()
    cluster.propose(write(1, "hole"), batch(2, "a", "b"), batch(3, "b", "c"), write(4, "c"))
    cluster.ack(QUORUM, 4, 3)
    assert not cluster.replies
    cluster.ack(QUORUM, 2)
    cluster.assert_committed(2, 3, 4)


def test_a_deferred_write_is_accepted_early_only_if_it_requests_less_than_the_quorum():
    cluster = silent()
    cluster.propose(batch(1, "x", "y"), write(2, "x", acks=2), write(3, "x", acks=3))
    cluster.ack(QUORUM, 2, 3)
    assert {call_id: result.outcome for call_id, result in cluster.replies.items()} == {2: Outcome.ACCEPTED}
    cluster.ack(QUORUM, 1)
    cluster.assert_committed(3)


def test_a_value_is_pinned_until_the_entry_that_read_it_is_trusted():
    cluster = silent()
    cluster.propose(write(1, "hole"), write(2, "x", reads={"x": 7}))
    order = cluster[L].leadership.commit_order
    cluster.ack(QUORUM, 2)
    assert (order.pins("x", 7), order.pins("x", 8), order.pins("y", 7)) == (True, False, False)
    cluster.ack(QUORUM, 1)
    assert not order.pins("x", 7)
