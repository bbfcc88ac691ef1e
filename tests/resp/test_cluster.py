"""The Redis server of a real cluster of processes: followers, quorums, kills."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from retinue.cluster.local import Cluster
from retinue.cluster.ports import free_ports
from retinue.settings import RESP_PORT_OFFSET, Settings
from tests.resp.serving import Raw
from tests.serving import Host
from tests.waiting import wait_until

Connect = Callable[..., Raw]


@pytest.fixture
def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Three nodes without elections; the write quorum is 2 unless the test sets another."""
    settings = {"write_quorum": getattr(request, "param", "2"), "write_timeout_ms": "1500", "failover_ms": "0"}
    with Cluster(tmp_path, free_ports(3), settings) as running:
        yield running


def resp_port(cluster: Cluster, name: str) -> int:
    return cluster.ports[cluster.names.index(name)] - RESP_PORT_OFFSET


def test_followers_name_the_port_that_the_leader_really_has(host: Host) -> None:
    port = free_ports(1)[0]
    followers = [host.start(Settings(role="follower", port=free_ports(1)[0], memory=True)) for _ in range(2)]
    urls = tuple(follower.http.url for follower in followers)
    leader = host.start(Settings(port=free_ports(1)[0], resp_port=port, followers=urls, memory=True))
    conn = Raw(followers[0].resp.port)
    wait_until(lambda: b"The leader is 127.0.0.1:%d" % port in conn("SET", "k", "v"))
    host.run(leader.resp.stop())
    wait_until(lambda: conn("SET", "k", "v").endswith(b"its HTTP address is " + leader.http.url.encode()))
    conn.close()
    for served in (leader, *followers):
        host.stop(served)


@pytest.fixture
def connect(cluster: Cluster) -> Iterator[Callable[..., Raw]]:
    opened: list[Raw] = []

    def open_one(name: str = "leader") -> Raw:
        opened.append(Raw(resp_port(cluster, name)))
        return opened[-1]

    yield open_one
    for raw in opened:
        raw.close()


def is_open(port: int) -> bool:
    with socket.socket() as tried:
        return tried.connect_ex(("127.0.0.1", port)) == 0


def has_keys(client: Raw, count: int) -> bool:
    return client("DBSIZE") == b":%d" % count


def test_followers_read_and_refuse_writes(cluster: Cluster, connect: Connect) -> None:
    leader, follower = connect(), connect("follower1")
    assert leader("SET", "k", "v") == b"+OK"
    wait_until(lambda: follower("GET", "k") == b"$1\r\nv")
    refused = b"-READONLY You can't write against a read only replica. The leader is 127.0.0.1:%d"
    for command in (("SET", "k", "w"), ("INCR", "n"), ("DEL", "k"), ("MSET", "k", "w"), ("EXPIRE", "k", "1")):
        assert follower(*command) == refused % resp_port(cluster, "leader")
    assert follower("WAIT", "1", "1").startswith(b"-ERR WAIT cannot be used with replica instances.")
    ports = [str(resp_port(cluster, name)).encode() for name in cluster.names[1:]]
    wait_until(lambda: all(port in leader("ROLE") for port in ports), "the leader lists the followers that caught up")
    role = follower("ROLE")
    assert role.startswith(b"*5\r\n$5\r\nslave\r\n$9\r\n127.0.0.1\r\n:%d\r\n" % resp_port(cluster, "leader"))
    assert b"role:slave" in follower("INFO", "replication")
    assert leader("ROLE").startswith(b"*3\r\n$6\r\nmaster\r\n")
    assert b"connected_slaves:2" in leader("INFO", "replication")


def test_wait_returns_how_many_followers_have_the_writes(cluster: Cluster, connect: Connect) -> None:
    leader = connect()
    assert leader("SET", "k", "v") == b"+OK"
    assert leader("WAIT", "2", "5000") == b":2"
    assert leader("WAITAOF", "1", "2", "5000") == b"*2\r\n:1\r\n:2"
    began = time.monotonic()
    assert leader("WAIT", "3", "200") == b":2"
    assert time.monotonic() - began >= 0.19


def test_writes_without_a_quorum_are_refused_or_unknown(cluster: Cluster, connect: Connect) -> None:
    leader = connect()
    assert leader("SET", "k", "1") == b"+OK"
    for name in cluster.names[1:]:
        cluster.pause(name)
    # Paused followers still count as reachable, so the write gets a version and its outcome is not known.
    unknown = b"-UNKNOWN The write quorum did not acknowledge in time; the write may still take effect."
    assert leader("SET", "k", "2") == unknown
    assert leader("GET", "k") == b"$1\r\n1"
    assert (
        leader("INCR", "k")
        == b"-BUSY Earlier writes were still pending at the deadline: nothing was written, try again."
    )
    for name in cluster.names[1:]:
        cluster.resume(name)
    wait_until(lambda: leader("GET", "k") == b"$1\r\n2")
    assert leader("INCR", "k") == b":3"
    cluster.pause("follower1")
    assert leader("SET", "late", "v") == unknown
    cluster.kill("follower1")
    wait_until(lambda: leader("SET", "k", "4").startswith(b"-NOREPLICAS "))
    refused = leader("INCR", "k")
    assert refused.startswith(b"-NOREPLICAS ")
    assert b"follower1" in refused
    assert leader("GET", "k") == b"$1\r\n3"
    # A leader that starts again leads, but cannot bring the last write to the quorum.
    cluster.kill("leader")
    cluster.launch(["leader"])
    wait_until(lambda: is_open(resp_port(cluster, "leader")))
    leader = connect()
    wait_until(lambda: b"role:master" in leader("INFO", "replication"))
    assert leader("GET", "k").startswith(b"-LOADING")
    assert b"\r\nloading:1\r\nloading_eta_seconds:0.1\r\n" in leader("INFO")


# With 1 a leader needs another node to lead again.
@pytest.mark.parametrize("cluster", ["1"], indirect=True)
def test_kills_lose_neither_values_nor_ttls(cluster: Cluster, connect: Connect) -> None:
    leader = connect()
    assert leader("SET", "long", "v", "EX", "1000") == b"+OK"
    assert leader("MSET", "a", "1", "b", "2") == b"+OK"
    assert leader("EXPIRE", "b", "500") == b":1"
    assert leader("SET", "brief", "v", "PX", "3000") == b"+OK"
    end = leader("PEXPIRETIME", "long")
    for name in cluster.names:
        cluster.kill(name)
    cluster.launch(["leader"])
    wait_until(lambda: is_open(resp_port(cluster, "leader")))
    leader = connect()
    # Clients such as ioredis hold writes back while INFO reports loading.
    assert leader("SET", "early", "v").startswith(b"-LOADING")
    assert b"\r\nloading:1\r\n" in leader("INFO")
    cluster.start()
    assert b"\r\nloading:0\r\n" in leader("INFO", "persistence")
    assert leader("PEXPIRETIME", "long") == end
    assert leader("GET", "a") == b"$1\r\n1"
    assert 400 < int(leader("TTL", "b")[1:]) <= 500
    wait_until(lambda: leader("DBSIZE") == b":3")
    for name in cluster.names[1:]:
        follower = connect(name)
        wait_until(partial(has_keys, follower, 3))
        assert follower("PEXPIRETIME", "long") == end
        assert follower("GET", "brief") == b"$-1"


def test_a_promoted_node_continues_ttl_expiry(cluster: Cluster, connect: Connect) -> None:
    leader, other = connect(), connect("follower1")
    assert leader("SET", "brief", "v", "PX", "2500") == b"+OK"
    assert leader("SET", "k", "1") == b"+OK"
    cluster.request("follower1", "POST", "/promote", {}, timeout_s=20).checked()
    assert other("INCR", "k") == b":2"
    assert leader.rest() == b""
    leader = connect()
    expected = b"The leader is 127.0.0.1:%d" % resp_port(cluster, "follower1")
    wait_until(lambda: leader("SET", "k", "9").endswith(expected))
    wait_until(lambda: other("DBSIZE") == b":1")
    wait_until(lambda: leader("DBSIZE") == b":1")
