"""A client gets all its replies, even if it goes on sending after a node or a proxy has ended its connection."""

import asyncio
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
import redis

from retinue import LocalCluster
from retinue.server.resp.connections import lingering
from tests.server.proxy.process import ProxyProcess
from tests.server.resp.serving import Raw, encoded
from tests.waiting import wait_until

VALUE = bytes(200_000)
"""Too much for the receive buffer of the client, but not for the send buffer of the server."""
REPLY = b"$%d\r\n%b\r\n" % (len(VALUE), VALUE)

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="sockets linger only on Linux")


@pytest.fixture
def served(start_leader):
    served = start_leader()
    with closing(Raw(served.resp.port)) as conn:
        assert conn("SET", "large", VALUE) == b"+OK"
    return served


@pytest.fixture(params=["node", "proxy"])
def server(request, host, served):
    """A port, and a function that stops its server."""
    if request.param == "node":
        yield served.resp.port, lambda: host.run(served.resp.stop())
        return
    with ProxyProcess([f"http://127.0.0.1:{served.http.port}"]) as proxy:
        yield proxy.port, proxy.process.terminate
        proxy.process.terminate()
        proxy.process.wait()
        assert "Traceback" not in proxy.log


def request_without_reading(conn, last=b""):
    conn.send(encoded("GET", "large") + last)
    assert conn.socket.recv(1, socket.MSG_PEEK) == b"$"


def wait_for_close(served):
    wait_until(lambda: all(each.subscriptions for each in list(served.resp.connections.values())))


@pytest.mark.parametrize(
    ("last", "expected"),
    [(encoded("QUIT"), b"+OK\r\n"), (b"GET 'a\r\n", b"-ERR Protocol error: unbalanced quotes in request\r\n")],
    ids=["quit", "malformed"],
)
def test_input_after_the_last_request_drops_no_reply(served, server, last, expected):
    port, _ = server
    with closing(Raw(port)) as conn:
        request_without_reading(conn, last)
        wait_for_close(served)
        conn.send(encoded("SET", "late", VALUE) * 50)
        assert conn.rest()[len(REPLY) :] == expected
    assert "late" not in served.node.replica.log.rows


def test_input_after_quit_drops_no_reply_with_tls_and_a_token():
    with LocalCluster(1, tls=True, require_token=True) as cluster:
        for url in cluster.redis_url, cluster.proxy_url:
            with redis.from_url(url) as client:
                conn = client.connection_pool.get_connection()
                conn.send_packed_command([encoded("ECHO", VALUE) + encoded("QUIT")])
                conn.send_packed_command([encoded("SET", "late", VALUE)] * 50)
                assert (len(conn.read_response()), conn.read_response()) == (len(VALUE), b"OK")
                assert not client.exists("late")


def test_input_during_a_stop_drops_no_reply(served, server):
    port, stop = server
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        conns = [stack.enter_context(closing(Raw(port))) for _ in range(50)]
        for conn in conns:
            request_without_reading(conn)
        stopped = pool.submit(stop)
        wait_for_close(served)
        for conn in conns:
            conn.send(encoded("PING"))
        assert [len(conn.rest()) for conn in conns] == [len(REPLY)] * len(conns)
        stopped.result()


def test_a_stop_waits_for_a_client_that_keeps_sending(host, served):
    async def send_during_drain(conn):
        draining = asyncio.create_task(served.resp.lingering.drain())
        for _ in range(30):
            conn.send(encoded("PING"))
            await asyncio.sleep(lingering.QUIET_S / 20)
        return draining

    with closing(Raw(served.resp.port)) as conn:
        request_without_reading(conn, encoded("QUIT"))
        wait_for_close(served)
        draining = host.run(send_during_drain(conn))
        assert conn.rest()[len(REPLY) :] == b"+OK\r\n"
        wait_until(draining.done)


def test_a_stop_does_not_wait_for_a_quiet_client_which_still_gets_its_replies(host, served, monkeypatch):
    monkeypatch.setattr(lingering, "LINGER_S", 3600)
    with closing(Raw(served.resp.port)) as conn:
        request_without_reading(conn, encoded("QUIT"))
        wait_for_close(served)
        host.run(served.resp.lingering.drain())
        assert len(conn.rest()) == len(REPLY + b"+OK\r\n")


def test_a_client_that_only_sends_does_not_keep_its_socket(served, monkeypatch):
    monkeypatch.setattr(lingering, "LINGER_S", 0.1)
    with closing(Raw(served.resp.port)) as conn:
        request_without_reading(conn, encoded("QUIT"))
        wait_for_close(served)
        with pytest.raises(ConnectionError):
            conn.send(VALUE * 200)


def test_a_lingering_socket_makes_room_for_a_new_client(start_leader):
    served = start_leader(max_connections=1)
    with closing(Raw(served.resp.port)) as conn:
        assert conn("SET", "large", VALUE) == b"+OK"
        request_without_reading(conn, encoded("QUIT"))
        wait_for_close(served)
        with closing(Raw(served.resp.port)) as new:
            assert new("PING") == b"+PONG"
            with pytest.raises(ConnectionError):
                conn.send(VALUE * 200)
