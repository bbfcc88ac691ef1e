"""The job benchmarks: the schedule of faults, the plot, and short runs."""

import json

import pytest
import redis

from bench import jobs, jobs_load, jobs_plot
from bench.jobs_apps import App
from bench.jobs_run import JOBS_PER_S, Fault, Load, Tally, schedule
from bench.systems.contract import Work
from tests.waiting import wait_until


def test_a_seed_gives_one_schedule_with_all_faults():
    faults = schedule(50, 20, seed=1)
    assert faults == schedule(50, 20, seed=1) != schedule(50, 20, seed=2)
    assert sorted(fault.kind for fault in faults) == ["kill"] * 50 + ["partition"] * 20


def test_the_plot_shows_running_totals():
    counts = {"acknowledged": 9, "refused": 0, "longest_wait_s": 1.0, "worker_exits": 0}
    tally = Tally(system="valkey", library="rq", lost=[1, 1, 2], stored=[], repeated=[0, 2], **counts)
    figure = jobs_plot.outcomes([Fault("kill", 1), Fault("partition", 1)], [tally])
    assert [list(axes.lines[0].get_ydata()) for axes in figure.axes] == [[0, 2, 3], [0, 0, 0], [1, 1, 2]]


@pytest.mark.long
@pytest.mark.parametrize("library", JOBS_PER_S)
def test_a_job_that_has_not_run_counts_as_stored_until_it_is_gone(library, retinue_node, tmp_path):
    port = retinue_node.sentinels[0][1]
    with App(library, retinue_node.sentinels, tmp_path / "app") as app, redis.Redis(port=port) as leader:
        load = Load(app)
        load.start()
        wait_until(leader.dbsize, "an enqueue")
        load.stop()
        before = load.tally("retinue", port)
        leader.flushdb()
        after = load.tally("retinue", port)
    assert before.stored == after.lost == [0] * before.acknowledged != []
    assert before.lost == after.stored == []


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_short_run_counts_the_jobs_of_both_systems(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", "")  # The benchmark changes it.
    report, plot = tmp_path / "jobs.json", tmp_path / "jobs.png"
    assert jobs.main(["--kills", "1", "--partitions", "1", "--json", str(report), "--plot", str(plot)]) == 0
    tallies = [tally for run in json.loads(report.read_text())["runs"] for tally in run["tallies"]]
    assert [tally["acknowledged"] > 0 for tally in tallies] == [True] * 4
    assert plot.read_bytes().startswith(b"\x89PNG")


@pytest.mark.long
@pytest.mark.parametrize(("library", "results"), [("celery", "celery-task-meta-*"), ("rq", "rq:results:*")])
def test_the_rate_of_jobs_counts_those_that_stored_a_result(library, results, retinue_node, tmp_path):
    port = retinue_node.leader.redis_address[1]
    measured = jobs_load.run(Work(what=library, connections=1, seconds=0.2), port, tmp_path)
    with redis.Redis(port=port) as client:
        assert len(client.keys(results)) == measured.all == measured.count + jobs_load.WARM_UP_JOBS
    assert measured.count >= jobs_load.BURST
