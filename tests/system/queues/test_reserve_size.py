"""How far a full store grows, which writes may use its reserve, and how it reports a lack of room."""

import itertools
import json
import os
import uuid
from contextlib import suppress
from datetime import timedelta
from functools import partial

import dramatiq
import huey
import pytest
import redis
import rq
from dramatiq.results.backends import RedisBackend
from rq.scheduler import RQScheduler

from retinue import LocalCluster
from retinue.cli import main
from retinue.node.driver.ticker import TICK_S
from retinue.node.limits import JOB_S
from retinue.plumbing.settings import MIB
from retinue.plumbing.status import JOBS_PAUSED
from tests.plumbing.tls.encrypted import application_url
from tests.system.queues.test_full_store import count_accepted
from tests.waiting import wait_until

JOB_BYTES = 200_000

POP_TIMEOUT_S = 10 * TICK_S
"""Just below the pause of jobs, a pop waits for the tick after the last job's pop receipt has been removed."""

# With steps of 8 MiB, this store has the proportions of one of 1 GiB: its reserve is 19 % of its limit.
REAL_PROPORTIONS = {"max_data_bytes": 64 * MIB, "entry_limit_bytes": MIB}


def documented_bound(node, job_bytes, held_jobs=1):
    limit, small = node.memory.max_data_bytes, min(1.5 * node.limits.step_bytes, 96 * MIB)
    return limit + max(3 * limit / 16, min(9 * limit, small)) + MIB / 2 + (held_jobs + 1) * (1.07 * job_bytes + 8192)


def pass_ten_minutes(served):
    """Make the last pop ten minutes older. A shift of the executor's clock would also expire keys with new TTLs."""
    served.node.workers._taken_jobs._running_until_s -= JOB_S


class Outage:
    """Fills a store with jobs of huey, each of which fails once."""

    def __init__(self, connect, job_bytes, error_bytes):
        self.queue, self.accepted, self.failed, self.done = connect(), 0, set(), []
        self._payload = bytes(job_bytes)

        def work(number, _):
            if number not in self.failed:
                self.failed.add(number)
                raise ConnectionError("x" * (error_bytes // 2))  # The traceback repeats the text.
            self.done.append(number)

        self.queue.task(retries=1)(work)
        self._work = connect().task(retries=1)(work)
        self.fill()

    def fill(self):
        self.accepted += count_accepted(lambda number: self._work(self.accepted + number, self._payload))

    def run_next(self):
        """Do what huey's consumer does. Returns whether there was a job."""
        if job := self.queue.dequeue():
            if len(self.failed) < 10:  # A producer takes the room that the job has left.
                self.fill()
            with suppress(redis.OutOfMemoryError):
                self.queue.execute(job)
        return job is not None

    def finish(self):
        """Run all jobs, and delete the stored errors whenever the jobs wait for room."""
        while self.queue.pending_count():
            if not self.run_next():
                self.queue.storage.flush_results()


@pytest.mark.parametrize(
    "settings", [REAL_PROPORTIONS, pytest.param({"max_data_bytes": 256 * MIB}, marks=pytest.mark.slow)], ids=str
)
@pytest.mark.parametrize(("error_bytes", "errors_fit"), [(JOB_BYTES // 20, True), (JOB_BYTES // 2, False)])
def test_an_outage_stays_within_the_bound_and_loses_no_job(start_leader, caplog, settings, error_bytes, errors_fit):
    caplog.set_level("CRITICAL", "huey")
    served = start_leader(memory=True, **settings)
    connect = partial(huey.RedisHuey, host="127.0.0.1", port=served.resp.port, read_timeout=POP_TIMEOUT_S)
    outage, node, peak_bytes = Outage(connect, JOB_BYTES, error_bytes), served.node, 0
    while outage.run_next():
        peak_bytes = max(peak_bytes, node.memory.data_bytes)
    assert (node.workers.is_paused, len(outage.done) == outage.accepted) == (not errors_fit, errors_fit)
    outage.finish()
    assert (len(outage.done), len(set(outage.done))) == (outage.accepted, outage.accepted)
    assert node.workers.refusals.count == 0
    assert peak_bytes <= documented_bound(node, JOB_BYTES)


@pytest.mark.parametrize("size", [2000, 100_000])
def test_a_plain_set_uses_the_reserve_only_if_its_key_names_a_taken_job(start_leader, open_client, size):
    served, job = start_leader(max_data_bytes=MIB), str(uuid.uuid4())
    worker, other = open_client(served), open_client(served)
    assert (other.lpush("queue", job), worker.rpop("queue")) == (1, job.encode())
    other.set("filler", bytes(MIB - 1000))
    with pytest.raises(redis.OutOfMemoryError):
        other.set(f"session:{uuid.uuid4()}", job.ljust(size))
    assert other.set(f"result:{job}", bytes(size))
    assert other.set(f"error:{job}", bytes(size), ex=60)
    with pytest.raises(redis.OutOfMemoryError):
        other.set(f"file:{job}", bytes(10 * MIB))
    assert b"\nretinue_worker_refusals_total 1.0\n" in served("GET", "/metrics").body


def test_paused_jobs_and_a_refused_outcome_are_reported_with_their_cure(capsys):
    def printed(*words):
        main([*words, "--url", url])
        return capsys.readouterr().out

    def checks():
        findings = json.loads(printed("doctor", "--json"))["findings"]
        return {finding["check"] for finding in findings} & {"data_limit", "jobs_paused", "workers"}

    settings = {"tls": True, "require_token": True, "resp": True, "max_data_bytes": 100_000}
    with LocalCluster(1, **settings) as cluster, cluster.client() as http:
        url = application_url(cluster).with_token()
        connect = partial(huey.RedisHuey, "shop", url=cluster.proxy_url, read_timeout=POP_TIMEOUT_S)
        outage = Outage(connect, job_bytes=5000, error_bytes=80_000)
        assert (checks(), JOBS_PAUSED in printed("status")) == ({"data_limit"}, False)
        held = outage.queue.dequeue()
        while outage.run_next():
            pass
        assert http.request("GET", "/status")["jobs_paused"]
        assert (checks(), printed("status").count(JOBS_PAUSED)) == ({"data_limit", "jobs_paused"}, 1)
        assert "delete keys, such as old results" in printed("doctor")
        assert "raise max_data_bytes above" in printed("doctor")
        wait_until(lambda: JOBS_PAUSED in cluster.leader.log(), "the warning")

        with pytest.raises(redis.OutOfMemoryError):
            outage.queue.put(held.id, bytes(500_000))
        assert "worker's write to a key that begins with 'huey.results.shop' was refused" in cluster.leader.log()
        assert "workers" in checks()

        outage.finish()
        outage.queue.storage.flush_results()
        assert len(outage.done) == outage.accepted - 1
        assert not checks()
        assert "note   Jobs or results may be lost: the store was full, and refused" in printed("doctor")


@pytest.mark.parametrize("had_jobs", [False, True])
@pytest.mark.parametrize("kind", ["session", "order"])
def test_an_application_with_a_list_but_no_running_job_stays_within_an_eighth(
    start_leader, open_client, kind, had_jobs
):
    def write(number):
        with open_client(served).pipeline() as transaction:
            if kind == "session":
                transaction.hset(number, "cart", bytes(8000)).expire(number, 3600).execute()
            else:
                transaction.smove("open", "paid", number).set(number, bytes(8000)).execute()

    served = start_leader(max_data_bytes=MIB // 2)
    client = open_client(served)
    if had_jobs:
        client.lpush("queue", *(str(uuid.uuid4()) for _ in range(1000)))
        client.rpop("queue", 1000)
        pass_ten_minutes(served)
    assert (client.lpush("recent", "an event"), client.sadd("open", *range(200))) == (1, 200)
    accepted = count_accepted(write)
    rq.Worker(["default"], connection=client).register_birth()
    accepted += count_accepted(lambda number: write(accepted + number))
    assert accepted * 8000 < MIB / 2 * 9 / 8
    with pytest.raises(redis.OutOfMemoryError):
        client.lpush("recent", bytes(MIB // 2))
    assert served.node.workers.refusals.count == 0


@pytest.mark.parametrize(
    ("kind", "has_running_job"),
    [
        *itertools.product(["dependent", "same id", "scheduled"], [False, True]),
        ("scheduled with the same id", False),
        ("metadata", False),
    ],
)
def test_rq_producers_that_touch_stored_jobs_leave_the_reserve_to_workers(
    start_leader, open_client, kind, has_running_job
):
    def produce(number):
        job, payload = jobs[number % len(jobs)], os.urandom(20_000)
        with redis.Redis(port=served.resp.port) as producer:
            if kind == "dependent":
                rq.Queue(connection=producer).enqueue(len, payload, depends_on=jobs[-1].id)
            elif kind == "same id":
                rq.Queue(connection=producer).enqueue(len, payload, job_id=job.id)
            elif kind == "scheduled":
                rq.Queue(connection=producer).enqueue_in(timedelta(hours=1), len, payload)
            elif kind == "scheduled with the same id":
                rq.Queue(connection=producer).enqueue_in(timedelta(hours=1), len, payload, job_id=job.id)
            else:
                producer.hset(job.key, "meta", job.serializer.dumps({"payload": payload}))

    queue = rq.Queue(connection=(client := open_client(served := start_leader(max_data_bytes=MIB // 4))))
    jobs = [queue.enqueue(os.urandom, 1000) for _ in range(30)]
    if has_running_job:
        assert (client.lpush("other queue", 1), client.rpop("other queue")) == (1, b"1")
    count_accepted(produce)
    assert served.node.memory.data_bytes < MIB / 4 * 9 / 8
    rq.SimpleWorker([queue], connection=client).work(burst=True)
    assert {job.get_status() for job in jobs} == {"finished"}
    assert (queue.count, queue.deferred_job_registry.count, served.node.workers.refusals.count) == (0, 0, 0)


@pytest.mark.parametrize("has_same_id", [False, True])
def test_rq_jobs_with_a_ttl_stay_within_an_eighth(start_leader, open_client, has_same_id):
    def enqueue(job_id, size):
        with redis.Redis(port=served.resp.port) as producer:
            rq.Queue(connection=producer).enqueue(len, os.urandom(size), job_id=job_id, depends_on=first.id, ttl=3600)

    first = rq.Queue(connection=open_client(served := start_leader(max_data_bytes=MIB // 4))).enqueue(abs, 1)
    for number in range(30):
        enqueue(f"old-{number}", 1)
    count_accepted(lambda number: enqueue(f"old-{number}" if has_same_id else f"new-{number}", 15_000))
    assert served.node.memory.data_bytes < MIB / 4 * 9 / 8


def test_dramatiq_stores_the_large_result_of_a_job_that_the_leader_does_not_know(start_leader, open_client):
    backend = RedisBackend(client=(client := open_client(start_leader(max_data_bytes=2 * MIB))))
    client.lpush("queue", "a job")
    count_accepted(lambda number: client.set(number, bytes(50_000)))
    backend.store_result(message := dramatiq.Message("default", "task", (), {}, {}), "x" * 100_000, 60_000)
    assert backend.get_result(message) == "x" * 100_000


def save_progress(port):
    """A job. It has a connection of its own, as in the child process of RQ's default worker."""
    with redis.Redis(port=port) as connection:
        job = rq.job.Job.fetch(rq.get_current_job().id, connection)
        job.meta["progress"] = "half"
        job.save_meta()


def test_a_running_rq_job_with_a_chosen_id_saves_its_progress_above_results(start_leader, open_client):
    queue = rq.Queue(connection=(client := open_client(served := start_leader(max_data_bytes=MIB))))
    queue.enqueue(os.urandom, 100_000)
    job = queue.enqueue(save_progress, served.resp.port, job_id="report")
    count_accepted(lambda number: client.set(number, bytes(9000)))
    rq.SimpleWorker([queue], connection=client).work(burst=True)
    assert (job.get_status(), job.get_meta()) == ("finished", {"progress": "half"})


def add_session(served, size):
    with redis.Redis(port=served.resp.port) as client:
        client.pipeline().hset(key := uuid.uuid4().hex, "cart", bytes(size)).expire(key, 3600).execute()


def test_the_reserve_stays_open_until_the_data_has_shrunk(start_leader, open_client):
    client = open_client(served := start_leader(max_data_bytes=MIB))
    assert (client.lpush("queue", 1, 2), client.rpop("queue"), client.set("file", bytes(MIB // 2))) == (2, b"1", True)
    while served.node.memory.data_bytes < 1.1 * MIB:
        add_session(served, 10_000)
    pass_ten_minutes(served)
    assert open_client(served).sadd("workers", "new") == 1
    client.delete("file")
    count_accepted(lambda _: add_session(served, 10_000))
    assert served.node.memory.data_bytes < 1.1 * MIB


@pytest.mark.parametrize("is_late", [False, True])
def test_rq_schedules_a_retry_and_dramatiq_stores_a_result_above_sessions(start_leader, open_client, is_late):
    queue = rq.Queue(connection=(client := open_client(served := start_leader(max_data_bytes=100_000))))
    worker, backend = rq.SimpleWorker([queue], connection=client), RedisBackend(client=open_client(served))
    queue.enqueue(abs, "no number", job_id="report", retry=rq.Retry(1, interval=60))
    client.lpush("recent", "an event")
    worker.register_birth()
    job, _ = worker.dequeue_job_and_maintain_ttl(None)
    if is_late:
        pass_ten_minutes(served)
    for size in 8000, 1:
        count_accepted(lambda _, size=size: add_session(served, size))
    worker.execute_job(job, queue)
    backend.store_result(message := dramatiq.Message("default", "task", (), {}, {}), "done", 60_000)
    assert (queue.scheduled_job_registry.get_job_ids(), backend.get_result(message)) == (["report"], "done")


def test_rq_schedules_and_finishes_jobs_long_after_the_last_pop(start_leader, open_client):
    served = start_leader(max_data_bytes=200_000)
    queue = rq.Queue(connection=(client := open_client(served)))
    worker, scheduler = rq.SimpleWorker([queue], connection=client), RQScheduler([queue], connection=client)
    queue.enqueue(os.urandom, 20_000, job_id="report")
    scheduled = queue.enqueue_in(timedelta(seconds=-1), abs, 1)
    worker.register_birth()
    running, _ = worker.dequeue_job_and_maintain_ttl(None)
    pass_ten_minutes(served)
    count_accepted(lambda _: add_session(served, 2000))
    scheduler.acquire_locks()
    scheduler.enqueue_scheduled_jobs()
    worker.execute_job(running, queue)
    assert (queue.job_ids, running.get_status()) == ([scheduled.id], "finished")


def test_a_pop_admits_one_record_and_nothing_large_beside_it(start_leader, open_client):
    served, job = start_leader(max_data_bytes=MIB, pop_receipt_ms=60_000), os.urandom(100_000)
    worker, other = open_client(served), open_client(served)
    assert (other.lpush("queue", job), worker.brpop("queue")[1]) == (1, job)
    for size in 1_000_000, 50_000:
        count_accepted(lambda number, size=size: worker.sadd(f"workers:{size}:{number}", bytes(size)))
    script = "redis.call('hset', 'unacked', 'tag', ARGV[1]) redis.call('set', 'file', ARGV[2])"
    with pytest.raises(redis.OutOfMemoryError):
        other.eval(script, 0, job, bytes(MIB))
    assert other.hset("unacked", "tag", job) == 1
    with pytest.raises(redis.OutOfMemoryError):
        other.hset("unacked", "copy", job)
