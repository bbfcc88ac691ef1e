"""SENTINEL on every node: leader and replica discovery, and failover notifications."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

import pytest
import redis

from retinue.core.events import Paced
from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import Settings
from tests.fast_forward import FastForwardHost
from tests.server.resp.serving import Connect, Raw, encoded
from tests.serving import WAIT_S, Cluster, Host, Served
from tests.waiting import wait_until

NAME = "mymaster"


@pytest.fixture
def cluster(fast_forward: FastForwardHost) -> Iterator[Cluster]:
    """Three nodes; each write takes 300 ms to reach a follower."""
    running = Cluster(fast_forward, min_delay_ms=300, max_delay_ms=300)
    nodes = (running.leader, *running.followers)
    wait_until(lambda: all(len(served.node.redis_addresses()) == 3 for served in nodes))
    yield running
    running.stop()


def promote(served: Served) -> None:
    assert served("POST", "/promote", {}).status == 200


def address(served: Served) -> bytes:
    """The reply that names this node as the leader."""
    port = b"%d" % served.resp.port
    return b"*2\r\n$9\r\n127.0.0.1\r\n$%d\r\n%b" % (len(port), port)


@pytest.mark.parametrize("protocol", [2, 3])
def test_every_node_reports_the_leader_the_replicas_and_the_sentinels(cluster: Cluster, protocol: int) -> None:
    nodes = (cluster.leader, *cluster.followers)
    ports = {served.resp.port for served in nodes}
    for served in nodes:
        with redis.Redis(port=served.resp.port, protocol=protocol) as client:
            master = client.sentinel_masters()[NAME]
            assert (master["ip"], master["port"]) == ("127.0.0.1", cluster.leader.resp.port)
            assert master["is_master"]
            assert not master["is_sdown"]
            assert (master["num-slaves"], master["num-other-sentinels"], master["quorum"]) == (2, 2, 2)
            assert client.sentinel_master(NAME, return_responses=True) == master
            replicas = client.sentinel_slaves(NAME)
            assert {each["port"] for each in replicas} == ports - {cluster.leader.resp.port}
            assert all(each["is_slave"] for each in replicas)
            assert {each["port"] for each in client.sentinel_sentinels(NAME)} == ports - {served.resp.port}


def test_other_queries_and_errors(cluster: Cluster, connect: Connect) -> None:
    leader, follower = connect(cluster.leader), connect(cluster.followers[0])
    for conn in (leader, follower):
        assert conn("SENTINEL", "get-master-addr-by-name", NAME) == address(cluster.leader)
        assert conn("SENTINEL", "get-master-addr-by-name", "other") == b"*-1"
        assert conn("SENTINEL", "MASTER", "other") == b"-ERR No such master with that name: here it is mymaster"
        assert conn("SENTINEL", "CKQUORUM", NAME).startswith(b"+OK 3 usable Sentinels.")
        assert conn("SENTINEL", "FAILOVER", NAME).startswith(b"-ERR unknown subcommand")
        assert conn("SENTINEL", "MASTER").startswith(b"-ERR unknown subcommand or wrong number of arguments")
    assert cluster.leader.node.replica.node_id.encode() in leader("SENTINEL", "MYID")
    for served in cluster.followers:
        cluster.host.stop(served)
    lack = b"-NOQUORUM 2 followers must acknowledge"
    wait_until(lambda: connect(cluster.leader)("SENTINEL", "CKQUORUM", NAME).startswith(lack))


def test_a_query_waits_for_a_leader(host: Host, connect: Connect) -> None:
    follower = host.start(Settings(role="follower", port=free_ports(1)[0], memory=True))
    conn = connect(follower)
    began_s = time.monotonic()
    assert conn("SENTINEL", "get-master-addr-by-name", NAME) == b"*-1"
    assert time.monotonic() - began_s > 0.3
    assert b"master,s_down,o_down" in conn("SENTINEL", "MASTER", NAME)
    assert conn("SENTINEL", "CKQUORUM", NAME) == b"-NOQUORUM No leader is known here."
    # While a leader starts, every query gets a reply.
    leader = host.start(Settings(port=free_ports(1)[0], followers=(follower.http.url,), memory=True))
    wait_until(lambda: conn("SENTINEL", "get-master-addr-by-name", NAME) == address(leader))
    host.stop(leader)
    host.stop(follower)


def test_while_the_leader_changes_nodes_name_the_old_or_the_new_one(cluster: Cluster, connect: Connect) -> None:
    observer, transferee = connect(cluster.followers[1]), cluster.followers[0]
    replies = [address(cluster.leader)]
    with ThreadPoolExecutor(1) as pool:
        promoted = pool.submit(promote, transferee)
        while replies[-1] != address(transferee):
            replies.append(observer("SENTINEL", "get-master-addr-by-name", NAME))
        promoted.result()
    assert set(replies) == {address(cluster.leader), address(transferee)}


def test_a_deposed_leader_replies_to_requests_in_flight_and_closes(cluster: Cluster, connect: Connect) -> None:
    idle, writing, reader = connect(cluster.leader), connect(cluster.leader), connect(cluster.followers[1])
    assert idle("PING") == reader("PING") == b"+PONG"

    async def extend_transfer_timeout() -> None:  # It follows the retransmission timeout, which a stall could reach.
        for served in cluster.leader, cluster.followers[0]:
            served.node.driver.post(Paced(WAIT_S * 1000))

    cluster.host.run(extend_transfer_timeout())
    before = cluster.leader.last_version
    writing.send(encoded("SET", "k", "v"))
    wait_until(lambda: cluster.leader.last_version > before)
    promote(cluster.followers[0])
    assert writing.rest() == b"+OK\r\n"
    assert idle.rest() == b""
    assert reader("PING") == b"+PONG"
    assert connect(cluster.leader)("SET", "k", "w").startswith(b"-READONLY")


def test_a_leader_that_is_cut_off_sends_its_clients_to_others(cluster: Cluster, connect: Connect) -> None:
    leader, client = cluster.leader, connect(cluster.leader)
    assert client("PING") == b"+PONG"
    assert leader("PATCH", "/config", {"cut": ["follower1", "follower2"]}).status == 200
    cluster.host.speed_up(5)
    assert client.rest() == b""
    assert leader.node.role == "leader", "it does not know of another one"
    assert leader("GET", "/leader").status == 503
    assert connect(leader)("SENTINEL", "get-master-addr-by-name", NAME) == b"*-1"
    assert leader("PATCH", "/config", {"cut": []}).status == 200
    wait_until(lambda: connect(leader)("SENTINEL", "get-master-addr-by-name", NAME) != b"*-1")


@pytest.mark.parametrize(("protocol", "kind"), [(2, b"*"), (3, b">")])
def test_subscribers_are_notified_of_each_new_leader(
    cluster: Cluster, connect: Connect, protocol: int, kind: bytes
) -> None:
    nodes = (cluster.leader, *cluster.followers)

    def subscriber(served: Served, word: str, *names: str) -> Raw:
        conn = connect(served)
        conn("HELLO", protocol)
        conn.send(encoded(word, *names))
        for count, name in enumerate(names, 1):
            assert next_message(conn) == [kind + b"3", word.lower().encode(), name.encode(), b":%d" % count]
        return conn

    by_channel = [subscriber(served, "SUBSCRIBE", "+switch-master", "+other") for served in nodes]
    by_pattern = subscriber(nodes[1], "PSUBSCRIBE", "+switch*", "-*")
    for old, new in pairwise((*nodes, nodes[0])):
        promote(new)
        message = f"{NAME} 127.0.0.1 {old.resp.port} 127.0.0.1 {new.resp.port}".encode()
        assert [next_message(conn) for conn in by_channel] == [
            [kind + b"3", b"message", b"+switch-master", message]
        ] * 3
        assert next_message(by_pattern) == [kind + b"4", b"pmessage", b"+switch*", b"+switch-master", message]


def next_message(conn: Raw) -> list[bytes]:
    """The lines of the next reply, without the lengths of its strings."""
    return [line for line in conn.reply().split(b"\r\n") if line[:1] not in (b"$", b"")]


def test_subscriptions_end(conn: Raw) -> None:
    assert conn("SUBSCRIBE", "a") == b"*3\r\n$9\r\nsubscribe\r\n$1\r\na\r\n:1"
    assert conn("PSUBSCRIBE", "a") == b"*3\r\n$10\r\npsubscribe\r\n$1\r\na\r\n:2"
    assert conn("UNSUBSCRIBE") == b"*3\r\n$11\r\nunsubscribe\r\n$1\r\na\r\n:1"
    assert conn("UNSUBSCRIBE") == b"*3\r\n$11\r\nunsubscribe\r\n$-1\r\n:1"
    assert conn("PUNSUBSCRIBE", "a") == b"*3\r\n$12\r\npunsubscribe\r\n$1\r\na\r\n:0"
