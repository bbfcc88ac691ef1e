"""The reads of an idle circuit, which take no position."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

from retinue import tokens
from retinue.server.proxy.rounds import READS_BYTES, count_reads
from retinue.server.resp.connections.leader_end import ENDED
from retinue.server.resp.protocol import frames
from tests.server.proxy.links import Client
from tests.server.proxy.process import ProxyProcess
from tests.server.proxy.serving import Proxied, ask, read, status_of
from tests.server.proxy.test_pipelines import LARGE, receive_all_but
from tests.server.resp.serving import encoded
from tests.serving import PEER_SECRET
from tests.waiting import wait_until

pytestmark = pytest.mark.main

DATA = f"SET n 7; SET large {LARGE}; HSET hash a 1; RPUSH list a b; SADD set a; ZADD zset 1 a; XADD stream 1-1 f v"
READS = {
    "a lone GET": "GET n",
    "an absent key": "get absent",
    "a large value": "GET large",
    "errors": "GET hash; GET; GET n n; LLEN n; GET n",
    "strings": "GET n; MGET n absent hash; STRLEN large; EXISTS n n; TTL n; TYPE n; DBSIZE; GET absent",
    "collections": "HGETALL hash; HMGET hash a b; LRANGE list 0 -1; SMEMBERS set; ZRANGE zset 0 -1; XRANGE stream - +",
    "deferred replies": "GET n; KEYS n; GET n; SCAN 0 MATCH n COUNT 100; GET n",
    "several frames": "GET n; GET large; " * 3 + "GET absent",
    "a long pipeline": "; ".join(["GET n"] * 2000),
}


def packet(text):
    return b"".join(encoded(*each.split()) for each in text.split(";"))


def read_without_position(client, text):
    answered = client.circuit.answered
    assert client.circuit.try_reads(packet(text))
    replies = client.receive()
    assert client.circuit.answered == answered
    return replies


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("reads", READS.values(), ids=READS)
def test_the_replies_are_those_of_a_direct_connection_whichever_frame_is_lost(leader, client, reads, protocol):
    direct = leader.connect()
    client.ask(f"HELLO {protocol}; SELECT 2; SET later 0; {DATA}")
    direct.send(packet(f"HELLO {protocol}; SELECT 2; ECHO begin; {reads}; ECHO end"))
    direct.socket.shutdown(1)
    wanted = " ".join(direct.rest().decode().split()).partition("$5 begin ")[2].removesuffix(" $3 end")
    assert read_without_position(client, reads) == wanted
    for lost in count():
        assert client.circuit.try_reads(packet(reads))
        client.send("INCR later")
        is_lost = receive_all_but(client, lost)
        assert (client.connect() if is_lost else client.receive()) == f"{wanted} :{lost + 1}", f"frame {lost}"
        if not is_lost:
            break


@pytest.mark.parametrize(
    "data",
    [
        *map(packet, ("SET n 1", "GET n; INCR n", "GETDEL n", "GETEX n", "GET n; SELECT 1", "WATCH n", "MULTI; GET n")),
        *map(packet, ("XREAD BLOCK 0 STREAMS s $", "EVAL script 0", "CLIENT SETNAME a", "SUBSCRIBE a", "LATER n")),
        packet("GET n; GET n")[:-1],
        packet("GET n") + b"FLUSHALL\r\n",
        packet("GET n") * (READS_BYTES // len(packet("GET n")) + 1),
        encoded("GET", "k" * 5000),
    ],
    ids=lambda data: " ".join(data[:60].decode().split()),
)
def test_other_input_takes_positions(data):
    assert count_reads(data) == 0


@pytest.mark.parametrize("before", ["MULTI", "SUBSCRIBE news"])
def test_a_circuit_with_a_transaction_or_a_subscription_is_not_idle(client, before):
    client.ask(before)
    assert not client.circuit.try_reads(packet("GET n"))


def test_no_read_overtakes_a_write(client):
    client.circuit.waiting.add([b"INCR", b"n"], packet("INCR n"), client.circuit.arrival)
    assert not client.circuit.try_reads(packet("GET n"))
    client.circuit.advance()
    assert not client.circuit.try_reads(packet("GET n"))
    assert client.receive() == ":1"
    assert read_without_position(client, "GET n") == "$1 1"


def test_a_leader_closes_a_link_whose_reads_arrive_during_a_round(client, caplog):
    client.send("BLPOP jobs 0")
    client.link.send(frames.frame(frames.Reads(), packet("GET n")))
    client.link.rest()
    assert "the previous round has not ended" in caplog.text


@pytest.mark.parametrize("reads", ["GET n", "GET n; TTL n"])
def test_a_link_that_is_ending_neither_runs_reads_nor_counts_them_as_answered(leader, client, reads):
    async def give():
        (link,) = leader.nodes[0].resp.connections.values()
        link.end()
        link.write(b"")
        link.data_received(frames.frame(frames.Reads(), packet(reads)))

    leader.host.run(give())
    assert frames.ProxyFrameReader(frames.TO_PROXY).feed(client.link.rest()) == [(frames.Closed(ENDED), b"", True)]


def test_reads_wait_while_the_proxy_does_not_read(leader, client):
    async def give():
        (link,) = leader.nodes[0].resp.connections.values()
        link.pause_writing()
        link.data_received(frames.frame(frames.Reads(), packet("GET n")))
        return leader.nodes[0].resp.calls["get"]

    assert leader.host.run(give()) == 0


def test_pending_reads_count_as_memory_and_come_before_a_blocking_command(client):
    assert client.circuit.try_reads(data := packet(READS["a long pipeline"]))
    assert client.circuit.buffered_bytes >= len(data)
    client.send("BLPOP jobs 0")
    assert not client.circuit.is_blocking


def test_a_proxy_refuses_more_replies_than_it_awaits(client):
    assert client.circuit.try_reads(packet("GET n"))
    with pytest.raises(ValueError, match="more reads"):
        client.circuit.receive(frames.frame(frames.ReadReplies(2, 0), b"$-1\r\n" * 2))


@pytest.mark.parametrize("is_link_lost", [False, True])
@pytest.mark.parametrize(("between", "wanted"), [("PING", "*1 :1"), ("SET n 0", "*-1")])
def test_a_watch_outlasts_reads(leader, client, between, wanted, is_link_lost):
    assert client.ask("WATCH n") == "+OK"
    ask(leader.connect(), between)
    assert read_without_position(client, "GET n") == "$1 0"
    if is_link_lost:
        client.lose_link()
        client.connect()
    assert client.ask("MULTI; INCR n; EXEC") == f"+OK +QUEUED {wanted}"


@pytest.mark.parametrize("is_link_lost", [False, True])
@pytest.mark.parametrize(("between", "wanted"), [("PING", "*1 :1"), ("XADD s 2 f v", "*-1")])
def test_a_watch_of_a_stream_outlasts_its_link(leader, client, between, wanted, is_link_lost):
    ask(leader.connect(), "XADD s 1 f v")
    assert client.ask("WATCH s") == "+OK"
    ask(leader.connect(), between)
    if is_link_lost:
        client.lose_link()
        client.connect()
    assert client.ask("MULTI; INCR n; EXEC") == f"+OK +QUEUED {wanted}"


def test_a_reply_raises_the_cursor_past_the_write_that_it_shows(leader, client):
    assert ask(leader.connect(), "INCR n") == ":1"
    assert read_without_position(client, "GET n") == "$1 1"
    assert client.cursor == leader.node.cluster.trusted


def test_a_circuit_settles_behind_its_reads(leader, client):
    assert client.ask("RPUSH jobs first; BLPOP jobs 0").endswith("first")
    assert client.circuit.try_reads(packet("GET n"))
    assert client.circuit.abandon()
    client.receive()
    assert not leader.node.replica.log.has_pop_receipts
    assert ask(leader.connect(), "LLEN jobs") == ":0"


@pytest.mark.parametrize("reads", ["GET n", "GET n; GET n", "TTL n"])
def test_a_link_reads_only_with_a_token(leader, tmp_path, reads):
    token = tokens.create(tmp_path / "tokens", "read")
    leader.nodes.secret = PEER_SECRET.encode()
    leader.restart(token_file=tmp_path / "tokens")
    client = Client(leader)
    assert client.ask("PING").startswith("-NOAUTH")
    assert not client.circuit.try_reads(packet(reads))
    client.link.send(frames.frame(frames.Reads(), packet(reads)))
    (_, payload, _), *_ = frames.ProxyFrameReader(frames.TO_PROXY).feed(client.read())
    assert payload.startswith(b"-NOAUTH")
    client = Client(leader, b"circuit-with-a-token")
    assert client.ask(f"AUTH {token}") == "+OK"
    assert client.ask(reads) == read_without_position(client, reads)


@pytest.mark.parametrize("threshold_ms", [0, 1000])
def test_the_statistics_and_the_slow_log_have_each_read_once(leader, threshold_ms):
    leader.restart(slowlog_threshold_ms=threshold_ms)
    client, server = Client(leader), leader.nodes[0].resp
    assert client.ask("HSET hash a 1") == ":1"
    for reads in "GET n", "GET n; GET n; GET hash; GET n", "HGETALL hash":
        read_without_position(client, reads)
    assert (server.calls["get"], server.calls["hgetall"], server.errors["WRONGTYPE"]) == (5, 1, 1)
    assert (server.slowlog.counts["get"], server.slowlog.counts["hgetall"]) == ((0, 0) if threshold_ms else (5, 1))
    assert "cmd=hgetall" in ask(leader.connect(), "CLIENT LIST")


def test_the_proxy_gives_reads_no_position_unless_they_continue_a_request(start_leader):
    served = start_leader()
    with ProxyProcess([served.http.url]) as proxy:
        conn = proxy.connect()
        assert ask(conn, "SET n 1") == "+OK"
        (link,) = [each.proxied for each in served.resp.connections.values() if each.proxied]
        last_round = link.round
        assert (ask(conn, "GET n"), ask(conn, "GET n; MGET n m")) == ("$1 1", "$1 1 *2 $1 1 $-1")
        assert link.round is last_round

        value = packet("GET n")
        before, _, after = encoded("SET", "request", value).partition(value)
        for part, calls in (packet("PING") + before, 1), (value, 1), (after + packet("PING"), 2):
            conn.send(part)
            wait_until(lambda calls=calls: served.resp.calls["ping"] == calls)
            assert ask(proxy.connect(), "GET n") == "$1 1"  # By now, the proxy has handled that part.
        assert read(conn, 3) == "+PONG +OK +PONG"
        assert ask(conn, "STRLEN request") == f":{len(value)}"


@pytest.mark.full
def test_a_read_on_a_silent_link_gets_its_reply_on_a_new_one(host, start_leader):
    async def stop_reading():
        (link,) = [each for each in served.resp.connections.values() if each.proxied]
        link.transport.pause_reading()

    served = start_leader()
    with ProxyProcess([served.http.url]) as proxy:
        conn = proxy.connect()
        assert ask(conn, "SET n 1") == "+OK"
        host.run(stop_reading())
        assert ask(conn, "GET n") == "$1 1"


def read_own_writes(conn, seed, stopped):
    """Send pipelines that mostly read, in two packets now and then. Returns the number of writes."""
    rng, key, writes = random.Random(seed), f"key{seed}", 0
    assert conn("SET", key, 0) == b"+OK"
    while not stopped.is_set():
        sent, wanted = b"", []
        for _ in range(rng.choice((1, 1, 1, 2, 30))):
            name = rng.choices(("GET", "MGET", "INCR"), (80, 17, 3))[0]
            writes += name == "INCR"
            sent += encoded(name, key)
            value = f"${len(str(writes))} {writes}"
            wanted.append({"GET": value, "MGET": f"*1 {value}", "INCR": f":{writes}"}[name])
        cut = rng.choice((0, 0, rng.randrange(len(sent))))
        conn.send(sent[:cut])
        conn.send(sent[cut:])
        assert read(conn, len(wanted)) == " ".join(wanted)
    return writes


@pytest.mark.full
def test_clients_read_their_own_writes_in_order_while_leaders_die():
    stopped = threading.Event()
    with Proxied(tls=True, require_token=True) as proxied, ThreadPoolExecutor(4) as threads:
        clients = [threads.submit(read_own_writes, proxied.connect(), seed, stopped) for seed in range(4)]
        try:
            for _ in range(2):
                leader = proxied.cluster.wait_for_leader()
                version = status_of(leader)["trusted"]
                wait_until(lambda leader=leader, version=version: status_of(leader)["trusted"] > version + 20)
                leader.kill()
                proxied.cluster.wait_for_leader()
                leader.start()
        finally:
            stopped.set()
        assert all(client.result() for client in clients)
        assert "closed the client" not in proxied.cluster.proxy_log()


def test_a_worker_that_finds_no_entries_causes_no_commits():
    polls = "XREADGROUP GROUP g c BLOCK 5 STREAMS s >; XREADGROUP GROUP g c STREAMS s >; XAUTOCLAIM s g c 0 0"
    with Proxied() as proxied:
        conn, leader = proxied.connect(), proxied.cluster.wait_for_leader()
        ask(conn, "XGROUP CREATE s g 0 MKSTREAM; " + polls)
        version = status_of(leader)["trusted"]
        for _ in range(20):
            assert ask(conn, polls) == "*-1 *-1 *3 $3 0-0 *0 *0"
        assert status_of(leader)["trusted"] == version
