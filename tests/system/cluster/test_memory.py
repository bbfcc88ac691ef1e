"""Node processes under a memory cap, and their memory after deletes."""

import os
import random
import re
import resource
from contextlib import closing

import pytest

from retinue.cluster.local.cluster import Cluster
from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import MIB
from tests.server.resp.serving import Raw, encoded
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

CAP_BYTES = 400 * MIB
SETTINGS = {"synchronous": "OFF", "write_timeout_ms": "20000", "min_free_bytes": "0"}


def connect(cluster):
    wait_until(cluster.leader, "a leader", 60)
    return closing(Raw(cluster.request(cluster.leader(), "GET", "/config").json()["resp_port"]))


def write(conn, numbers, value, *options):
    """The distinct codes of the replies."""
    conn.send(b"".join(encoded("SET", f"key:{number:012}", value, *options) for number in numbers))
    return {conn.reply().split()[0] for _ in numbers}


def delete(conn, count):
    for start in range(0, count, 500):
        assert conn("DEL", *[f"key:{number:012}" for number in range(start, start + 500)]).startswith(b":")


def start_capped(cluster, cap_bytes=CAP_BYTES):
    for name in cluster.names:
        cluster.launch([name])
        resource.prlimit(cluster.pid(name), resource.RLIMIT_AS, (cap_bytes, cap_bytes))
    cluster.start(timeout_s=120)


@pytest.mark.parametrize(
    ("size", "step", "options"),
    [(100_000, 10, ()), (10, 2000, ()), (10, 2000, ("EX", 3600))],
    ids=["large", "small", "ttl"],
)
def test_a_full_cluster_refuses_restarts_and_resumes(tmp_path, size, step, options):
    cluster, value, count = Cluster(tmp_path, free_ports(3), SETTINGS), b"v" * size, 0
    try:
        start_capped(cluster)
        with connect(cluster) as conn:
            while (codes := write(conn, range(count, count + step), value, *options)) == {b"+OK"}:
                count += step
            assert codes - {b"+OK"} == {b"-OOM"}
            keys = conn("DBSIZE")
        for name in cluster.names:
            assert cluster.request(name, "GET", "/kv?limit=1", timeout_s=60).status == 200
            assert cluster.request(name, "GET", "/status").json()["data_bytes"] > CAP_BYTES / 5
        cluster.stop()
        start_capped(cluster)
        with connect(cluster) as conn:
            assert conn("DBSIZE") == keys
            assert write(conn, [count + step], value, *options) == {b"-OOM"}
            delete(conn, count // 2)
            assert write(conn, range(step), value, *options) == {b"+OK"}
        assert all(map(cluster.running, cluster.names))
    finally:
        cluster.stop()


def transaction(requests):
    return encoded("MULTI") + b"".join(requests) + encoded("EXEC")


LARGE_STEPS = {
    "MSET": lambda count: encoded("MSET", *(word for n in range(count) for word in (f"key:{n}", n))),
    "LPUSH": lambda count: encoded("LPUSH", "key:list", *(f"{n:032}" for n in range(count))),
    "ZADD": lambda count: encoded(
        "ZADD", "key:zset", *(word for n in range(count) for word in (str(random.random()), f"{n:032}"))
    ),
    "transaction of SETs": lambda count: transaction(encoded("SET", f"key:{n}", n, "EX", 999) for n in range(count)),
    "transaction of new hashes": lambda count: transaction(
        encoded("HSET", f"key:{n}", f"{n:016}", f"{n:016}") for n in range(count)
    ),
    "script of SETs": lambda count: encoded(
        "EVAL", "for n = 1, ARGV[1] do redis.call('set', 'key:' .. n, n) end", 0, count
    ),
    "SET of a long value": lambda count: encoded("SET", "key:large", "x" * 200 * count),
    "transaction of long values": lambda count: transaction(encoded("RPUSH", n, bytes(100 * count)) for n in range(4)),
    "script that hoards": lambda count: encoded(
        "EVAL", "local t = {} for n = 1, ARGV[1] * 20 do t[n] = {} end", 0, count
    ),
    "reply": lambda count: encoded("MGET", *[f"key:{0:012}"] * (count // 100)),
}


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_ever_larger_steps_work_or_are_refused_in_a_nearly_full_gibibyte(tmp_path):
    cluster = Cluster(tmp_path, free_ports(3), {"min_free_bytes": "0", "write_quorum": "2"})
    try:
        start_capped(cluster, 1024 * MIB)
        with connect(cluster) as conn:
            conn.socket.settimeout(300)
            for start in range(0, 4200, 10):
                assert write(conn, range(start, start + 10), b"v" * 100_000) == {b"+OK"}
            assert conn("SELECT", 1) + conn("SET", f"key:{0:012}", b"v" * 100_000) == b"+OK+OK"
            for name, request in LARGE_STEPS.items():
                count, errors = 20_000, []
                while not errors:
                    conn.send(request(count) + encoded("FLUSHDB") + encoded("PING"))
                    errors = [reply for reply in iter(conn.reply, b"+PONG\r\n") if reply.startswith(b"-")]
                    assert write(conn, [0], b"v" * 100_000) == {b"+OK"}
                    count = count * 5 // 3
                assert re.search(rb"_limit_(bytes|ms)|max_data_bytes", errors[0]), name
                assert all(map(cluster.running, cluster.names)), name
        assert cluster.request("leader", "GET", "/status").json()["epoch"] == 1
    finally:
        cluster.stop()


@pytest.mark.skipif("CS_GNU_LIBC_VERSION" not in os.confstr_names, reason="needs glibc")
@pytest.mark.parametrize(
    ("size", "count", "step"), [(100_000, 4000, 10), (100, 1_000_000, 2000)], ids=["large", "small"]
)
def test_deleted_data_returns_its_memory(tmp_path, size, count, step):
    with Cluster(tmp_path, free_ports(1), SETTINGS) as cluster, connect(cluster) as conn:
        process = cluster.process("leader")
        empty_bytes = process.memory_info().rss
        for start in range(0, count, step):
            assert write(conn, range(start, start + step), b"v" * size) == {b"+OK"}
        # The newest value stays, so that the heap cannot simply shrink from its end.
        assert write(conn, [-1], b"v" * size) == {b"+OK"}
        grown_bytes = process.memory_info().rss - empty_bytes
        delete(conn, count)
        wait_until(lambda: process.memory_info().rss - empty_bytes < grown_bytes / 5, "the memory is returned", 60)
