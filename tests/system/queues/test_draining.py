"""Real workers with default settings drain a full store through a failover, while a producer keeps trying."""

import pytest

from bench.queues.draining import LIBRARIES, Plan, measure
from bench.queues.program import ERRORS, noted

PLAN = Plan(limit_bytes=1 << 20, payload_bytes=20_000, failing=0.3, settle_s=0)
LOADS = {
    "large results": Plan(limit_bytes=12 << 20, payload_bytes=30_000, result_bytes=200_000, settle_s=3),
    "failing jobs": Plan(failing=1, error_bytes=50_000, result_bytes=100, settle_s=3),
}


@pytest.mark.slow
@pytest.mark.parametrize("library", LIBRARIES)
def test_no_job_is_lost_or_stuck_when_some_fail_once(tmp_path, library):
    outcome = measure(library, PLAN, tmp_path)
    assert (outcome.lost, outcome.stuck) == (0, 0), (tmp_path / "app/worker.log").read_text()[-3000:]
    assert outcome.done == outcome.accepted > len(noted(tmp_path / "app" / ERRORS)) > 0
    assert (outcome.repeated, outcome.exits) == (0, 0)
    assert 0.9 * PLAN.limit_bytes < outcome.peak_bytes < 2 * PLAN.limit_bytes


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("load", LOADS)
@pytest.mark.parametrize("library", ["celery", "rq", "dramatiq", "huey", "taskiq"])
def test_jobs_whose_outcomes_do_not_fit_wait_until_the_limit_is_lifted(tmp_path, library, load):
    outcome = measure(library, LOADS[load], tmp_path)
    assert (outcome.done, outcome.lost_results) == (outcome.accepted, 0), outcome
    assert (outcome.repeated, outcome.exits) == (0, 0)
    assert outcome.peak_bytes < 10 * LOADS[load].limit_bytes
