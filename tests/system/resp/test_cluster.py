"""The Redis server of a real cluster of processes: followers, quorums, kills."""

import time
from collections.abc import Callable, Iterator
from functools import partial

import pytest

from retinue import LocalCluster, LocalNode
from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import Settings
from tests.server.resp.serving import Raw, encoded
from tests.serving import Host
from tests.waiting import wait_until

Connect = Callable[[LocalNode], Raw]

# No elections, and synced, as WAITAOF and the kills need. The tests share these processes.
pytestmark = pytest.mark.retinue(write_quorum=2, write_timeout_ms=1500, failover_ms=0, synchronous="FULL")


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
def connect() -> Iterator[Connect]:
    opened: list[Raw] = []

    def open_one(node: LocalNode) -> Raw:
        opened.append(Raw(node.redis_address[1]))
        return opened[-1]

    yield open_one
    for raw in opened:
        raw.close()


def has_keys(client: Raw, count: int) -> bool:
    return client("DBSIZE") == b":%d" % count


def test_followers_read_and_refuse_writes(retinue_cluster: LocalCluster, connect: Connect) -> None:
    leader, follower = map(connect, retinue_cluster.nodes[:2])
    leader_port, *ports = (port for _, port in retinue_cluster.sentinels)
    assert leader("SET", "k", "v") == b"+OK"
    wait_until(lambda: follower("GET", "k") == b"$1\r\nv")
    refused = b"-READONLY You can't write against a read only replica. The leader is 127.0.0.1:%d"
    for command in (("SET", "k", "w"), ("INCR", "n"), ("DEL", "k"), ("MSET", "k", "w"), ("EXPIRE", "k", "1")):
        assert follower(*command) == refused % leader_port
    assert follower("WAIT", "1", "1").startswith(b"-ERR WAIT cannot be used with replica instances.")
    assert all(b"%d" % port in leader("ROLE") for port in ports)
    role = follower("ROLE")
    assert role.startswith(b"*5\r\n$5\r\nslave\r\n$9\r\n127.0.0.1\r\n:%d\r\n" % leader_port)
    assert b"role:slave" in follower("INFO", "replication")
    assert leader("ROLE").startswith(b"*3\r\n$6\r\nmaster\r\n")
    assert b"connected_slaves:2" in leader("INFO", "replication")


def test_wait_returns_how_many_followers_have_the_writes(retinue_cluster: LocalCluster, connect: Connect) -> None:
    leader = connect(retinue_cluster.leader)
    assert leader("SET", "k", "v") == b"+OK"
    assert leader("WAIT", "2", "5000") == b":2"
    assert leader("WAITAOF", "1", "2", "5000") == b"*2\r\n:1\r\n:2"
    began = time.monotonic()
    assert leader("WAIT", "3", "200") == b":2"
    assert time.monotonic() - began >= 0.19


def test_writes_without_a_quorum_are_refused_or_unknown(retinue_cluster: LocalCluster, connect: Connect) -> None:
    first, *followers = retinue_cluster.nodes
    leader = connect(first)
    assert leader("SET", "k", "1") == b"+OK"
    for node in followers:
        node.pause()
    # Paused followers still count as reachable, so the write gets a version and its outcome is not known.
    unknown = b"-UNKNOWN The write quorum did not acknowledge in time; the write may still take effect."
    assert leader("SET", "k", "2") == unknown
    assert leader("GET", "k") == b"$1\r\n1"
    assert (
        leader("INCR", "k")
        == b"-BUSY Earlier writes were still pending at the deadline: nothing was written, try again."
    )
    for node in followers:
        node.resume()
    wait_until(lambda: leader("GET", "k") == b"$1\r\n2")
    assert leader("INCR", "k") == b":3"
    followers[0].pause()
    assert leader("SET", "late", "v") == unknown
    followers[0].kill()
    wait_until(lambda: leader("SET", "k", "4").startswith(b"-NOREPLICAS "))
    refused = leader("INCR", "k")
    assert refused.startswith(b"-NOREPLICAS ")
    assert b"follower1" in refused
    assert leader("GET", "k") == b"$1\r\n3"
    # A leader that starts again leads, but cannot bring the last write to the quorum.
    first.kill()
    first.start()
    leader = connect(first)
    wait_until(lambda: b"role:master" in leader("INFO", "replication"))
    assert leader("GET", "k").startswith(b"-LOADING")
    assert b"\r\nloading:1\r\nloading_eta_seconds:0.1\r\n" in leader("INFO")


def test_kills_lose_neither_values_nor_ttls(retinue_cluster: LocalCluster, connect: Connect) -> None:
    retinue_cluster.configure(write_quorum=1)  # With 1 a leader needs another node to lead again.
    first, *followers = retinue_cluster.nodes
    leader = connect(first)
    assert leader("SET", "long", "v", "EX", "1000") == b"+OK"
    assert leader("MSET", "a", "1", "b", "2") == b"+OK"
    assert leader("EXPIRE", "b", "500") == b":1"
    assert leader("SET", "brief", "v", "PX", "3000") == b"+OK"
    end = leader("PEXPIRETIME", "long")
    for node in retinue_cluster.nodes:
        node.kill()
    first.start()
    leader = connect(first)
    # Clients such as ioredis hold writes back while INFO reports loading.
    assert leader("SET", "early", "v").startswith(b"-LOADING")
    assert b"\r\nloading:1\r\n" in leader("INFO")
    for node in followers:
        node.start()
    wait_until(lambda: b"\r\nloading:0\r\n" in leader("INFO", "persistence"))
    assert leader("PEXPIRETIME", "long") == end
    assert leader("GET", "a") == b"$1\r\n1"
    assert 400 < int(leader("TTL", "b")[1:]) <= 500
    wait_until(lambda: leader("DBSIZE") == b":3")
    for node in followers:
        follower = connect(node)
        wait_until(partial(has_keys, follower, 3))
        assert follower("PEXPIRETIME", "long") == end
        assert follower("GET", "brief") == b"$-1"


def test_a_promoted_node_continues_ttl_expiry(retinue_cluster: LocalCluster, connect: Connect) -> None:
    first, successor, _ = retinue_cluster.nodes
    leader, other = connect(first), connect(successor)
    assert leader("SET", "brief", "v", "PX", "2500") == b"+OK"
    assert leader("SET", "k", "1") == b"+OK"
    successor.client().request("POST", "/promote", {}, timeout_s=20)
    assert other("INCR", "k") == b":2"
    assert leader.rest() == b""
    leader = connect(first)
    expected = b"The leader is 127.0.0.1:%d" % successor.redis_address[1]
    wait_until(lambda: leader("SET", "k", "9").endswith(expected))
    wait_until(lambda: other("DBSIZE") == b":1")
    wait_until(lambda: leader("DBSIZE") == b":1")


@pytest.mark.retinue(write_quorum=2, write_timeout_ms=1500, failover_ms=0, batch_limit_bytes=1000)
def test_a_removal_in_several_steps_says_that_some_were_done_and_can_be_sent_again(retinue_cluster, connect) -> None:
    leader, other = connect(retinue_cluster.leader), connect(retinue_cluster.leader)
    for number in range(20):
        assert leader("ZADD", "zset", number, f"{number:0600}") == b":1"
    with retinue_cluster.client() as client:
        client.request("PATCH", "/config", {"min_delay_ms": 500, "max_delay_ms": 500})
        leader.send(encoded("ZREMRANGEBYSCORE", "zset", 0, 17))
        wait_until(lambda: other("ZCARD", "zset") != b":20")
        for node in retinue_cluster.followers:
            node.pause()
        assert leader.line().startswith(b"-UNKNOWN this removal exceeds one entry, and only some of it was done")
        client.request("PATCH", "/config", {"min_delay_ms": 0, "max_delay_ms": 0})
    for node in retinue_cluster.followers:
        node.resume()
    wait_until(lambda: leader("ZREMRANGEBYSCORE", "zset", 0, 17).startswith(b":"))
    assert leader("ZCARD", "zset") == b":2"
