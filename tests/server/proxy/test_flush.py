"""Flushes while a proxy is in use."""

import hashlib
import socket
import struct
import time
from contextlib import closing

import pytest
import redis

from retinue.node.writes.commands import LISTED_KEYS
from tests.server.proxy.serving import Proxied, ask, read, send, status_of
from tests.server.resp.psync import VALKEY, everything, external_server
from tests.server.resp.serving import Raw
from tests.waiting import wait_until


def test_the_first_write_of_a_cluster_and_a_flush_take_effect_once():
    with Proxied() as proxied, closing(Raw(proxied.port)) as first:
        with proxied.losing_replies():
            send(first, "INCR first")
        assert read(first, 1) == ":1"
        subscriber = proxied.connect()
        ask(subscriber, "SUBSCRIBE news")
        direct = proxied.direct()
        with proxied.losing_replies():
            send(first, "FLUSHALL")
            time.sleep(0.1)
            send(direct, "SET later 1")
        assert (read(first, 1), ask(first, "KEYS *")) == ("+OK", "*1 $5 later")
        ask(first, "PUBLISH news 1")
        assert read(subscriber, 1) == "*3 $7 message $4 news $1 1"
        assert "closed the client" not in proxied.cluster.proxy_log()


def test_a_step_that_deletes_the_keys_that_it_lists_takes_effect_once():
    script = "return redis.call('UNLINK', unpack(redis.call('SCAN', 0)[2]))"
    with Proxied() as proxied:
        conn, direct, leader = proxied.connect(), proxied.direct(), proxied.cluster.leader
        assert ask(conn, "SET a 1; MULTI; KEYS *") == "+OK +OK +QUEUED"
        assert conn("EVAL", script, 0) == b"+QUEUED"
        with proxied.losing_replies():
            version = status_of(leader)["last_version"]
            send(conn, "EXEC")
            wait_until(lambda: status_of(leader)["last_version"] > version)
            send(direct, "SET later 1")
        assert read(conn, 1) == "*2 *1 $1 a :1"
        assert ask(conn, "MULTI; KEYS *; SCAN 0; EXEC").endswith("*2 *1 $5 later *2 $1 0 *1 $5 later")


def test_a_large_flush_around_a_failover_closes_no_client_and_repeats_nothing():
    with Proxied() as proxied:
        flushing, earlier, later, subscriber, watcher = (proxied.connect() for _ in range(5))
        assert flushing("MSET", "n", 5, *range(2 * LISTED_KEYS)) == b"+OK"
        ask(subscriber, "SUBSCRIBE news")
        ask(watcher, "WATCH n absent")
        leader = proxied.cluster.leader
        with proxied.losing_replies():
            for conn, pipeline in (earlier, "INCR n; PUBLISH news 1"), (flushing, "FLUSHALL"), (later, "SET later 1"):
                version = status_of(leader)["last_version"]
                send(conn, pipeline)
                wait_until(lambda version=version: status_of(leader)["last_version"] > version)
        assert (read(earlier, 2), read(flushing, 1), read(later, 1)) == (":6 :1", "+OK", "+OK")
        assert ask(flushing, "KEYS *") == "*1 $5 later"
        ask(later, "PUBLISH news 2")
        assert read(subscriber, 2) == "*3 $7 message $4 news $1 1 *3 $7 message $4 news $1 2"
        assert ask(watcher, "MULTI; INCR n; EXEC") == "+OK +QUEUED *-1"
        assert "closed the client" not in proxied.cluster.proxy_log()


@pytest.mark.slow
def test_a_large_flush_reaches_a_valkey_replica_and_a_follower_that_needs_a_snapshot(tmp_path):
    with Proxied(log_retention=10) as proxied, external_server(VALKEY, tmp_path) as replica:
        cluster, conn = proxied.cluster, proxied.connect()
        absent = cluster.followers[0]
        assert conn("MSET", "n", 5, *range(2 * LISTED_KEYS)) == b"+OK"
        replica.replicaof(*cluster.leader.redis_address)
        wait_until(lambda: replica.info("replication")["master_link_status"] == "up")
        cluster.wait_for_replication()
        absent.kill()
        assert ask(conn, "FLUSHALL; INCR n") == "+OK :1"
        flushed = status_of(cluster.leader)["trusted"]
        wait_until(lambda: conn("SET", "filler", bytes(1 << 20)) and status_of(cluster.leader)["floor"] > flushed)
        assert ask(conn, "DEL filler; INCR n") == ":1 :2"
        absent.start()
        cluster.wait_for_replication()
        wait_until(lambda: replica.get("n") == b"2")
        with redis.from_url(absent.redis_url) as follower:
            assert everything(replica) == everything(follower) == {b"n": (b"2", -1)}
        with proxied.losing_replies():
            send(conn, "INCR n")
        assert read(conn, 1) == ":3"


@pytest.mark.slow
def test_a_flush_in_parts_goes_on_after_its_client_has_left():
    with Proxied(entry_limit_bytes=1 << 20) as proxied:
        conn, direct = proxied.connect(), proxied.direct()
        assert ask(conn, "SET kept 1; SELECT 1") == ask(direct, "SET kept 1; SELECT 1")
        for first in range(0, 200_000, 2000):
            assert conn("MSET", *range(first, first + 2000)) == b"+OK"
        send(conn, "FLUSHDB")
        wait_until(lambda: direct("DBSIZE") != b":100000")
        conn.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        conn.close()
        wait_until(lambda: direct("DBSIZE") == b":0")


def test_the_scripts_of_direct_clients_outlast_a_flush_and_a_failover():
    with Proxied() as proxied:
        direct, writing = proxied.direct(), b"return redis.call('incr', 'n')"
        dropped = direct("SCRIPT", "LOAD", "return 1")[-40:]
        assert direct("SCRIPT", "FLUSH") == b"+OK"
        loaded = direct("SCRIPT", "LOAD", "return 2")[-40:]
        assert (direct("FLUSHALL"), direct("EVAL", writing, 0), direct("INCR", "n")) == (b"+OK", b":1", b":2")
        proxied.cluster.leader.kill()
        shas = dropped, loaded, hashlib.sha1(writing).hexdigest()
        assert proxied.direct()("SCRIPT", "EXISTS", *shas) == b"*3\r\n:0\r\n:1\r\n:1"


@pytest.mark.slow
def test_no_write_overtakes_a_flush_that_spares_the_records():
    with Proxied(min_delay_ms=1, max_delay_ms=120) as proxied:
        ask(proxied.connect(), "SET old 1")
        flushing, writing = proxied.direct(), proxied.direct()
        for number in range(30):
            ask(writing, "SET old 1")
            send(flushing, "FLUSHALL")
            time.sleep(0.01)
            has_seen_old = ask(writing, f"SET new{number} 1; EXISTS old") == "+OK :1"
            assert read(flushing, 1) == "+OK"
            assert not (has_seen_old and ask(writing, f"EXISTS new{number}") == ":1")
