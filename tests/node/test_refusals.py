"""Error messages name the cause and the remedy."""

import pytest

from retinue.core.events import Outcome, Reason, Result
from retinue.node.refusals import takeover_error


@pytest.mark.parametrize(
    ("promised", "expected"), [(1, "2 nodes with a vote must promise, and 1 have"), (2, "enough nodes have promised")]
)
def test_a_slow_take_over_reports_what_it_waits_for(promised: int, expected: str) -> None:
    result = Result(Outcome.UNKNOWN, Reason.TIMEOUT, epoch=7, acks=promised, required=2)
    assert expected in takeover_error(result, "follower1").detail
