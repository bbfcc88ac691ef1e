"""FLUSHALL: for readers, watches, followers, expiry and the next start."""

import sqlite3
from contextlib import closing
from itertools import islice

import msgspec
import pytest

from retinue import Client
from retinue.core.entries import Change, Kind
from retinue.core.keyspace.names import HORIZONS_NAME, INTERNAL_EXPIRES_MS
from retinue.node.writes.circuits import Horizons
from retinue.node.writes.commands import LISTED_KEYS, Lane
from retinue.plumbing.ports import free_ports
from tests.server.resp.serving import encoded, in_threads
from tests.serving import Cluster, event_stream, lone_leader
from tests.waiting import wait_until


def fill(conn, count):
    for start in range(0, count, 1000):
        pairs = [word for number in range(start, min(start + 1000, count)) for word in (f"k{number}", "v")]
        assert conn("MSET", *pairs) == b"+OK"


def test_a_pipeline_is_flushed_at_its_place_on_every_node(new_cluster, connect):
    conn = connect(new_cluster.leader)
    commands = ["SET a 1", "INCR n", "FLUSHALL", "INCR n", "FLUSHDB ASYNC", "SETNX a 2", "DBSIZE", "WAIT 2 0"]
    conn.send(b"".join(encoded(*command.split()) for command in commands))
    assert [conn.line() for _ in commands] == [b"+OK", b":1", b"+OK", b":1", b"+OK", b":1", b":1", b":2"]
    for follower in map(connect, new_cluster.followers):
        assert (follower("KEYS", "*"), follower("DBSIZE")) == (b"*1\r\n$1\r\na", b":1")
        assert follower("FLUSHALL").startswith(b"-READONLY")


def test_no_reader_sees_a_part_of_a_flush(new_cluster, connect):
    conns, seen = [connect(new_cluster.leader) for _ in range(4)], set()
    commands = [("MSET", "a", 1, "b", 1), ("FLUSHALL",), ("EXISTS", "a", "b"), ("DEL", "a", "b")]

    def work(number):
        seen.update(conns[number](*commands[number]) for _ in range(2000 if number == 2 else 40))

    in_threads(work, 4)
    assert seen == {b"+OK", b":0", b":2"}


def test_a_flush_fails_a_transaction_only_if_a_watched_key_existed(start_leader, connect):
    served = start_leader()
    conn, other = connect(served), connect(served)
    for key, expected in ("there", b"*-1"), ("absent", b"*1\r\n+OK"):
        other("SET", "there", 1)
        conn("WATCH", key), other("FLUSHALL"), conn("MULTI"), conn("SET", "k", 1)
        assert conn("EXEC") == expected


@pytest.mark.parametrize("count", [3, LISTED_KEYS + 1])
def test_a_watch_of_the_client_gets_a_delete_of_each_key(start_leader, connect, count):
    served = start_leader()
    conn = connect(served)
    fill(conn, count)
    with Client(f"127.0.0.1:{served.http.port}") as client, closing(client.watch()) as watch:
        keys = {change.key for change in islice(watch, count)}
        conn("FLUSHALL")
        assert {change.key for change in islice(watch, count) if change.deleted} == keys
        conn("SET", "later", 1)
        assert next(watch).key == "later"


def test_a_watch_cannot_resume_before_a_flush_of_too_many_keys(start_leader, connect):
    served = start_leader()
    conn = connect(served)
    fill(conn, LISTED_KEYS + 1)
    since = served.last_version
    with event_stream(served, f"/watch?since={since}", {}) as events:
        conn("FLUSHALL")
        assert f"Version {since + 1} deleted all keys" in list(iter(events.block, {}))[-1]["data"]
    refused = served("GET", f"/watch?since={since}")
    assert (refused.status, refused.json()["floor"]) == (410, since + 1)


def test_the_old_table_is_freed_after_its_dump_and_new_keys_expire(host, start_leader, connect):
    served = start_leader()
    conn, log = connect(served), served.node.replica.log
    fill(conn, 20_000)
    old, dump = log.rows, host.run(served.node.listings.dump())
    conn("FLUSHALL"), conn("SET", "k1", "v", "PX", 1)
    wait_until(lambda: conn("DBSIZE") == b":0")
    assert sum(map(len, dump)) == 20_000
    del dump
    wait_until(lambda: not log.flushed and not list(old))


def test_a_flush_outlasts_a_restart_and_shows_in_sql(host, connect, tmp_path):
    settings = {"memory": False, "data_dir": tmp_path, "port": free_ports(1)[0]}
    served = lone_leader(host, **settings)
    conn = connect(served)
    fill(conn, LISTED_KEYS + 1)
    conn("FLUSHALL"), conn("SET", "later", 1)
    host.stop(served)
    with closing(sqlite3.connect(tmp_path / "retinue.db")) as db:
        assert db.execute("SELECT key FROM kvstore").fetchall() == [("later",)]
        assert db.execute("SELECT count(*) FROM log WHERE kind = 'flush'").fetchall() == [(1,)]
    served = lone_leader(host, **settings)
    try:
        wait_until(lambda: connect(served)("KEYS", "*") == b"*1\r\n$5\r\nlater")
    finally:
        host.stop(served)


def test_a_large_flush_spares_even_uncommitted_horizons(host, connect, request):

    async def write_horizons():
        change = Change(Kind.PUT, HORIZONS_NAME, msgspec.msgpack.encode(Horizons(0, 0)), 0, INTERNAL_EXPIRES_MS)
        leader.node.submit_alone(Lane(), (change,), lambda _: None)

    cluster = Cluster(host, write_quorum=1, failover_ms=0, write_timeout_ms=60_000)
    request.addfinalizer(cluster.stop)
    leader, conn = cluster.leader, connect(cluster.leader)
    fill(conn, LISTED_KEYS + 1)
    version = leader.last_version
    with cluster.holding_back():
        host.run(write_horizons())
        wait_until(lambda: leader.last_version == version + 1)
        conn.send(encoded("FLUSHALL"))
        wait_until(lambda: leader.last_version == version + 2)
    assert (conn.line(), conn("DBSIZE")) == (b"+OK", b":0")
    assert HORIZONS_NAME in leader.node.replica.log.rows
