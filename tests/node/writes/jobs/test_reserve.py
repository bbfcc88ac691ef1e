"""A store without room for outcomes hands out no jobs, and resumes when it has room."""

import json
import os
import shlex
import uuid

import pytest
import redis

from retinue import LocalCluster
from retinue.cli import main
from retinue.plumbing.settings import MIB
from tests.node.writes.jobs.test_accepted_jobs import fill
from tests.server.resp.execution.test_blocking import block
from tests.serving import lone_leader, ports_in_a_row
from tests.waiting import wait_until

LIMIT_BYTES = 100_000
RESERVE_BYTES = 9 * LIMIT_BYTES
JOB = b"job".ljust(100)
PAUSED = "jobs stay in their queues until their results have room: delete keys.* or raise max_data_bytes"
READ = "XREADGROUP GROUP workers second"


def add_jobs(client):
    """Put one job into each kind of queue. The stream has a second one, which is pending."""
    client.lpush("list", JOB)
    client.zadd("zset", {JOB: 1})
    client.xgroup_create("stream", "workers", mkstream=True)
    for number in 1, 2:
        client.xadd("stream", {"job": JOB}, id=number)
    client.xreadgroup("workers", "first", {"stream": ">"}, count=1)


def stored_jobs(client):
    pending = client.xpending_range("stream", "workers", "-", "+", 10)
    deliveries = [(each["consumer"], each["times_delivered"]) for each in pending]
    return client.llen("list"), client.zcard("zset"), client.xinfo_groups("stream")[0]["lag"], deliveries


def pause(client):
    """Take a job, and store a result that fills more than half the reserve. Returns the key of that result."""
    client.lpush("other", job_id := str(uuid.uuid4()))
    client.rpop("other")
    client.set(key := f"result:{job_id}", bytes(LIMIT_BYTES + RESERVE_BYTES * 6 // 10))
    return key


@pytest.fixture
def served(start_leader, open_client):
    add_jobs(open_client(served := start_leader(max_data_bytes=LIMIT_BYTES)))
    return served


@pytest.fixture
def client(served, open_client):
    return open_client(served)


def test_each_way_to_take_a_job_is_refused_until_there_is_room(served, client, open_client):
    result, before = pause(open_client(served)), stored_jobs(client)
    assert b"\nretinue_jobs_paused 1.0\n" in served("GET", "/metrics").body
    for request in (
        "LPOP list",
        "RPOP list 5",
        "LMPOP 1 list LEFT",
        "LMOVE list running LEFT RIGHT",
        "RPOPLPUSH list running",
        "ZPOPMIN zset",
        "ZMPOP 1 zset MAX",
        f"{READ} STREAMS stream >",
        f"{READ} NOACK STREAMS stream >",
        "XREADGROUP GROUP workers first STREAMS stream 0",
        "XCLAIM stream workers second 0 1",
        "XAUTOCLAIM stream workers second 0 0",
    ):
        with pytest.raises(redis.OutOfMemoryError, match=PAUSED):
            client.execute_command(*request.split())
        with pytest.raises(redis.OutOfMemoryError, match=PAUSED):
            client.pipeline().delete("absent").execute_command(*request.split()).execute()
        with pytest.raises(redis.OutOfMemoryError, match=PAUSED):
            client.eval("return redis.call(unpack(ARGV))", 0, *request.split())
    take_due = "local due = redis.call('zrange', 'zset', 0, -1) redis.call('zremrangebyscore', 'zset', 0, 1) return due"
    with pytest.raises(redis.OutOfMemoryError, match=PAUSED):
        client.eval(take_due, 0)
    assert (stored_jobs(client), served.node.workers.refusals.count) == (before, 0)
    client.delete(result)
    assert client.lpop("list") == JOB
    assert b"\nretinue_jobs_paused 0.0\n" in served("GET", "/metrics").body


@pytest.mark.parametrize(
    "request_",
    ["BLPOP list 0", "BLMOVE list running LEFT RIGHT 0", "BZPOPMIN zset 0", f"{READ} BLOCK 0 STREAMS stream >"],
)
@pytest.mark.parametrize("cure", ["deletion", "expiry"])
def test_a_blocking_pop_waits_for_room(served, client, connect, request_, cure):
    result, before = pause(client), stored_jobs(client)
    worker = block(connect(served), served, *request_.split())
    assert stored_jobs(client) == before
    assert client.delete(result) if cure == "deletion" else client.pexpire(result, 50)
    assert JOB in worker.reply()


def test_all_waiters_resume_in_their_order(served, client, connect):
    client.rpush("list", "second", "third")
    result = pause(client)
    workers = [block(connect(served), served, "BLPOP", "list", 0) for _ in range(3)]
    assert client.blpop("list", 0.01) is None
    client.delete(result)
    assert [each.reply().split()[-1] for each in workers] == [b"job", b"second", b"third"]


def test_a_paused_store_allows_what_hands_out_no_job(served, client, open_client):
    pause(open_client(served))
    assert client.lpop("absent") is None
    assert client.brpoplpush("list", "list", 1) == JOB  # dramatiq reads a result like this.
    assert client.xack("stream", "workers", 1) == 1
    assert client.zremrangebyscore("zset", 0, 1) == 1
    assert (client.ltrim("list", 1, 0), client.xtrim("stream", minid=3, approximate=False)) == (True, 2)


def test_jobs_stop_first_then_unknown_writes_and_outcomes_last(served, client, open_client):
    def used_fraction():
        return (served.node.memory.data_bytes - LIMIT_BYTES) / RESERVE_BYTES

    job_id, application, child = str(uuid.uuid4()), open_client(served), open_client(served)
    client.lpush("other", job_id, *range(100))
    client.rpop("other")
    fill(lambda value: application.set(value[:8].hex(), value))
    fill(lambda value: application.lpush("list", value))
    assert used_fraction() < 0.02
    fill(lambda value: (client.rpop("other"), child.set(f"{job_id}:{value[:8].hex()}", value)))
    assert 0.5 < used_fraction() < 0.54
    fill(lambda value: application.hset("sessions", value[:8], value))
    assert 0.74 < used_fraction() < 0.77
    assert served.node.workers.refusals.count == 0
    fill(lambda value: child.set(f"{job_id}:{value[:8].hex()}", value))
    assert 0.99 < used_fraction() < 1.02
    assert served.node.workers.refusals.count > 0


def test_a_backlog_above_a_lowered_limit_waits_until_the_limit_is_raised(host, start_leader, open_client, tmp_path):
    settings, jobs = {"data_dir": tmp_path, "memory": False}, [os.urandom(10_000) for _ in range(200)]
    open_client(served := lone_leader(host, **settings)).rpush("queue", *jobs)
    host.stop(served)
    client = open_client(served := lone_leader(host, **settings, max_data_bytes=LIMIT_BYTES))
    with pytest.raises(redis.OutOfMemoryError, match=PAUSED):
        client.lpop("queue")
    assert served("GET", "/status").json_object["jobs_paused"]
    host.stop(served)
    assert open_client(start_leader(**settings, max_data_bytes=MIB)).lpop("queue", 200) == jobs


def test_a_worker_behind_the_proxy_waits_through_a_failover_and_resumes():
    with LocalCluster(3, max_data_bytes=LIMIT_BYTES) as cluster, redis.from_url(cluster.proxy_url) as client:
        client.rpush("list", JOB, "second")
        result, worker = pause(client), client.connection_pool.make_connection()
        worker.send_command("BLPOP", "list", 0)
        wait_until(lambda: client.info("clients")["blocked_clients"])
        cluster.leader.kill()
        cluster.wait_for_leader()
        wait_until(lambda: client.info("clients")["blocked_clients"])
        with pytest.raises(redis.OutOfMemoryError, match=PAUSED):
            client.lpop("list")
        assert client.llen("list") == 2
        client.delete(result)
        assert (worker.read_response(), client.lrange("list", 0, -1)) == ([b"list", JOB], [b"second"])
        worker.disconnect()


def test_a_store_without_queues_reports_no_pause_until_a_pop_is_held_back(start_leader, open_client):
    client = open_client(served := start_leader(max_data_bytes=LIMIT_BYTES))
    client.zadd("zset", {JOB: 1})
    pause(client)
    assert not served("GET", "/status").json_object["jobs_paused"]
    with pytest.raises(redis.OutOfMemoryError, match=PAUSED):
        client.zpopmin("zset")
    assert served("GET", "/status").json_object["jobs_paused"]


@pytest.mark.slow
def test_the_doctors_command_resumes_the_jobs_of_a_local_cluster(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    options = [f"--port={ports_in_a_row(2)}", "--follower-count=1", f"--max-data-bytes={LIMIT_BYTES}"]
    assert main(["start", *options]) == 0
    try:
        capsys.readouterr()
        main(["proxy-url"])
        with redis.Redis.from_url(capsys.readouterr().out.strip()) as client:
            add_jobs(client)
            pause(client)
        main(["doctor", "--json"])
        (finding,) = [
            each for each in json.loads(capsys.readouterr().out)["findings"] if each["check"] == "jobs_paused"
        ]
        (step,) = finding["cures"][-1]["steps"]
        assert main(shlex.split(step["command"])[1:]) == 0
        capsys.readouterr()
        main(["proxy-url"])
        with redis.Redis.from_url(capsys.readouterr().out.strip()) as client:
            assert client.lpop("list") == JOB
    finally:
        main(["stop"])
