"""Real workers with default settings drain a full store through a failover, while a producer keeps trying."""

import pytest

from bench.queues.draining import LIBRARIES, Plan, measure
from bench.queues.program import ERRORS, noted

PLAN = Plan(limit_bytes=1 << 20, payload_bytes=20_000, failing=0.3, settle_s=0)


@pytest.mark.slow
@pytest.mark.parametrize("library", LIBRARIES)
def test_no_job_is_lost_or_stuck_when_some_fail_once(tmp_path, library):
    outcome = measure(library, PLAN, tmp_path)
    assert (outcome.lost, outcome.stuck) == (0, 0), (tmp_path / "app/worker.log").read_text()[-3000:]
    assert outcome.done == outcome.accepted > len(noted(tmp_path / "app" / ERRORS)) > 0
    assert (outcome.repeated, outcome.exits) == (0, 0)
    assert 0.9 * PLAN.limit_bytes < outcome.peak_bytes < 2 * PLAN.limit_bytes
