"""On a running server, a queue of requests is not taken for a queue of sends."""

import pytest

from tests.lab.grader.processes import checked_running
from tests.lab.grader.variants import draw

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def test_a_leader_that_serves_one_request_at_a_time_is_named():
    checked = checked_running(draw(11).with_fault("requests queue", "blocked event loop"), quorum=4)
    assert checked.names("FAIL") == ["requests queue"]


def test_a_lock_around_each_write_is_no_pool():
    checked = checked_running(draw(11).with_fault("requests queue", "lock held while replicating"), max_delay_ms=500)
    assert checked.result == "undecided"
    assert "requests queue" in checked.names("undecided")
