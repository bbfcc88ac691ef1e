"""A write that changes nothing is acknowledged only by a node whose followers confirm that it leads."""

import pytest

from tests.server.resp.serving import encoded
from tests.serving import Cluster
from tests.waiting import wait_until

WRITES = [
    *map(str.split, ("SADD set a", "SREM set b", "ZADD scores 1 a", "HDEL none f", "LTRIM none 1 0", "LPOP none")),
    *map(str.split, ("DEL none", "UNLINK none other", "EXPIRE none 9", "PERSIST text", "SET text b NX", "XDEL none 1")),
    ["DEL", *range(1001)],
    ["EVAL", "return redis.call('DEL', 'none')", 0],
    ["EVAL", "for _, key in ipairs(redis.call('KEYS', 'none*')) do redis.call('DEL', key) end", 0],
]


@pytest.fixture
def three(host, connect):
    """The leader does not notice that its followers hang, as if it had been paused and replaced."""
    cluster = Cluster(host, write_quorum=1, failover_ms=0)
    conn = connect(cluster.leader)
    assert [conn("SADD", "set", "a"), conn("ZADD", "scores", 1, "a"), conn("SETNX", "text", "a")] == [b":1"] * 3
    # A slow script is a long step, which holds all deadlines until a write quorum has applied these writes.
    followers = cluster.leader.node.replica.leadership.reconfiguration.followers
    wait_until(lambda: all(each.trusted >= cluster.leader.last_version for each in followers))
    yield cluster
    cluster.stop()


def test_without_a_confirmation_it_is_refused_and_can_be_repeated(three, connect):
    leader, version = three.leader, three.leader.last_version
    executor = leader.node.executor
    *conns, counter, transaction = [connect(leader) for _ in range(len(WRITES) + 2)]
    with three.holding_back():
        timeout_ms, executor.queue.timeout_ms = executor.queue.timeout_ms, 1000
        for conn, write in zip(conns, WRITES, strict=True):
            conn.send(encoded(*write))
        counter.send(encoded("INCR", "text"))
        assert [transaction("MULTI"), transaction("DEL", "none")] == [b"+OK", b"+QUEUED"]
        assert transaction("EXEC").startswith(b"-NOREPLICAS Too few followers confirmed")
        assert {conn.line().split()[0] for conn in (*conns, counter)} == {b"-NOREPLICAS"}
        executor.queue.timeout_ms = timeout_ms
    assert [write for write in WRITES if counter(*write).startswith(b"-")] == []
    assert leader.last_version == version


@pytest.mark.parametrize(("method", "path"), [("DELETE", "/kv/none?w=1"), ("PATCH", "/kv/none?ttl=9")])
def test_http_reports_an_absent_key_only_after_a_confirmation(three, method, path):
    with three.holding_back():
        response = three.leader(method, f"{path}&timeout_ms=100")
    assert (response.status, response.json()["outcome"]) == (503, "not_written")
    assert three.leader(method, path).status == 404


def test_what_counts_as_a_read_needs_only_the_lease(host, connect):
    """If a write needs all followers, the lease needs none."""
    three = Cluster(host, failover_ms=0)
    conn = connect(three.leader)
    assert [conn("SADD", "set", "a"), conn("SETNX", "text", "a"), conn("WAIT", 2, 0)] == [b":1", b":1", b":2"]
    with three.holding_back():
        assert conn("BLPOP", "none", 0.001) == b"*-1"
        assert conn("PUBLISH", "news", "a") == b":0"
        assert conn("EVAL_RO", "return redis.call('SCARD', 'set')", 0) == b":1"
        assert three.leader("PUT", "/kv/text", {"value": 1}, {"If-None-Match": "*"}).status == 412
        assert three.leader("DELETE", "/kv/none?w=0").status == 404
    three.stop()


def test_a_failed_condition_is_not_reported_without_a_lease(three):
    with three.holding_back():
        response = three.leader("PUT", "/kv/text?timeout_ms=100", {"value": 1}, {"If-None-Match": "*"})
    assert (response.status, response.json()["outcome"]) == (503, "not_written")


def test_a_pipeline_shares_its_rounds_and_logs_nothing(three, connect):
    conn, reads = connect(three.leader), three.leader.node.replica.leadership.strong_reads
    version, rounds = three.leader.last_version, reads.round
    conn.send(encoded("SADD", "set", "a") * 2000)
    assert conn.read(4 * 2000) == b":0\r\n" * 2000
    assert 0 < reads.round - rounds < 100
    assert three.leader.last_version == version
