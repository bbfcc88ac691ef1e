"""Retries and successors of jobs in a full store, as the libraries send them."""

import itertools
import uuid

import celery
import dramatiq
import kombu.exceptions
import pytest
import redis
import rq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results.backends import RedisBackend

from retinue import database_url
from tests.waiting import wait_until

LIMIT_BYTES = 200_000
pytestmark = pytest.mark.retinue(nodes=1, max_data_bytes=LIMIT_BYTES)


def count_accepted(enqueue):
    """Enqueue numbers until the store is full."""
    for number in itertools.count():
        try:
            enqueue(number)
        except (redis.ResponseError, kombu.exceptions.OperationalError) as error:
            refusal = str(error)
            break
    assert "max_data_bytes" in refusal
    return number


@pytest.fixture
def send(retinue_cluster):
    with celery.Celery(broker=retinue_cluster.redis_url, set_as_current=False) as app:
        yield lambda size=5000, **options: app.send_task("task", ["x" * size], retry=False, **options)


@pytest.mark.parametrize("new_id", [lambda: str(uuid.uuid4()), lambda: f"order-{uuid.uuid4().hex}"])
def test_celery_sends_retries_and_subtasks_but_no_new_job(retinue_cluster, send, new_id):
    parent, *others = [send(task_id=new_id()).id for _ in range(20)]
    with redis.from_url(retinue_cluster.redis_url) as worker:
        worker.rpop("celery", 20)
    accepted = count_accepted(lambda _: send(task_id=new_id()))
    assert accepted * 6000 < LIMIT_BYTES
    send(task_id=parent, retries=1)
    for each in others:
        send(20_000, task_id=new_id(), parent_id=each)


def test_a_leader_takes_the_retry_of_a_job_that_it_has_not_handed_out(send):
    accepted = count_accepted(lambda _: send())
    assert accepted < count_accepted(lambda _: send(retries=1)) < 12 * accepted


def test_a_worker_of_rq_starts_while_jobs_are_paused(retinue_cluster, send):
    with redis.from_url(retinue_cluster.redis_url) as client, retinue_cluster.client() as http:
        while not http.request("GET", "/status")["jobs_paused"]:
            send(100_000, retries=1)
        worker = rq.Worker(["default"], connection=client)
        worker.register_birth()
        worker.clean_registries()
        assert rq.Worker.count(connection=client) == 1


def test_dramatiq_continues_its_pipelines_and_stores_their_results(retinue_cluster):
    url = database_url(retinue_cluster.redis_url, 3)
    broker, other_connection, backend = RedisBroker(url=url), RedisBroker(url=url), RedisBackend(url=url)
    task = dramatiq.actor(abs, broker=broker)
    for number in range(20):
        dramatiq.pipeline([task.message(number), task.message()], broker=broker).run()
    taken = list(itertools.islice(broker.consume("default", prefetch=20), 20))
    count_accepted(lambda number: other_connection.enqueue(task.message(number)))
    for job in taken:
        backend.store_result(job, "x" * 5000, 60_000)
        other_connection.enqueue(dramatiq.Message(**job.options["pipe_target"]))
        assert backend.get_result(job) == "x" * 5000


def test_dramatiq_loses_no_job_when_all_fail_at_once_and_grow_by_their_tracebacks(retinue_cluster):
    broker, failed, done = RedisBroker(url=retinue_cluster.redis_url), set(), set()

    @dramatiq.actor(broker=broker, min_backoff=500, max_backoff=500, max_retries=None)
    def task(number):
        if len(failed) < accepted:
            failed.add(number)
            raise ConnectionError("the service is down")
        done.add(number)

    accepted = count_accepted(task.send)
    worker = dramatiq.Worker(broker, worker_timeout=100)
    worker.start()
    try:
        wait_until(lambda: len(done) == accepted, "a success of each job", 100)
    finally:
        worker.stop()
        broker.client.close()
