"""Writes take effect in order, while the test decides when followers acknowledge."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.server.resp.serving import encoded
from tests.serving import Cluster, event_stream
from tests.waiting import wait_until


@pytest.fixture
def cluster(host):
    running = Cluster(host, failover_ms=0, write_timeout_ms=60_000)
    yield running
    running.stop()


def send(conn, *commands):
    conn.send(b"".join([encoded(*command.split()) for command in commands]))


def watched(served, since, count):
    """The first `count` events after a version."""
    with event_stream(served, f"/watch?since={since}", {}) as stream:
        blocks = (block for block in iter(stream.block, {}) if "event" in block)
        return [(block["event"], block["data"].split('"')[3]) for _, block in zip(range(count), blocks, strict=False)]


def test_a_pipeline_keeps_its_order_while_another_client_changes_its_first_key(cluster, connect):
    leader = cluster.leader
    other, writer, since = connect(leader), connect(leader), leader.last_version
    with cluster.holding_back():
        send(other, "INCR data")
        wait_until(lambda: leader.last_version > since)
        send(writer, "SET data 5", "SET flag 1")
        wait_until(lambda: leader.node.replica.read_local("flag"))
    assert [writer.reply(), writer.reply()] == [b"+OK\r\n"] * 2
    assert watched(leader, since, 3) == [("put", "data"), ("put", "data"), ("put", "flag")]


def test_a_pipeline_of_large_values_does_not_take_a_round_trip_for_each(cluster, connect):
    leader = cluster.leader
    conn, since = connect(leader), leader.last_version
    with cluster.holding_back():
        conn.send(b"".join([encoded("SET", f"large{number}", "x" * 20_000) for number in range(30)]))
        wait_until(lambda: sum(len(connection.slots) for connection in list(leader.resp.connections.values())) == 30)
    assert [conn.reply() for _ in range(30)] == [b"+OK\r\n"] * 30
    assert leader.last_version - since <= 2


def test_commands_that_undo_each_other_wait_for_the_quorum_and_are_watched(cluster, connect):
    leader = cluster.leader
    conn, since = connect(leader), leader.last_version
    with cluster.holding_back():
        send(conn, "SET lock 1 NX", "SET job 1", "SET job 2", "DEL lock")
        wait_until(lambda: leader.last_version > since)
        assert [slot.reply for connection in leader.resp.connections.values() for slot in connection.slots] == [
            None
        ] * 4
    assert watched(leader, since, 4) == [("put", "lock"), ("put", "job"), ("put", "job"), ("delete", "lock")]


@pytest.mark.parametrize("writes", [["SET came 1", "DEL came"], ["MSET came 1 too 1", "GETDEL came"]])
def test_exec_fails_if_a_watched_key_was_set_and_deleted(conn, connect, writes):
    other = connect()
    assert conn("WATCH", "came") == b"+OK"
    for write in writes:
        other(*write.split())
    assert [conn("MULTI"), conn("SET", "after", "1"), conn("EXEC")] == [b"+OK", b"+QUEUED", b"*-1"]


def test_a_connection_leaves_no_watched_key_behind(start_leader, connect):
    served = start_leader()
    watchers = served.node.executor.watched_keys
    for ending in (
        ["UNWATCH"],
        ["RESET"],
        ["MULTI", "DISCARD"],
        ["MULTI", "EXEC"],
        ["MULTI", "INCR n", "EXEC"],
        ["QUIT"],
    ):
        conn = connect(served)
        assert conn("WATCH", "k") == b"+OK"
        assert watchers
        send(conn, *ending)
        wait_until(lambda: not watchers)


@pytest.mark.parametrize("protocol", ["redis", "http"])
def test_a_value_whose_renewal_is_pending_is_never_seen_expired(cluster, connect, protocol):
    leader = cluster.leader
    conn, reader = connect(leader), connect(leader)
    for ttl_ms in (300, 3000, 30_000):  # A busy machine may need more time for the renewal to arrive.
        expires_ms = int(time.time() * 1000) + ttl_ms
        assert conn("SET", "lease", "old", "PXAT", expires_ms) == b"+OK"
        version = leader.last_version
        with ThreadPoolExecutor() as pool, cluster.holding_back():
            if protocol == "redis":
                renewal = pool.submit(conn, "PEXPIRE", "lease", 600_000)
            else:
                renewal = pool.submit(leader, "PUT", "/kv/lease", {"value": "old"}, {"If-Match": f'"{version}"'})
            wait_until(lambda: leader.last_version > version or renewal.done())  # noqa: B023
            if leader.node.replica.read_local("lease") is None or renewal.done():
                continue
            wait_until(lambda: time.time() * 1000 > expires_ms + 1, "the TTL passes", 60)  # noqa: B023
            assert reader("GET", "lease") == b"$3\r\nold"
            assert leader("GET", "/kv/lease").status == 200
            assert [item["key"] for item in leader("GET", "/kv").json()["items"]] == ["lease"]
        assert reader("GET", "lease") == b"$3\r\nold"
        return
    pytest.fail("no renewal came in time")


@pytest.mark.parametrize("count", [4, 9])
def test_a_delete_of_several_keys_is_one_entry_and_counts_each_once_also_above_the_batch_limit(
    start_leader, connect, count
):
    served = start_leader(batch_limit=4)
    conn, keys = connect(served), [f"key{number}" for number in range(count)]
    for key in keys[1:]:
        conn("SET", key, "v")
    before = served.last_version
    assert conn("DEL", *keys, *keys) == b":%d" % (count - 1)
    assert (served.last_version - before, conn("DBSIZE")) == (1, b":0")
