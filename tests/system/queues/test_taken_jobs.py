"""A job that one leader has handed out is finished under the next, although the store is full."""

import itertools
import uuid
import zlib
from concurrent.futures import ThreadPoolExecutor

import dramatiq
import huey
import pytest
import redis
from dramatiq.brokers.redis import RedisBroker
from huey.exceptions import RetryTask

from bench.queues.apps import App
from retinue import LocalCluster, database_url
from retinue.errors import ClusterError
from tests.plumbing.tls.encrypted import application_url
from tests.system.queues.test_full_store import LIMIT_BYTES, count_accepted
from tests.waiting import wait_until

PADDING = "x" * 5000
LIST_NAME = "\ufffftaken jobs".ljust(1024)


@pytest.fixture(params=[3, 1], ids=["failover", "restart"])
def cluster(request, tmp_path):
    settings = {"tls": True, "require_token": True, "resp": True, "max_data_bytes": LIMIT_BYTES}
    with LocalCluster(request.param, directory=tmp_path, **settings) as running:
        yield running


def replace_leader(cluster):
    leader = cluster.leader
    leader.kill()
    if len(cluster.nodes) == 1:
        leader.start()
    cluster.wait_for_leader()


def data_bytes(client):
    return client.info("memory")["used_memory_dataset"]


def work(outcome, *_):
    if outcome == "error":
        raise ConnectionError("the service is down")
    if outcome == "retry":
        raise RetryTask(delay=60)
    return PADDING


def test_the_next_leader_takes_retries_results_and_successors_but_no_new_job(cluster):
    def connect():
        queue, broker = huey.RedisHuey(url=cluster.redis_url, blocking=False), RedisBroker(url=cluster.redis_url)
        return queue, queue.task(retries=1)(work), broker, dramatiq.actor(len, broker=broker)

    queue, task, broker, actor = connect()
    failing = task("error", PADDING)
    postponed = task("retry", PADDING)
    first, second = queue.enqueue(task.s("result", [str(uuid.uuid4()) for _ in range(10)]).then(task, "result"))
    dramatiq.pipeline([actor.message(""), actor.message(PADDING)], broker=broker).run()
    taken, message = [queue.dequeue() for _ in range(3)], next(broker.consume("default"))

    replace_leader(cluster)
    queue, task, broker, actor = connect()
    accepted = count_accepted(lambda _: task("result", PADDING))
    assert accepted * len(PADDING) < LIMIT_BYTES
    for job in taken:
        queue.execute(job)
    assert [job.id for job in queue.pending()[accepted:]] == [failing.id, second.id]
    assert [job.id for job in queue.scheduled()] == [postponed.id]
    assert queue.result(first.id) == PADDING
    broker.enqueue(dramatiq.Message(**message.options["pipe_target"]))
    assert count_accepted(lambda _: actor.send(PADDING)) == 0


@pytest.mark.retinue(nodes=1, max_data_bytes=LIMIT_BYTES)
def test_the_list_of_taken_jobs_is_hidden_and_bounded_and_takes_no_room_and_no_entry(retinue_cluster):
    with redis.from_url(retinue_cluster.redis_url) as client, retinue_cluster.client() as http:
        capacity = count_accepted(lambda number: client.set(number, bytes(1000)))
        client.flushall()
        for _ in range(10):
            client.lpush("jobs", *(str(uuid.uuid4()) for _ in range(500)))
            version = client.info("replication")["master_repl_offset"]
            with redis.from_url(retinue_cluster.redis_url) as worker:
                worker.rpop("jobs", 500)
            assert client.info("replication")["master_repl_offset"] == version + 1
        assert 0 < data_bytes(client) < LIMIT_BYTES / 12
        assert (client.dbsize(), client.keys(), [*client.scan_iter()], http.request("GET", "/dump")) == (0, [], [], {})
        assert count_accepted(lambda number: client.set(number, bytes(1000))) == capacity


@pytest.mark.retinue(nodes=1, max_data_bytes=32 << 20)
def test_taken_jobs_are_saved_only_while_the_store_may_soon_be_full(retinue_cluster):
    job = str(uuid.uuid4()) + PADDING
    with redis.from_url(retinue_cluster.redis_url) as client:
        assert (client.lpush("jobs", job), client.rpop("jobs"), data_bytes(client)) == (1, job.encode(), 0)
        client.set("half:0", bytes(16 << 20))
        wait_until(lambda: data_bytes(client) > (16 << 20) + 1000, "the list")
        for size in 1 << 20, 50_000, 1000:
            count_accepted(lambda number, size=size: client.set(f"{size}:{number}", bytes(size)))
    replace_leader(retinue_cluster)
    with redis.from_url(retinue_cluster.redis_url) as client:
        assert client.lpush("jobs", job) == 1
        client.delete(*client.keys("*:*"))
        client.delete("jobs")
        wait_until(lambda: data_bytes(client) == 0, "the deletion of the list")


@pytest.mark.retinue(nodes=1, max_data_bytes=LIMIT_BYTES)
def test_the_flush_of_a_cache_forgets_no_job(retinue_cluster):
    job, url = str(uuid.uuid4()) + PADDING, retinue_cluster.redis_url
    with redis.from_url(url) as client, redis.from_url(database_url(url, 1)) as cache:
        assert (client.lpush("jobs", job), client.rpop("jobs")) == (1, job.encode())
        assert (cache.set("page", ""), cache.flushdb()) == (True, True)
        wait_until(lambda: data_bytes(client) > 0, "the list")
        count_accepted(lambda number: cache.set(number, bytes(1000)))
    replace_leader(retinue_cluster)
    with redis.from_url(retinue_cluster.redis_url) as client:
        assert client.lpush("jobs", job) == 1


@pytest.mark.parametrize("pop", ["rpop", "brpop"])
def test_a_record_in_the_store_format_is_saved_no_later_than_its_job_is_taken(start_leader, open_client, pop):
    served, entries = start_leader(max_data_bytes=4 << 20), []
    client, log = open_client(served), served.node.replica.log
    jobs = {f"queue{number}": str(uuid.uuid4()).ljust(200_000) for number in range(8)}
    for queue, job in jobs.items():
        client.lpush(queue, job)
    log.on_trusted = lambda entry: entries.append(entry.rows())
    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(getattr(client, pop), jobs))
    for queue, job in jobs.items():
        (taken_at,) = [index for index, rows in enumerate(entries) if queue in rows]
        record = zlib.crc32(job[8:36].encode()).to_bytes(4) + b"\0" + len(job).to_bytes(4)
        assert any(record in rows[LIST_NAME].value for rows in entries[: taken_at + 1] if LIST_NAME in rows)
    (saved,) = [element for _, element in log.rows[LIST_NAME].collection.elements()]
    records = [saved[start : start + 13] for start in range(0, len(saved), 13)]
    assert len(set(records)) == len(records), "a pop that has to wait runs twice"


@pytest.mark.retinue(nodes=1, max_data_bytes=12 << 20)
def test_a_scheduler_may_enqueue_each_of_many_jobs_that_it_took_at_once(retinue_cluster):
    jobs = [str(uuid.uuid4()).ljust(100) for _ in range(25_000)]
    with redis.from_url(retinue_cluster.redis_url) as scheduler, redis.from_url(retinue_cluster.redis_url) as other:
        scheduler.zadd("schedule", {job: time for time, job in enumerate(jobs)})
        scheduler.zremrangebyscore("schedule", 0, "inf")
        for size in 1 << 20, 10_000, 100:
            count_accepted(lambda _, size=size: other.lpush("filler", bytes(size)))
        assert (other.lpush("jobs", jobs[0]), other.lpush("jobs", jobs[-1])) == (1, 2)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.retinue(tls=True, require_token=True, max_data_bytes=10 * LIMIT_BYTES)
@pytest.mark.parametrize("library", ["celery", "rq", "dramatiq"])
def test_workers_retry_every_job_of_a_full_store_through_a_failover(retinue_cluster, tmp_path, library):
    accepted, names = [], (f"flaky{number}-{PADDING}" for number in itertools.count())

    def is_full():
        try:
            app.enqueue(name := next(names))
        except ClusterError as error:
            return "max_data_bytes" in str(error) or "OutOfMemoryError" in str(error)
        accepted.append(name)
        return False

    def is_done():
        runs = app.runs()
        return all(len(runs.get(name, ())) >= 2 for name in accepted)

    with App(library, application_url(retinue_cluster).with_token(), tmp_path / "app") as app:
        wait_until(is_full, "a full store", 200)
        app.start_worker()
        wait_until(lambda: len(app.runs()) > 20, "the first jobs", 60)
        replace_leader(retinue_cluster)
        wait_until(is_full, "a full store", 200)
        if library == "dramatiq":  # It recovers a fetch whose reply was lost only from a worker that has ended.
            app.stop_worker()
            app.start_worker()
        wait_until(is_done, "the retry of each job", 600, poll_s=1)
