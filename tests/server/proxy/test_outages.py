"""How long the proxy lets a client wait for a leader."""

import os
import signal
import socket
import time
from contextlib import ExitStack

import pytest

from retinue import LocalCluster
from retinue.plumbing.ports import free_ports
from retinue.server.proxy.relay import OUTAGE_S
from tests.fast_forward import is_silent
from tests.server.proxy.process import ProxyProcess
from tests.server.proxy.serving import Proxied, ask, read, send
from tests.waiting import wait_until


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_long_outage_closes_only_the_clients_that_wait_for_a_leader():
    """All cases share one wait."""
    with ExitStack() as stack:
        clusters = {"dead": 1, "frozen": 1, "no quorum": 3, "healthy": 3}
        clusters = {name: stack.enter_context(LocalCluster(size)) for name, size in clusters.items()}
        proxies = {name: stack.enter_context(ProxyProcess(cluster.urls)) for name, cluster in clusters.items()}
        worker, producer = (proxies["healthy"].connect() for _ in range(2))
        assert ask(producer, "PING") == "+PONG"
        send(worker, "BLPOP jobs 0")
        wait_until(lambda: "blocked_clients:1" in ask(producer, "INFO clients"))
        clusters.pop("healthy").leader.kill()
        waiting = {(name, kind): proxies[name].connect() for name in clusters for kind in ("writer", "worker")}
        idle = {name: proxies[name].connect() for name in clusters}
        for name, conn in idle.items():
            assert ask(conn, "SELECT 1; INCR n") == "+OK :1"
            assert ask(waiting[name, "writer"], "INCR n") == ":1"
            send(waiting[name, "worker"], "BLPOP jobs 0")
            wait_until(lambda conn=conn: "blocked_clients:1" in ask(conn, "INFO clients"))

        served_worker = waiting.pop(("no quorum", "worker"))
        begun_s = time.monotonic()
        frozen_pid = clusters["frozen"].leader.pid
        os.kill(frozen_pid, signal.SIGSTOP)
        killed = [clusters["dead"].leader, *clusters["no quorum"].followers]
        try:
            for node in killed:
                node.kill()
            proxies["absent"] = stack.enter_context(ProxyProcess([f"http://127.0.0.1:{free_ports(1)[0]}"]))
            waiting |= {(name, "new"): proxies[name].connect() for name in (*clusters, "absent")}
            for (_, kind), conn in waiting.items():
                if kind != "worker":
                    send(conn, "INCR n")
            wait_until(lambda: not all(is_silent(each.socket) for each in waiting.values()), "a close", OUTAGE_S + 30)
            assert time.monotonic() - begun_s > OUTAGE_S - 1
            for (name, kind), conn in waiting.items():
                wait_until(lambda conn=conn: not is_silent(conn.socket), f"{name}: the {kind} is closed", 30)
                assert conn.rest() == b""
        finally:
            os.kill(frozen_pid, signal.SIGCONT)
        closes = {name: proxy.log.count("no leader has served it for 120 s") for name, proxy in proxies.items()}
        assert closes == {"dead": 3, "frozen": 3, "no quorum": 2, "absent": 1, "healthy": 0}

        for node in killed:
            node.start()
        assert [ask(conn, "INCR n") for conn in idle.values()] == [":2"] * 3
        assert ask(idle["no quorum"], "SELECT 0; RPUSH jobs 1") == "+OK :1"
        assert read(served_worker, 1) == "*2 $4 jobs $1 1"
        assert (ask(producer, "RPUSH jobs 1"), read(worker, 1)) == (":1", "*2 $4 jobs $1 1")


def test_without_followers_reads_and_writes_wait():
    with Proxied() as proxied:
        reader, writer, leaving, direct = *(proxied.connect() for _ in range(3)), proxied.direct()
        assert (writer("INCR", "n"), direct("PING")) == (b":1", b"+PONG")
        followers = proxied.cluster.followers
        for node in followers:
            node.kill()
        assert direct.rest() == b"", "the leader knows that it has no quorum"
        for conn in writer, leaving:
            send(conn, "INCR n")
        leaving.socket.shutdown(socket.SHUT_WR)
        assert leaving.rest() == b""
        waiting = proxied.connect()
        send(waiting, "EXISTS n")
        assert ask(reader, "SUBSCRIBE news").endswith(":1")
        followers[0].start()
        assert (read(waiting, 1), read(writer, 1), ask(writer, "GET n")) == (":1", ":2", "$1 2")
        ask(writer, "PUBLISH news back")
        assert read(reader, 1).endswith("back")


@pytest.mark.slow
def test_the_write_of_a_client_that_leaves_before_there_is_a_leader_is_not_sent():
    with LocalCluster(1) as cluster:
        (node,) = cluster.nodes
        node.kill()
        with ProxyProcess(cluster.urls) as proxy:
            send(leaving := proxy.connect(), "INCR n")
            leaving.socket.shutdown(socket.SHUT_WR)
            assert leaving.rest() == b""
            node.start()
            assert ask(proxy.connect(), "INCR n") == ":1"
