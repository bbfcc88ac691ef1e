"""A pipeline whose reads or transactions have larger replies than estimated waits for its client, and loses nothing."""

import time

import pytest

from retinue.core.entries import Change, Kind
from retinue.node.writes.commands import Lane, SoloWrite
from tests.resp.serving import encoded
from tests.resp.test_backpressure import LARGE, clients
from tests.serving import Cluster
from tests.waiting import wait_until

ROUNDS = 30
READ, TRANSACTION = ["INCR n", "GET large"], ["MULTI", "INCR n", "GET large", "EXEC"]
LARGE_REPLY = b"$1000000\r\n%b\r\n" % LARGE


def pipeline(commands):
    return b"".join(encoded(*command.split()) for command in commands)


def outgrow_the_estimate(host, served, end, commands):
    """Submit commands while `large` is absent, and let them find a value. The client does not read."""

    async def grow_the_value_meanwhile():
        served.node.submit_alone(Lane(), (Change(Kind.PUT, "large", LARGE),), lambda result: None)
        end.data_received(pipeline(commands))

    host.run(grow_the_value_meanwhile())
    wait_until(lambda: end.write_paused and not end.lane.commands and served.resp.scheduler.in_flight == 0)
    assert end.buffered_bytes < 6_000_000


@pytest.mark.parametrize("commands", [READ, TRANSACTION], ids=["read", "transaction"])
@pytest.mark.parametrize(
    ("tail", "replies"),
    [
        (["MULTI", "DEL n"], b"+OK +QUEUED"),
        (["RPUSH l a b", "BLPOP l 1", "LLEN l"], b":2 *2 $1 l $1 a :1"),
        (["FLUSHALL", "INCR n"], b"+OK :1"),
        (["INCRBY n x", "DEL n"], b"-ERR value is not an integer or out of range :1"),
    ],
    ids=["open transaction", "blocking pop", "flush", "error"],
)
def test_each_command_runs_once_and_in_order(host, start_leader, connect, commands, tail, replies):
    served = start_leader()
    [conn], [end] = clients(served, connect, 1)
    outgrow_the_estimate(host, served, end, commands * ROUNDS + tail)
    wait_until(lambda: served.node.executor.queue.pending == 0)
    for count in range(1, ROUNDS + 1):
        assert b"".join(conn.reply() for _ in commands).endswith(b":%d\r\n" % count + LARGE_REPLY)
    assert b"".join(conn.reply() for _ in tail).split() == replies.split()


def test_a_ttl_begins_when_its_command_starts_again(host, start_leader, connect):
    served = start_leader()
    [conn], [end] = clients(served, connect, 1)
    commands = [*READ * ROUNDS, "SET k v EX 100", "PEXPIRETIME k"]
    outgrow_the_estimate(host, served, end, commands)
    earliest_ms = int(time.time() * 1000) + 100_000
    *_, expires = [conn.reply() for _ in commands]
    assert int(expires[1:]) >= earliest_ms


def test_a_watch_outlasts_the_wait(host, start_leader, connect):
    served = start_leader()
    [conn], [end] = clients(served, connect, 1)
    assert conn("WATCH", "n") == b"+OK"
    commands = READ * ROUNDS + TRANSACTION
    outgrow_the_estimate(host, served, end, commands)
    assert [conn.reply() for _ in commands][-1] == b"*-1\r\n"


def test_the_reads_of_a_refused_lane_wait_for_the_client(host, connect):
    cluster = Cluster(host, {"write_quorum": 1}, failover_ms=0, peer_timeout_ms=60_000, write_timeout_ms=2000)
    try:
        served = cluster.leader
        [conn], [end] = clients(served, connect, 1)

        async def write_a_key_that_stays_undecided():
            now_ms, changes = served.node.driver.now_ms, [Change(Kind.PUT, "undecided", b"1")]
            served.node.submit(Lane(), SoloWrite(changes, lambda result: None, now_ms, now_ms + 60_000, acks=2))

        with cluster.holding_back(cluster.followers[0]):
            host.run(write_a_key_that_stays_undecided())
            outgrow_the_estimate(host, served, end, ["INCR undecided", *READ * ROUNDS])
        assert conn.reply().startswith(b"-BUSY")
        found = [conn.reply() for _ in READ * ROUNDS]
        assert found[1::2] == [LARGE_REPLY] * ROUNDS
        assert conn("INCRBY", "n", 0) == b":%d" % sum(reply.startswith(b":") for reply in found)
    finally:
        cluster.stop()
