"""`XREAD BLOCK` on a node that cannot run writes."""

import socket
import struct

import pytest

from retinue.core.standing import ExclusionReason
from tests.server.resp.serving import encoded
from tests.serving import Cluster
from tests.waiting import wait_until


@pytest.fixture
def three(host, connect):
    cluster = Cluster(host, write_quorum=1, failover_ms=0, log_retention=1)
    assert connect(cluster.leader)("XADD", "s", "1-1", "old", "x") == b"$3\r\n1-1"
    wait_until(lambda: all(each.node.cluster.trusted == cluster.leader.last_version for each in cluster.followers))
    yield cluster
    cluster.stop()


@pytest.fixture
def block(connect):
    """Opens a connection that waits for new entries of the streams `other` and `s`."""

    def open_one(served):
        conn = connect(served)
        client = served.resp.connections[int(conn("CLIENT", "ID")[1:])]
        conn.send(encoded("XREAD", "BLOCK", 0, "STREAMS", "other", "s", "$", "$"))
        wait_until(lambda: client.blocked)
        return conn

    return open_one


def add_entry(conn):
    """Add an entry, and return the reply that a waiting reader must get."""
    assert conn("XADD", "s", "2-1", "new", "y") == b"$3\r\n2-1"
    return conn("XREAD", "STREAMS", "s", "1-1") + b"\r\n"


def has_readers(served):
    return served.node.replica.log.on_trusted is not None


@pytest.mark.parametrize("writes", [[], ["EXPIRE s 1000"], ["SET s text", "DEL s"], ["FLUSHALL"]], ids=str)
def test_all_readers_get_the_next_entry_whatever_comes_before_it(three, connect, block, writes):
    follower, conn = three.followers[0], connect(three.leader)
    readers = [block(follower) for _ in range(3)]
    readers[0].send(encoded("PING"))
    for write in writes:
        conn(*write.split())
        wait_until(lambda: follower.node.cluster.trusted == three.leader.last_version)
    assert b"blocked_clients:3" in connect(follower)("INFO", "clients")
    assert [add_entry(conn)] * 3 == [reader.reply() for reader in readers]
    assert readers[0].line() == b"+PONG"
    assert not has_readers(follower)


def test_a_reader_times_out(three, connect):
    conn = connect(three.followers[0])
    assert conn("XREAD", "BLOCK", 10, "STREAMS", "s", "$") == b"*-1"
    assert not has_readers(three.followers[0])


@pytest.mark.parametrize("how", ["closes", "resets", "is killed", "node stops"])
def test_a_reader_that_is_gone_leaves_nothing(host, three, connect, block, how):
    reader = block(follower := three.followers[0])
    if how == "resets":
        reader.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    if how in ("closes", "resets"):
        reader.close()
    else:
        host.stop(follower) if how == "node stops" else connect(follower)("CLIENT", "KILL", "TYPE", "normal")
        assert reader.rest() == b""
    wait_until(lambda: not has_readers(follower))


def test_an_entry_that_is_committed_when_it_arrives_wakes_a_reader(three, connect, block):
    reader, conn = block(three.followers[0]), connect(three.leader)
    with three.holding_back(three.followers[0]):
        expected = add_entry(conn)
        conn("SET", "later", "entry")
    assert reader.reply() == expected


def test_readers_get_the_entries_of_a_snapshot(three, connect, block):
    leader, follower, conn = three.leader, three.followers[0], connect(three.leader)
    readers, table = [block(follower) for _ in range(2)], follower.node.replica.log.rows
    leader("PATCH", "/config", {"cut": ["follower1"]}).checked()
    conn.send(encoded("XADD", "s", "*", "field", "x" * 100) * 3000)
    assert all(conn.reply().startswith(b"$") for _ in range(3000))
    wait_until(lambda: conn("SET", "filler", bytes(500_000)) and leader.node.replica.log.floor > follower.last_version)
    leader("PATCH", "/config", {"cut": []}).checked()
    assert [reader.reply() for reader in readers] == [conn("XREAD", "STREAMS", "s", "1-1") + b"\r\n"] * 2
    assert follower.node.replica.log.rows is not table


def test_readers_keep_waiting_when_their_node_or_another_is_promoted(three, connect, block):
    readers = list(map(block, three.followers))
    three.followers[0]("POST", "/promote", {}).checked()
    assert [add_entry(connect(three.followers[0]))] * 2 == [reader.reply() for reader in readers]


def test_a_leader_without_its_quorum_lets_a_reader_wait(three, connect, block):
    leader = three.leader
    reader = block(leader)
    leader("PATCH", "/config", {"cut": ["follower1", "follower2"]}).checked()
    wait_until(lambda: not leader.node.replica.leadership.able)
    leader("PATCH", "/config", {"cut": []}).checked()
    wait_until(lambda: leader.node.replica.leadership.able)
    assert add_entry(connect(leader)) == reader.reply()


def test_a_node_that_is_shut_out_ends_the_wait_with_an_error(host, three, block):
    reader, node = block(three.followers[0]), three.followers[0].node

    async def shut_out():
        node.exclusion._shut_out(ExclusionReason.REMOVED, node.cluster.cluster_id)

    host.run(shut_out())
    assert reader.line().startswith(b"-MASTERDOWN")
