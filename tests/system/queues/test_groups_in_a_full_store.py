"""What a full store admits from the workers and the producers of a stream with a consumer group."""

import uuid
from contextlib import suppress

import pytest
import redis

from retinue.plumbing.settings import MIB
from tests.system.queues.test_full_store import count_accepted

LIMIT_BYTES = MIB


@pytest.fixture
def served(start_leader):
    return start_leader(memory=True, max_data_bytes=LIMIT_BYTES)


@pytest.fixture
def worker(served, open_client):
    return open_client(served)


@pytest.fixture
def producer(served, open_client):
    return open_client(served)


def fill(producer, size_bytes=10_000):
    """Add jobs to a stream with a group until not even the smallest fits, and return their number."""
    producer.xgroup_create("jobs", "workers", mkstream=True)
    producer.xadd("jobs", {"id": str(uuid.uuid4())})
    for size in size_bytes, 0:
        count_accepted(lambda _, size=size: producer.xadd("jobs", {"job": bytes(size)}))
    return producer.xlen("jobs")


def read(worker, consumer="first", **options):
    streams = worker.xreadgroup("workers", consumer, {"jobs": ">"}, **options)
    return streams[0][1] if streams else []


def test_workers_create_groups_read_claim_and_acknowledge(producer, worker):
    accepted = fill(producer)
    assert worker.xgroup_create("other", "workers", mkstream=True)
    assert worker.xgroup_create("jobs", "others", "0")
    ids = [id_ for id_, _ in read(worker, count=3) + read(worker, block=1000)]
    assert len(ids) == accepted
    assert worker.xclaim("jobs", "workers", "second" * 100, 0, ids, justid=True) == ids
    assert len(worker.xautoclaim("jobs", "workers", "third" * 200, 0, count=accepted)[1]) == accepted
    assert worker.xack("jobs", "workers", *ids) == accepted


def test_no_connection_adds_a_job_or_copies_the_stream(producer, worker):
    fill(producer)
    with pytest.raises(redis.OutOfMemoryError):
        producer.copy("jobs", "copy")
    read(worker, count=1)
    for client in producer, worker:
        with pytest.raises(redis.OutOfMemoryError):
            client.xadd("jobs", {"id": str(uuid.uuid4()), "job": bytes(20_000)})


def test_a_retry_is_added_on_any_connection(producer, worker):
    accepted = fill(producer)
    ((_, job),) = read(worker, count=1)
    producer.xadd("jobs", job | {"error": bytes(20_000)})
    assert producer.xlen("jobs") == accepted + 1


def test_a_worker_takes_its_lock_before_its_first_read(producer, worker):
    fill(producer)
    assert worker.set("lock", "first", nx=True, px=60_000)


@pytest.mark.parametrize("way", ["read", "blocking read", "claim"])
def test_the_result_of_a_delivered_job_uses_the_reserve(producer, worker, way):
    fill(producer)
    ((id_, job),) = producer.xrange("jobs", count=1)
    result = b"result:" + job[b"id"], bytes(100_000)
    producer.xclaim("jobs", "workers", "dead", 0, [id_], force=True, justid=True)
    with pytest.raises(redis.OutOfMemoryError):
        producer.set(*result)
    if way == "claim":
        worker.xautoclaim("jobs", "workers", "first", 0)
    else:
        read(worker, count=1, block=1000 if way == "blocking read" else None)
    assert producer.set(*result)


def test_a_job_moves_to_the_end_of_its_stream_in_the_step_that_acknowledges_it(producer, worker):
    fill(producer)
    ((id_, job),) = read(worker, count=1)
    acknowledged, new_id = worker.pipeline().xack("jobs", "workers", id_).xadd("jobs", job | {"n": 2}).execute()
    assert (acknowledged, read(worker)[-1][0]) == (1, new_id)


def test_a_read_without_a_count_gets_all_small_jobs(producer, worker):
    accepted = fill(producer, size_bytes=100)
    assert len(read(worker)) == accepted


def test_reads_stop_in_the_middle_of_the_reserve_and_go_on_after_acknowledgements(served, producer, worker):
    accepted, ids, long_name = fill(producer, size_bytes=1000), [], "w" * 10_000
    with suppress(redis.OutOfMemoryError):
        while entries := read(worker, long_name, count=10):
            ids += [id_ for id_, _ in entries]
    assert len(ids) == worker.xpending("jobs", "workers")["pending"] < accepted
    assert 5.4 * MIB < served.node.memory.data_bytes < 6 * MIB
    done = worker.xack("jobs", "workers", *ids)
    while entries := read(worker, long_name, count=10):
        done += worker.xack("jobs", "workers", *[id_ for id_, _ in entries])
    assert done == accepted
