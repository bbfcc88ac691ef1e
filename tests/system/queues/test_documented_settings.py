"""Celery, RQ and dramatiq through Sentinel, with TLS and tokens, by the recipes and commands of the manual."""

import itertools
import secrets
import subprocess
import sys
import threading
import time
from contextlib import contextmanager, suppress

import pytest
import redis

from bench.queues.apps import App
from retinue.errors import ClusterError
from tests.plumbing.tls.encrypted import application_url
from tests.system.queues.versions import OLDER_VERSIONS
from tests.waiting import wait_until

RECOVERY_TIMEOUT_S = 300

pytestmark = pytest.mark.retinue(tls=True, require_token=True)
each_redis_py = pytest.mark.parametrize(
    "packages", ["redis8", *(pytest.param(name, marks=pytest.mark.slow) for name in OLDER_VERSIONS)], indirect=True
)


@pytest.fixture(params=["celery", "rq", "dramatiq"])
def app(request, retinue_cluster, tmp_path, packages):
    url = application_url(retinue_cluster)
    with App(request.param, url.with_token(), tmp_path / "app", packages) as running:
        running.start_worker()
        yield running
        print(running.log("worker"))
        assert url.token not in running.log("worker")


def transfer(cluster):
    cluster.followers[0].client().request("POST", "/promote", {})
    cluster.wait_for_leader()


def restart(cluster, end):
    leader = cluster.leader
    getattr(leader, end)()
    cluster.wait_for_leader()
    leader.start()


def wait_for_runs(app, names, timeout_s=60):
    wait_until(lambda: app.runs().keys() >= set(names), "a run of each job", timeout_s, poll_s=0.05)


def repeated(app):
    return {name: len(runs) for name, runs in app.runs().items() if len(runs) > 1}


@contextmanager
def steady_load(app):
    """Enqueue jobs for the block, at most 20 ahead of the worker, and give the list of those acknowledged."""
    acknowledged, ended = [], threading.Event()

    def produce():
        for name in (f"job{number}" for number in itertools.count()):
            while not ended.wait(0.05) and len(acknowledged) > len(app.runs()) + 20:
                pass
            if ended.is_set():
                return
            with suppress(ClusterError):
                app.enqueue(name)
                acknowledged.append(name)

    thread = threading.Thread(target=produce)
    thread.start()
    try:
        yield acknowledged
    finally:
        ended.set()
        thread.join()


def wait_for_progress(app):
    wanted = len(app.runs()) + 10
    wait_until(lambda: len(app.runs()) >= wanted, "ten more jobs", 120, poll_s=0.05)


@pytest.mark.slow(unless=["dramatiq-redis8"])
@each_redis_py
def test_results_retries_and_delays_and_then_a_transfer_a_worker_restart_and_a_leader_kill(app, retinue_cluster):
    """One test, because starting the processes takes most of the time."""
    sent_s = time.time()
    app.enqueue("later", delay_s=2)
    assert app.call("plain") == "PLAIN"
    assert app.call("flaky") == "FLAKY"
    wait_for_runs(app, ["later"])
    assert app.runs()["later"][0] >= sent_s + 1, "RQ rounds down to a whole second"

    assert app.call("before") == "BEFORE"
    transfer(retinue_cluster)
    assert app.call("after") == "AFTER"
    app.stop_worker()
    assert repeated(app) == {"flaky": 2}

    waiting = [f"job{number}" for number in range(5)]
    for name in waiting:
        app.enqueue(name)
    retinue_cluster.leader.kill()
    app.start_worker()
    assert app.call("last") == "LAST"
    wait_for_runs(app, waiting)


@pytest.mark.slow
def test_a_planned_stop_repeats_nothing(app, retinue_cluster):
    assert app.call("before") == "BEFORE"
    app.enqueue("held")
    wait_for_runs(app, ["held"])
    restart(retinue_cluster, "stop")
    if app.library == "celery":  # It would put the job back when it reconnects, for any other worker to run.
        for name in ("one", "two"):
            app.enqueue(name)
        wait_until(lambda: app.runs().keys() & {"one", "two"}, "the reconnection")
        with redis.from_url(retinue_cluster.redis_url) as leader:
            assert [b"redelivered" in job for job in leader.hvals("unacked") if b"held" in job] == [False]
    app.release()
    assert app.call("after") == "AFTER"
    app.stop_worker()
    assert repeated(app) == {}


@pytest.mark.slow
@pytest.mark.timeout(300)
@each_redis_py
def test_planned_transfers_and_stops_under_load_repeat_no_job(app, retinue_cluster):
    with steady_load(app) as acknowledged:
        for _ in range(3):
            wait_for_progress(app)
            transfer(retinue_cluster)
            wait_for_progress(app)
            restart(retinue_cluster, "stop")
    wait_for_runs(app, acknowledged)
    assert app.call("last") == "LAST"
    assert repeated(app) == {}
    assert acknowledged == [f"job{number}" for number in range(len(acknowledged))], "no enqueue failed"
    assert app.exits_s == []


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_leader_kills_and_a_silent_leader_under_load_lose_nothing(app, retinue_cluster):
    with steady_load(app) as acknowledged:
        for _ in range(5):
            wait_for_progress(app)
            restart(retinue_cluster, "kill")
        retinue_cluster.leader.pause()
        retinue_cluster.wait_for_leader()
        wait_for_progress(app)
        wait_for_progress(app)
    if app.library == "dramatiq":  # It recovers a fetch whose reply was lost only from a worker that has ended.
        app.stop_worker()
        app.start_worker()
    wait_for_runs(app, acknowledged, RECOVERY_TIMEOUT_S)


COLLECT_WHILE_CONNECTING = """
import gc
from store import leader

pool = leader.connection_pool
make_connection = pool.make_connection
gc.disable()
subscription = leader.pubsub()
subscription.subscribe("results")
subscription.cycle = subscription
del subscription

def collect_and_make_connection():
    print("collected" if gc.collect() else "nothing")
    return make_connection()

pool.make_connection = collect_and_make_connection
print(leader.ping())
"""


@pytest.mark.slow
@pytest.mark.parametrize("app", ["celery"], indirect=True)
@each_redis_py
def test_the_garbage_collector_may_release_a_subscription_while_the_pool_connects(app):
    command = [sys.executable, "-c", COLLECT_WHILE_CONNECTING]
    assert subprocess.check_output(command, env=app.environment, timeout=20).split() == [b"collected", b"True"]


ASK_AGAIN = """
from celery.exceptions import TimeoutError
from celery_app import enqueue

job = enqueue("held")
for _ in range(40):
    try:
        print(job.get(timeout=2))
        break
    except TimeoutError:
        pass
"""


@pytest.mark.slow
@pytest.mark.parametrize("app", ["celery"], indirect=True)
def test_celery_gets_a_result_past_a_silent_leader_by_asking_again(app, retinue_cluster):
    with subprocess.Popen([sys.executable, "-c", ASK_AGAIN], env=app.environment, stdout=subprocess.PIPE) as caller:
        wait_for_runs(app, ["held"])
        retinue_cluster.leader.pause()
        retinue_cluster.wait_for_leader()
        app.release()
        assert caller.stdout.read() == b"HELD\n"


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_job_of_a_killed_worker_runs_again_despite_a_failover_and_many_other_keys(app, retinue_cluster):
    with redis.from_url(retinue_cluster.redis_url) as leader:
        for start in range(0, 100_000, 1000):
            leader.mset(dict.fromkeys(range(start, start + 1000), ""))
    app.enqueue("held")
    wait_for_runs(app, ["held"])
    app.kill_worker()
    restart(retinue_cluster, "kill")
    app.release()
    app.start_worker()
    wait_until(lambda: repeated(app) == {"held": 2}, "the second run", RECOVERY_TIMEOUT_S, poll_s=0.5)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("app", ["dramatiq"], indirect=True)
def test_dramatiq_runs_many_delayed_jobs(app):
    app.stop_worker()
    names = [f"job{number}" for number in range(5000)]
    for name in names:
        app.enqueue(name, delay_s=1)
    app.start_worker()
    wait_for_runs(app, names, RECOVERY_TIMEOUT_S)
    assert "ResponseError" not in app.log("worker")


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("app", ["rq"], indirect=True)
@pytest.mark.parametrize("random_bytes", [400, 100_000])
def test_rq_schedules_a_thousand_jobs_that_are_due_at_once(app, retinue_cluster, random_bytes):
    app.kill_worker()
    for _ in range(1100):
        app.enqueue(secrets.token_urlsafe(random_bytes), delay_s=1)
    app.start_worker()
    with redis.from_url(retinue_cluster.redis_url) as leader:
        wait_until(lambda: not leader.zcard("rq:scheduled:default"), "the scheduler", RECOVERY_TIMEOUT_S, poll_s=0.5)
    wait_until(app.runs, "a job")
