"""No ending drops the requests that the proxy has accepted: neither that of a client, nor that of the proxy."""

import socket
import struct
from contextlib import closing

import pytest

from retinue.core.keyspace.names import POP_RECEIPTS_NAME
from tests.server.proxy.process import ProxyProcess
from tests.server.proxy.serving import Proxied, ask, read, send
from tests.server.resp.serving import Raw
from tests.waiting import wait_until


def reset(conn):
    conn.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    conn.close()


@pytest.fixture
def served(start_leader):
    return start_leader(pop_receipt_ms=600_000)


@pytest.fixture
def proxy(served):
    with ProxyProcess([f"http://127.0.0.1:{served.http.port}"]) as running:
        yield running
        assert "Traceback" not in running.log


def test_all_commands_of_a_client_that_leaves_without_reading_run(proxy):
    pipeline, watcher = ";".join(["HELLO 2; MULTI; RPUSH jobs x; EXEC; BLPOP empty 0"] * 20), proxy.connect()
    send(closed := proxy.connect(), pipeline)
    closed.close()
    send(broken := proxy.connect(), f"PING; {pipeline}")
    assert broken.line() == b"+PONG"
    reset(broken)
    wait_until(lambda: watcher("LLEN", "jobs") == b":40")
    wait_until(lambda: "connected_clients:1 " in ask(watcher, "INFO clients"))


def test_a_client_that_leaves_with_a_job_leaves_no_pop_receipt_to_the_next_leader(served, proxy):
    watcher = proxy.connect()
    endings = (
        Raw.close,
        reset,
        lambda conn: conn("QUIT"),
        lambda conn: conn.send(b"*1\r\nnonsense\r\n"),
        lambda conn: watcher("CLIENT", "KILL", "ID", conn("CLIENT", "ID")[1:]),
    )
    for end in endings:
        worker = proxy.connect()
        assert ask(worker, "RPUSH jobs 1; BLPOP jobs 0") == ":1 *2 $4 jobs $1 1"
        end(worker)
        wait_until(lambda: POP_RECEIPTS_NAME not in served.node.replica.log.rows)
        assert watcher("LLEN", "jobs") == b":0"
    wait_until(lambda: "connected_clients:1 " in ask(watcher, "INFO clients"))


def test_a_proxy_that_stops_answers_what_has_arrived():
    with Proxied(min_delay_ms=300, max_delay_ms=300) as proxied, ProxyProcess(proxied.cluster.urls) as proxy:
        popping, blocked, recording, idle = (proxy.connect() for _ in range(4))
        assert ask(popping, "RPUSH jobs 1 2 3") == ":3"
        send(blocked, "BLPOP empty 0")
        wait_until(lambda: "blocked_clients:1" in ask(idle, "INFO clients"))
        send(popping, "PING; LPOP jobs; SELECT 0; LPOP jobs; SELECT 0; LPOP jobs")
        assert popping.line() == b"+PONG"
        proxy.process.terminate()
        assert blocked.rest() == b"", "it has not timed out"
        assert ask(recording, "PING") == "+PONG", "a worker has a moment to record its last job"
        assert (read(popping, 5), popping.rest(), idle.rest()) == ("$1 1 +OK $1 2 +OK $1 3", b"", b"")
        assert (proxy.process.wait(), "closed the client" in proxy.log) == (0, False)


def test_a_proxy_that_stops_in_an_outage_gives_up_on_a_pop_while_its_job_could_still_be_recorded(host, served, proxy):
    worker, recording = proxy.connect(), proxy.connect()
    send(worker, "BLPOP jobs 0")
    wait_until(lambda: "blocked_clients:1" in ask(recording, "INFO clients"))
    host.run(served.resp.stop())
    proxy.process.terminate()
    assert recording.rest() == b""
    assert "cannot wait for its replies" in proxy.log
    assert (worker.rest(), proxy.process.wait()) == (b"", 0)


@pytest.mark.slow
def test_a_proxy_that_stops_does_not_wait_for_ever():
    with Proxied() as proxied, ProxyProcess(proxied.cluster.urls) as proxy, closing(proxy.connect()) as conn:
        assert conn("INCR", "n") == b":1"
        for node in proxied.cluster.followers:
            node.kill()
        send(conn, "PING; INCR n")
        assert conn.line() == b"+PONG"
        proxy.process.terminate()
        assert (conn.rest(), proxy.process.wait()) == (b"", 0)
        assert "the proxy stops, and cannot wait" in proxy.log
