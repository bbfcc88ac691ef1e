"""The proxy without faults: it behaves as a node does, and its rows stay hidden."""

import socket
import subprocess
from contextlib import closing
from urllib.parse import urlsplit

import pytest
import redis

from retinue import LocalCluster
from retinue.core.events import DiskLow
from retinue.core.keyspace.names import HORIZONS_NAME
from retinue.errors import InvalidValue
from retinue.plumbing import processes
from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import Settings
from retinue.server.proxy.server import RESERVED_FILES
from tests.server.proxy.process import ProxyProcess
from tests.server.proxy.serving import Proxied, ask, read, send
from tests.server.resp.serving import Raw, encoded
from tests.waiting import wait_until


@pytest.fixture(scope="module")
def proxied():
    with Proxied() as running:
        yield running


@pytest.fixture
def conn(proxied):
    conn = proxied.connect()
    assert conn("FLUSHALL") == b"+OK"
    return conn


def test_an_operator_sees_tokens_and_slow_commands_with_tls():
    with LocalCluster(tls=True, require_token=True, slowlog_threshold_ms=1) as cluster, cluster.client() as admin:
        token = admin.request("POST", "/tokens", {"name": "shop", "role": "write"})["token"]
        port = urlsplit(cluster.proxy_url).port
        with (
            redis.Redis("127.0.0.1", password=token, port=port) as shop,
            redis.Redis("127.0.0.1", password=cluster.token, port=port) as operator,
        ):
            shop.eval("for i = 1, 3e6 do end", 0)
            shop.set("huge", b"x" * (4 << 20))
            assert shop.client_info()["token-name"] == "shop"
            listed = operator.client_list()
            assert {"shop", "secret:operator"} <= {each.get("token-name") for each in listed}
            slow = operator.slowlog_get(-1)
            assert {b"EVAL", b"SET"} <= {entry["command"].split()[0] for entry in slow}
            assert token[:12] not in repr([listed, slow])


def test_a_client_has_the_limits_of_a_node_until_it_authenticates():
    with LocalCluster(require_token=True) as cluster:
        port, head = urlsplit(cluster.proxy_url).port, b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1000000\r\n"
        for before in b"", encoded("AUTH", "wrong"):
            with closing(Raw(port)) as conn:
                conn.send(before + head)
                assert conn.rest().endswith(b"-ERR Protocol error: unauthenticated bulk length\r\n")
        with closing(Raw(port)) as conn:
            conn.send(encoded("AUTH", cluster.token) + head + b"v" * 1_000_000 + b"\r\n")
            assert (read(conn, 2), conn("RESET")) == ("+OK +OK", b"+RESET")
            conn.send(b"*11\r\n")
            assert conn.rest() == b"-ERR Protocol error: unauthenticated multibulk length\r\n"


def test_records_messages_and_scripts_are_hidden(proxied, conn):
    assert ask(conn, "SET a 1; PUBLISH news 1; EVAL 'return 1' 0") == "+OK :0 :1"
    assert ask(conn, "DBSIZE; KEYS *; SCAN 0; RANDOMKEY") == ":1 *1 $1 a *2 $1 0 *1 $1 a $1 a"
    assert (conn("GET", HORIZONS_NAME), conn("SET", HORIZONS_NAME, "own"), conn("DBSIZE")) == (b"$-1", b"+OK", b":2")
    assert conn("DEL", HORIZONS_NAME) == b":1"
    with proxied.cluster.client() as client:
        assert [each.key for each in client.scan()] == ["a"]
        assert client.status()["keys"] == 1
        with pytest.raises(InvalidValue, match="reserved"):
            client.put(HORIZONS_NAME, "forged")


def test_a_pipeline_is_sent_whole_before_its_client_reads(conn):
    value = b"v" * 1000
    conn.send((encoded("INCR", "n") + encoded("ECHO", value) * 200) * 100)
    for number in range(1, 101):
        assert conn.line() == b":%d" % number
        assert {conn.reply() for _ in range(200)} == {b"$1000\r\n%b\r\n" % value}


def test_a_client_that_ends_its_input_gets_all_replies(proxied, conn):
    with closing(Raw(proxied.port)) as other:
        send(other, "INCR n; GET n; XREAD STREAMS log 0; BLPOP jobs 0; INCR n")
        other.socket.shutdown(socket.SHUT_WR)
        assert other.rest() == b":1\r\n$1\r\n1\r\n*-1\r\n*-1\r\n:2\r\n"


def test_a_blocked_client_that_leaves_takes_no_job(proxied, conn):
    with closing(Raw(proxied.port)) as worker:
        send(worker, "BLPOP jobs 0")
        wait_until(lambda: "blocked_clients:1" in ask(conn, "INFO clients"))
    wait_until(lambda: "blocked_clients:0" in ask(conn, "INFO clients"))
    assert ask(conn, "RPUSH jobs 1; LLEN jobs") == ":1 :1"


def test_quit_a_kill_and_a_protocol_error_close_the_client(proxied, conn):
    quitting, killed, malformed = (proxied.connect() for _ in range(3))
    send(quitting, "INCR n; QUIT; INCR n")
    assert quitting.rest() == b":1\r\n+OK\r\n"
    assert conn("CLIENT", "KILL", "ID", killed("CLIENT", "ID")[1:]) == b":1"
    assert killed.rest() == b""
    malformed.send(encoded("INCR", "n") + b"*1\r\nnonsense\r\n")
    assert malformed.rest().startswith(b":2\r\n-ERR Protocol error")


def test_a_killed_client_that_does_not_read_stays_closed(proxied, conn):
    conn("SET", "large", b"v" * (1 << 20))
    stalled = proxied.connect()
    client_id = stalled("CLIENT", "ID")[1:]
    send(stalled, "GET large;" * 100 + "INCR n")
    wait_until(lambda: b"cmd=get" in conn("CLIENT", "LIST", "ID", client_id))
    assert conn("CLIENT", "KILL", "ID", client_id) == b":1"
    assert len(stalled.rest()) < 100 << 20
    assert conn("GET", "n") == b"$-1"


def test_with_a_low_disk_a_client_reads_and_learns_why_it_cannot_write(host, tmp_path):
    settings = Settings(port=free_ports(1)[0], data_dir=tmp_path, write_quorum=0, followers=(), min_free_bytes=1 << 40)
    with ProxyProcess([f"http://127.0.0.1:{settings.port}"]) as proxy:
        proxy.callback(host.stop, served := host.start(settings))
        wait_until(lambda: served.node.cluster.is_disk_low)
        assert ask(proxy.connect(), "GET a; SET a 1").startswith("$-1 -MISCONF")


@pytest.mark.main
def test_circuits_stay_open_while_the_disk_is_low(host):
    async def set_disk_low(is_low):
        served.node.driver.post(DiskLow(is_low))

    settings = Settings(port=free_ports(1)[0], memory=True, write_quorum=0, followers=())
    with ProxyProcess([f"http://127.0.0.1:{settings.port}"]) as proxy:
        proxy.callback(host.stop, served := host.start(settings))
        earlier, subscriber = proxy.connect(), proxy.connect()
        assert (earlier("SET", "a", 1), ask(subscriber, "SUBSCRIBE news")[-2:]) == (b"+OK", ":1")
        host.run(set_disk_low(True))
        wait_until(lambda: served.node.replica.election.doubts_leader)
        for conn in earlier, proxy.connect():
            assert ask(conn, "GET a; SET a 2").startswith("$1 1 -MISCONF")
        assert proxy.connect()("QUIT") == b"+OK"
        host.run(set_disk_low(False))
        wait_until(lambda: earlier("PUBLISH", "news", 1) == b":1")
        assert read(subscriber, 1) == "*3 $7 message $4 news $1 1"
        assert "opens no circuits" not in proxy.log


def test_it_refuses_the_clients_for_which_it_has_no_file_descriptors(start_leader):
    with ProxyProcess([f"http://127.0.0.1:{start_leader().http.port}"], open_files=RESERVED_FILES + 4) as proxy:
        first, second = proxy.connect(), proxy.connect()
        assert (first("SET", "a", 1), second("INCR", "a")) == (b"+OK", b":2")
        assert proxy.connect().rest() == b"-ERR max number of clients reached\r\n"
        assert (first("QUIT"), first.rest()) == (b"+OK", b"")
        wait_until(lambda: proxy.connect()("PING") == b"+PONG")


def test_a_pipeline_is_read_ahead_while_it_waits(proxied, conn):
    with closing(Raw(proxied.port)) as waiting:
        waiting.send(encoded("BLPOP", "jobs", 0) + encoded("SET", "a", b"v" * (1 << 20)) * 30)
        assert conn("RPUSH", "jobs", 1) == b":1"
        assert read(waiting, 31) == "*2 $4 jobs $1 1" + " +OK" * 30


def test_direct_clients_and_those_of_the_proxy_get_each_others_messages(proxied, conn):
    subscribers = proxied.connect(), proxied.direct()
    for subscriber in subscribers:
        ask(subscriber, "SUBSCRIBE news")
    assert [conn("PUBLISH", "news", 1), proxied.direct()("PUBLISH", "news", 2)] == [b":2", b":2"]
    for subscriber in subscribers:
        assert read(subscriber, 2) == "*3 $7 message $4 news $1 1 *3 $7 message $4 news $1 2"


def test_a_client_cannot_become_a_link_or_a_replica(conn):
    assert "cannot follow `retinue proxy`" in ask(conn, "REPLCONF CAPA EOF; SYNC")
    assert ask(conn, "PROXY OPEN 1 cluster 1 short 1 NEW; PING") == "-ERR PROXY is only for `retinue proxy` +PONG"


def test_it_does_not_serve_other_machines_for_nodes_without_tokens(proxied):
    words = "proxy", "--url", ",".join(proxied.cluster.urls), "--port", "0", "--host", "0.0.0.0"
    ended = subprocess.run([*processes.RETINUE, *words], capture_output=True, text=True, timeout=60, check=False)
    assert ended.returncode == 2
    assert "requires no token" in ended.stderr
