"""Clients of the proxy through the death of a leader, and of the proxy."""

import re
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from retinue.server.proxy.dialer import OPENING_LINKS
from tests.server.proxy.serving import Proxied, ask, read, send, status_of
from tests.server.resp.serving import Raw, encoded
from tests.waiting import wait_until


def grouped(key):
    return f"XGROUP CREATE {key} g 0 MKSTREAM; XADD {key} 1 f v; XADD {key} 2 f v"


def delivered(key):
    return f"*1 *2 $2 {key} *1 *2 $3 1-0 *2 $1 f $1 v"


# Each pipeline has its own connection: what it has sent before, what it sends as the leader dies, and those replies.
LOST_REPLIES = [
    ("PING", "INCR counter", ":1"),
    ("PING", "SET lock mine NX", "+OK"),
    ("RPUSH popped 1 2", "LPOP popped", "$1 1"),
    ("RPUSH jobs 1 2", "BLPOP jobs 0", "*2 $4 jobs $1 1"),
    ("RPUSH tokens 1 2", "BLPOP tokens 0", "*2 $6 tokens $1 1"),
    ("RPUSH from 1 2", "BLMOVE from to LEFT LEFT 0", "$1 1"),
    (grouped("s1"), "XREADGROUP GROUP g c COUNT 1 STREAMS s1 >", delivered("s1")),
    (grouped("s2"), "XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS s2 >", delivered("s2")),
    (grouped("s3") + "; XREADGROUP GROUP g c STREAMS s3 >", "XACK s3 g 1; XCLAIM s3 g d 0 1 2 JUSTID", ":1 *1 $3 2-0"),
    ("RPUSH read 1", "LRANGE read 0 -1; DEL read", "*1 $1 1 :1"),
    ("PING", "INCR mixed; GET mixed; MULTI; INCR mixed; EXEC", ":1 $1 1 +OK +QUEUED *1 :2"),
    ("PING", "LPOP empty; RPUSH empty 1", "$-1 :1"),
    ("ZADD due 1 a 2 b", "ZREMRANGEBYSCORE due 0 1", ":1"),
    ("WATCH watched", "MULTI; INCR watched; EXEC", "+OK +QUEUED *1 :1"),
    ("MULTI; INCR open", "INCR open; EXEC", "+QUEUED *2 :1 :2"),
    ("SELECT 2", "MULTI; INCR moved; SELECT 3; EXEC; GET moved", "+OK +QUEUED +QUEUED *2 :1 +OK $-1"),
    ("PING", """EVAL 'return redis.call("incr", "scripted")' 0""", ":1"),
    ("HELLO 3; CLIENT SETNAME kept", "HSET map f v; HGETALL map; CLIENT GETNAME", ":1 %1 $1 f $1 v $4 kept"),
]

# What a client sends before the failover, what another does then, and the reply of an EXEC after it.
WATCHES = [
    ("WATCH absent", "SET unrelated 1", "*1 +OK"),
    ("SET same 1; WATCH same", "GET same", "*1 +OK"),
    ("SELECT 4; RPUSH same 1; WATCH same absent", "PING", "*1 +OK"),
    ("SET changed 1; WATCH changed", "SET changed 1", "*-1"),
    ("SET deleted 1; WATCH deleted", "DEL deleted", "*-1"),
    ("SET expired 1 PX 500; WATCH expired", "PING", "*-1"),
    ("WATCH created", "SET created 1", "*-1"),
    ("WATCH transient", "SET transient 1; DEL transient", "*-1"),
    ("WATCH " + " ".join(f"many{number}" for number in range(1001)), "PING", "*-1"),
]


@pytest.mark.main
def test_lost_replies_are_recovered_and_nothing_runs_twice():
    with Proxied(tls=True, require_token=True, no_pop_receipt_keys="tokens") as proxied:
        subscriber, publisher, reader, worker, *conns = (proxied.connect() for _ in range(4 + len(LOST_REPLIES)))
        for conn, (before, _, _) in zip(conns, LOST_REPLIES, strict=True):
            ask(conn, before)
        sha = ask(publisher, "SCRIPT LOAD 'return 7'").split()[1]
        ask(subscriber, "SUBSCRIBE news; PSUBSCRIBE n*")
        watchers = [proxied.connect() for _ in WATCHES]
        for watcher, (before, _, _) in zip(watchers, WATCHES, strict=True):
            ask(watcher, before)
        ask(publisher, ";".join(between for _, between, _ in WATCHES))
        send(reader, "XREAD BLOCK 0 STREAMS log $")
        ask(worker, "XGROUP CREATE s4 g 0 MKSTREAM; XGROUP CREATECONSUMER s4 g c")
        send(worker, "XREADGROUP GROUP g c BLOCK 0 STREAMS s4 >")
        wait_until(lambda: "blocked_clients:2" in ask(publisher, "INFO clients"))

        with proxied.losing_replies():
            send(publisher, "PUBLISH news 1; XADD s4 1 f v; XADD log 1-1 f v")
            counts = [send(conn, pipeline) for conn, (_, pipeline, _) in zip(conns, LOST_REPLIES, strict=True)]

        assert [*map(read, conns, counts, strict=True)] == [replies for _, _, replies in LOST_REPLIES]
        assert read(publisher, 3).endswith("$3 1-1")
        assert read(worker, 1) == delivered("s4")
        for key in "s1", "s2", "s4":
            assert re.fullmatch(r"\*1 \*4 \$3 1-0 \$1 c :\d+ :1", ask(publisher, f"XPENDING {key} g - + 9"))
        assert read(reader, 1) == "*1 *2 $3 log *1 *2 $3 1-1 *2 $1 f $1 v"
        ask(publisher, "PUBLISH news 2")
        each = "*3 $7 message $4 news $1 {0} *4 $8 pmessage $2 n* $4 news $1 {0}"
        assert read(subscriber, 4) == f"{each.format(1)} {each.format(2)}"
        executed = [ask(watcher, "MULTI; SET result 1; EXEC") for watcher in watchers]
        assert executed == [f"+OK +QUEUED {reply}" for _, _, reply in WATCHES]
        assert ask(publisher, f"EVALSHA {sha} 0; LLEN popped; LLEN jobs; LLEN from; LLEN empty") == ":7 :1 :1 :1 :1"
        assert ask(publisher, "MGET counter watched open scripted") == "*4 $1 1 $1 1 $1 2 $1 1"
        assert "closed the client" not in proxied.cluster.proxy_log()


def test_a_node_that_was_down_for_the_first_group_learns_it_and_serves_its_pending_entry():
    with Proxied(tls=True, require_token=True) as proxied:
        conn, leader = proxied.connect(), proxied.cluster.wait_for_leader()
        absent = next(node for node in proxied.cluster.nodes if node is not leader)
        absent.kill()
        assert ask(conn, grouped("s1") + "; XREADGROUP GROUP g c COUNT 1 STREAMS s1 >").endswith(delivered("s1"))
        absent.start()
        wait_until(lambda: status_of(absent)["trusted"] == status_of(leader)["last_version"])
        leader.kill()  # From now on, no write commits without the node that was down.
        assert ask(conn, "XREADGROUP GROUP g c STREAMS s1 0; XACK s1 g 1") == delivered("s1") + " :1"


def test_a_client_that_connects_during_a_failover_gets_the_messages_since_its_request():
    with Proxied(require_token=True) as proxied:
        publisher = proxied.connect()
        assert publisher("SET", "a", 1) == b"+OK"
        proxied.cluster.leader.pause()
        subscribers = [proxied.enter_context(closing(Raw(proxied.port))) for _ in range(2 * OPENING_LINKS)]
        for conn in subscribers:
            send(conn, f"AUTH {proxied.cluster.token}; SUBSCRIBE news")
        ask(publisher, "PUBLISH news first")
        assert {read(conn, 3).split()[-1] for conn in subscribers} == {"first"}


def test_commits_that_exceed_the_write_timeout_only_slow_a_client():
    with Proxied(write_timeout_ms=50, min_delay_ms=120, max_delay_ms=120) as proxied:
        assert proxied.direct()("SET", "direct", 1).startswith(b"-UNKNOWN")
        conns = [proxied.connect() for _ in range(3)]
        for conn in conns:
            send(conn, "INCR shared; DEL absent")
        assert sorted(read(conn, 2) for conn in conns) == [":1 :0", ":2 :0", ":3 :0"]


@pytest.mark.slow
def test_writers_wait_for_a_quorum_without_dialing_again_and_again():
    with Proxied() as proxied:
        conns, direct, leader = [proxied.connect() for _ in range(200)], proxied.direct(), proxied.cluster.leader

        def count_accepted():
            with closing(Raw(leader.redis_address[1])) as conn:
                return int(re.search(r"total_connections_received:(\d+)", ask(conn, "INFO stats"))[1])

        before, followers = count_accepted(), proxied.cluster.followers
        for node in followers:
            node.pause()
        assert direct.rest() == b""
        for conn in conns:
            send(conn, "INCR n")
        time.sleep(5)
        assert count_accepted() < before + 2 * len(conns)
        for node in followers:
            node.resume()
        assert {conn.line() for conn in conns} == {b":%d" % number for number in range(1, 201)}


@pytest.mark.slow
@pytest.mark.parametrize("with_leader", [False, True])
def test_a_job_goes_back_if_the_proxy_dies_before_its_worker_has_recorded_it(with_leader):
    with Proxied(pop_receipt_ms=60_000) as proxied:
        assert ask(proxied.connect(), "RPUSH jobs job; BLPOP jobs 0") == ":1 *2 $4 jobs $3 job"
        proxied.cluster.kill_proxy()
        if with_leader:
            proxied.cluster.leader.kill()
        direct = proxied.direct()
        wait_until(lambda: direct("LLEN", "jobs") == b":1")


@pytest.mark.slow
def test_large_replies_are_recovered_or_their_client_is_closed():
    with Proxied() as proxied:
        popping, blocked, greedy = (proxied.connect() for _ in range(3))
        element = b"x" * (4 << 20)
        for key in "a", "b", *"c" * 6:
            assert popping("RPUSH", key, element).startswith(b":")
        assert popping("RPUSH", "c", "last") == b":7"
        with proxied.losing_replies():
            popping.send(encoded("LPOP", "a"))
            blocked.send(encoded("BLPOP", "b", 0))
            greedy.send(encoded("LPOP", "c", 6))
        assert popping.reply().endswith(element + b"\r\n")
        assert blocked.reply().endswith(element + b"\r\n")
        if header := greedy.line():  # It is empty if the proxy has closed the connection.
            assert header == b"*6"
            assert [greedy.reply().count(element) for _ in range(6)] == [1] * 6
        assert ask(popping, "LLEN a; LLEN b; LLEN c") == ":0 :0 :1"


@pytest.mark.slow
def test_a_client_that_does_not_read_keeps_no_other_from_its_link():
    with Proxied() as proxied:
        other, unread = proxied.connect(), proxied.connect()
        other("SET", "large", b"x" * 100_000)
        unread.send(encoded("GET", "large") * 40_000)
        unread.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        leader = proxied.cluster.leader
        with ThreadPoolExecutor() as pool:
            failover = pool.submit(lambda: (time.sleep(2), leader.kill(), other("PING"), time.sleep(1)))
            while not failover.done():
                unread.send(encoded("PING"))
                time.sleep(0.0001)
        leader.start()
        direct, followers = proxied.direct(), proxied.cluster.followers
        for node in followers:
            node.pause()
        assert direct.rest() == b""
        time.sleep(1)
        for node in followers:
            node.resume()
        assert other("INCR", "n") == b":1"
