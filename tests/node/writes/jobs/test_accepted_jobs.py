"""Whatever was pushed can be popped, recorded and put back: under any limits, and in a full store."""

import os
import uuid
from contextlib import suppress

import pytest
import redis

from retinue.core.events import DiskLow
from retinue.plumbing.settings import MIB
from tests.serving import lone_leader
from tests.waiting import wait_until


def record(client, job):
    """These three functions send what kombu sends."""
    client.pipeline().zadd("unacked_index", {"tag": 1}).hset("unacked", "tag", b'[%b, "", "celery"]' % job).execute()


def acknowledge(transaction):
    return transaction.zrem("unacked_index", "tag").hdel("unacked", "tag")


def put_back(client):
    with client.pipeline() as transaction:
        transaction.watch("unacked")
        job = transaction.hget("unacked", "tag")[1:-15] + b', "redelivered": true' * 2
        transaction.multi()
        acknowledge(transaction).rpush("queue", job).execute()
    return job


def fill(write):
    """Write ever smaller values until none fits."""
    for size in 20_000, 1000, 100:
        with suppress(redis.OutOfMemoryError):
            while True:
                write(os.urandom(size))


@pytest.mark.parametrize(
    "settings",
    [
        pytest.param({}, marks=pytest.mark.slow),
        {"value_limit_bytes": 2000, "batch_limit": 1, "batch_limit_bytes": 1},
        {"value_limit_bytes": "1MiB", "batch_limit_bytes": "64KiB", "max_pending_bytes": 1},
        {"entry_limit_bytes": "1MiB", "max_data_bytes": 352_000},
        {"entry_limit_bytes": "1MiB", "max_data_bytes": 352_000, "pop_receipt_ms": 0},
        pytest.param({"value_limit_bytes": "64MiB"}, marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_the_largest_job_can_be_popped_recorded_and_put_back(start_leader, open_client, settings):
    client = open_client(start_leader(**settings))
    largest = job = bytes(int(client.config_get("proto-max-bulk-len")["proto-max-bulk-len"]))
    client.zadd("delayed", {job: 1})
    assert client.bzpopmin("delayed")[1] == job
    assert client.brpop("queue", 0.01) is None  # It drops the receipt.
    client.lpush("queue", job)
    for _ in range(2):
        assert client.brpop("queue")[1] == job
        record(client, job)
        job = put_back(client)
    for write in client.lpush, client.set:
        with pytest.raises(redis.ResponseError, match=r"value_limit_bytes|proto-max-bulk-len"):
            write("other", largest + b"x")


def test_the_largest_job_that_a_script_fetches_by_its_id_can_be_put_back_with_a_traceback(start_leader, open_client):
    client, job = open_client(start_leader(value_limit_bytes=100_000)), bytes(100_000)
    enqueue = "redis.call('hset', 'jobs', 'id', ARGV[1]) return redis.call('rpush', 'ids', 'id')"
    assert client.eval(enqueue, 0, job) == 1
    assert client.eval("return redis.call('hmget', 'jobs', redis.call('lpop', 'ids'))", 0) == [job]
    assert client.eval(enqueue, 0, job + bytes(3000)) == 1


def test_jobs_are_finished_after_the_limits_were_lowered(host, start_leader, open_client, tmp_path):
    job, served = os.urandom(2 * MIB), lone_leader(host, data_dir=tmp_path, memory=False)
    record(open_client(served), job)
    open_client(served).lpush("queue", job, job)
    host.stop(served)
    client = open_client(start_leader(data_dir=tmp_path, memory=False, entry_limit_bytes=MIB, max_data_bytes=4 * MIB))
    put_back(client)
    for _ in range(3):
        record(client, client.brpop("queue")[1])
        assert acknowledge(client.pipeline()).execute() == [1, 1]


@pytest.mark.parametrize("filler", ["queue", "strings", "delayed jobs"])
def test_a_new_worker_drains_a_full_store_while_others_keep_it_full(start_leader, open_client, filler):
    served = start_leader(max_data_bytes=MIB)
    producer, worker = open_client(served), open_client(served)
    write = {
        "queue": lambda value: producer.lpush("another", value),
        "strings": lambda value: producer.set(value[:8].hex(), value),
        "delayed jobs": lambda value: producer.zadd("later", {value: 1}),
    }[filler]
    producer.lpush("queue", *[os.urandom(5000) for _ in range(30)])
    fill(write)
    assert served.node.memory.data_bytes <= MIB
    assert worker.pipeline().sadd("workers", "one").zadd("heartbeats", {"one": 1}).execute() == [1, 1]
    assert worker.set("mutex", "one", nx=True, px=10_000)
    for number in range(30):
        job = worker.brpop("queue")[1]
        fill(write)
        with pytest.raises(redis.OutOfMemoryError):
            producer.lpush("queue", job)
        record(worker, job)
        worker.pipeline().set(f"result:{number}", bytes(3000), ex=100).publish("results", number).execute()
        assert acknowledge(worker.pipeline()).execute() == [1, 1]
    assert served.node.memory.data_bytes < 1.5 * MIB


@pytest.mark.parametrize("is_scheduled", [False, True])
def test_a_job_is_retried_on_another_connection_in_a_full_store(start_leader, open_client, is_scheduled):
    served, reply_to = start_leader(max_data_bytes=MIB), uuid.uuid4()
    producer, worker, child = [open_client(served) for _ in range(3)]
    job, other = [f"{'x' * 10_000} id={uuid.uuid4()} reply_to={reply_to}" for _ in range(2)]
    if is_scheduled:
        assert (producer.zadd("later", {job: 1}), worker.zremrangebyscore("later", 0, 1)) == (1, 1)
    else:
        assert (producer.lpush("queue", job), worker.rpop("queue")) == (1, job.encode())
    fill(lambda value: producer.lpush("another", value))
    for enqueue in ("LPUSH", "queue"), ("ZADD", "later", 1):
        with pytest.raises(redis.OutOfMemoryError):
            open_client(served).execute_command(*enqueue, other)
    assert child.lpush("queue", job + " retries=1") == 1


@pytest.mark.parametrize("new_id", [lambda: str(uuid.uuid4()), lambda: uuid.uuid4().hex, lambda: os.urandom(12).hex()])
def test_a_job_is_known_by_its_first_id_and_not_by_its_arguments(start_leader, open_client, new_id):
    served, job_id, customer = start_leader(max_data_bytes=MIB), new_id(), uuid.uuid4()
    producer, worker, child = [open_client(served) for _ in range(3)]
    job, other = [f'{{"id": "{each}", "args": ["{customer}", "{"x" * 5000}"]}}' for each in (job_id, new_id())]
    assert (producer.lpush("queue", job), worker.rpop("queue")) == (1, job.encode())
    fill(lambda value: producer.lpush("another", value))
    with pytest.raises(redis.OutOfMemoryError):
        producer.lpush("queue", other)
    assert (child.lpush("queue", job), child.set(f"result:{job_id}", bytes(5000))) == (1, True)


def test_a_connection_pushes_back_as_much_as_it_took(start_leader, open_client):
    served, job = start_leader(max_data_bytes=MIB), bytes(5000)
    producer, worker = open_client(served), open_client(served)
    assert (producer.lpush("queue", job), worker.rpop("queue")) == (1, job)
    fill(lambda value: producer.lpush("another", value))
    assert worker.lpush("queue", job) == 1
    with pytest.raises(redis.OutOfMemoryError):
        worker.lpush("queue", job)


def test_rewriting_a_watched_field_does_not_lift_the_value_limit(start_leader, open_client):
    client = open_client(start_leader(value_limit_bytes=2000))
    client.hset("hash", "field", bytes(2000))
    for _ in range(20):
        with client.pipeline() as transaction, suppress(redis.ResponseError):
            transaction.watch("hash")
            value = transaction.hget("hash", "field")
            transaction.multi()
            transaction.hset("hash", "field", value + bytes(100)).execute()
    assert client.hstrlen("hash", "field") == 2300


def test_a_job_that_grows_with_each_return_lifts_the_value_limit_only_so_far(start_leader, open_client):
    client, size = open_client(start_leader(value_limit_bytes=10_000)), 10_000
    with suppress(redis.ResponseError):
        while size < 100_000:
            client.pipeline().rpush("queue", bytes(size)).execute()
            size = len(client.lpop("queue")) * 21 // 20
    assert 20_000 < size < 23_000


def test_only_the_jobs_of_other_databases_come_back_after_a_flush(host, start_leader, connect, tmp_path):
    settings = {"data_dir": tmp_path, "memory": False, "pop_receipt_ms": 60_000}
    served = lone_leader(host, **settings)
    for database in 1, 2:
        conn = connect(served)
        assert conn("SELECT", database) + conn("RPUSH", "queue", "job") + conn("BLPOP", "queue", 0)[:2] == b"+OK:1*2"
    assert conn("FLUSHDB") == b"+OK"
    host.stop(served)
    conn = connect(start_leader(**settings))
    wait_until(lambda: conn("SELECT", 1) + conn("LLEN", "queue") == b"+OK:1")
    assert conn("SELECT", 2) + conn("LLEN", "queue") == b"+OK:0"


def test_a_store_without_jobs_has_no_reserve(start_leader, open_client):
    served = start_leader(max_data_bytes=MIB)
    client = open_client(served)
    assert (client.lpush("queue", "job"), client.lpush("queue", "job"), client.delete("queue")) == (1, 2, 1)
    fill(lambda value: client.hset("hash", value[:8], value))
    assert served.node.memory.data_bytes <= MIB


def test_a_job_goes_back_if_its_record_is_refused(host, start_leader, open_client):
    async def set_disk_low(is_low):
        served.node.driver.post(DiskLow(is_low))

    served, jobs = start_leader(memory=True, pop_receipt_ms=60_000), [os.urandom(500), os.urandom(500)]
    client = open_client(served)
    client.lpush("queue", *jobs)
    assert [open_client(served).brpop("queue")[1] for _ in jobs] == jobs
    host.run(set_disk_low(True))
    with pytest.raises(redis.ResponseError, match="MISCONF"):
        record(client, jobs[1])
    host.run(set_disk_low(False))
    wait_until(lambda: client.lrange("queue", 0, -1) == jobs[1:])
