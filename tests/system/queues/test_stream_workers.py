"""Real workers of the libraries whose queues are streams. The first test to run installs the libraries."""

import time

import msgspec
import pytest

from bench.queues.apps import DEFAULTS, App
from bench.queues.draining import Plan, measure
from bench.queues.faults import inject
from bench.queues.retinue import retinue
from bench.queues.streams import WORKERS, unfinished_entries
from tests.system.queues.test_default_settings import LATE_REPEATS_S, SHORT, run_jobs
from tests.waiting import wait_until

ON_REQUEST = msgspec.structs.replace(DEFAULTS, producer="myapp")
IDLE_S = 10

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def test_jobs_run_once_through_faults(tmp_path):
    run_jobs(SHORT, tmp_path, LATE_REPEATS_S, libraries=WORKERS)


@pytest.mark.parametrize(("library", "failing"), [("pydocket", 0.3), ("taskiq", 0.3), ("faststream", 0)])
def test_a_worker_drains_a_full_store_through_a_failover(tmp_path, library, failing):
    plan = Plan(limit_bytes=1 << 20, failing=failing, settle_s=0)
    outcome = measure(library, plan, tmp_path)
    assert outcome.done == outcome.accepted, (tmp_path / "app/worker.log").read_text()[-3000:]
    assert (outcome.repeated, outcome.exits) == (0, 0)
    assert 0.9 * plan.limit_bytes < outcome.peak_bytes < 2 * plan.limit_bytes


@pytest.mark.parametrize("library", WORKERS)
def test_the_job_of_a_dead_worker_stays_pending_through_a_failover_and_runs_again(tmp_path, library):
    def has_run_again():
        if library == "taskiq":  # It looks for such jobs only after it has read a new one.
            app.enqueue("other")
        return len(app.runs()["held"]) > 1

    with (
        retinue(tmp_path) as store,
        store.connect(0) as client,
        App(library, store.url(0), tmp_path / "app", recipes=ON_REQUEST) as app,
    ):
        app.enqueue("held")
        app.start_worker()
        wait_until(app.runs, "the first run", 60)
        app.kill_worker()
        inject(store, "kill")
        assert any(unfinished_entries(client))
        app.release()
        app.environment["RECLAIM_S"] = "3"
        app.start_worker()
        wait_until(has_run_again, "the second run", 120)
        wait_until(lambda: not any(unfinished_entries(client)), "the acknowledgement", 60)
        assert len(app.runs()["held"]) == 2


@pytest.mark.parametrize(("library", "heartbeats"), [("pydocket", IDLE_S // 2), ("taskiq", 0), ("faststream", 0)])
def test_an_idle_worker_commits_only_its_heartbeats(tmp_path, library, heartbeats):
    def count_commits():
        before = client.info("replication")["master_repl_offset"]
        time.sleep(IDLE_S)
        return client.info("replication")["master_repl_offset"] - before

    with (
        retinue(tmp_path) as store,
        store.connect(0) as client,
        App(library, store.url(0), tmp_path / "app", recipes=ON_REQUEST) as app,
    ):
        app.enqueue("first")
        app.start_worker()
        wait_until(app.runs, "the job", 60)
        wait_until(lambda: count_commits() <= heartbeats, "a time without other commits", 100)
        assert app.exits_s == []
