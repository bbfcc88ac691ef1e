"""A pipeline whose replies are larger than estimated waits for its client, and loses nothing."""

import math
import time
from contextlib import suppress

import pytest
import redis

from retinue.core.entries import Change, Kind
from retinue.core.events import Reason
from retinue.node.writes.commands import Lane
from tests.server.resp.connections.test_backpressure import LARGE, clients
from tests.server.resp.serving import encoded
from tests.waiting import wait_until

ROUNDS, MANY_ROUNDS = 30, 300
READ, TRANSACTION = ["INCR n", "GET large"], ["MULTI", "INCR n", "GET large", "EXEC"]
LARGE_REPLY = b"$1000000\r\n%b\r\n" % LARGE


def pipeline(commands):
    return b"".join(encoded(*command.split()) for command in commands)


def outgrow_the_estimate(host, served, end, commands, on_commit=lambda result: None):
    """Submit commands while `large` is absent, and let them find a value. The client does not read."""

    async def grow_the_value_meanwhile():
        served.node.submit_alone(Lane(), (Change(Kind.PUT, "large", LARGE),), on_commit)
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


def test_the_reads_of_a_refused_lane_wait_for_the_client(host, start_leader, connect):
    served = start_leader()
    [conn], [end] = clients(served, connect, 1)

    def let_the_deadlines_pass(result):
        served.node.executor.refuse(Reason.EXPIRED, math.inf)

    outgrow_the_estimate(host, served, end, ["PERSIST large", *READ * ROUNDS], let_the_deadlines_pass)
    assert conn.reply().startswith(b"-BUSY")
    found = [conn.reply() for _ in READ * ROUNDS]
    assert found[1::2] == [LARGE_REPLY] * ROUNDS
    assert conn("INCRBY", "n", 0) == b":%d" % sum(reply.startswith(b":") for reply in found)


def test_plain_writes_behind_a_large_reply_run_though_the_client_does_not_read(start_leader, connect):
    served = start_leader()
    conn, other = connect(served), connect(served)
    assert other("SET", "large", LARGE) == b"+OK"
    conn.send(pipeline(["MULTI", "INCR n", "MGET" + " large" * 12, "EXEC", "SET done 1", *TRANSACTION]))
    wait_until(lambda: other("EXISTS", "done") == b":1")


ELEMENT = bytes(5000)
POP, POPPED = "LPOP jobs 100", b"*100\r\n" + b"$5000\r\n%b\r\n" % ELEMENT * 100


def with_jobs(served, connect, pops):
    [conn], [end] = clients(served, connect, 1)
    for _ in range(pops):
        conn("RPUSH", "jobs", *[ELEMENT] * 100)
    return conn, end


@pytest.mark.slow(unless=["after no error-read", "after a refusal-transaction"])
@pytest.mark.parametrize("between", [["LLEN jobs"], ["MULTI", "INCR n", "EXEC"]], ids=["read", "transaction"])
@pytest.mark.parametrize("first", ["PING", "SETRANGE full 5000000 x"], ids=["after no error", "after a refusal"])
def test_large_pops_between_short_replies_wait_for_the_client(start_leader, connect, first, between):
    conn, end = with_jobs(start_leader(max_data_bytes="32MiB"), connect, 60)
    conn.send(pipeline([first, "PING", *[POP, *between] * 60]))
    wait_until(lambda: end.write_paused and not end.lane.commands)
    assert end.buffered_bytes < 6_000_000
    assert [conn.line()[:4] for _ in range(2)] == [b"+PON" if first == "PING" else b"-OOM", b"+PON"]
    for _ in range(60):
        popped, *others = [conn.reply() for _ in (POP, *between)]
        assert popped == POPPED
        assert not others[-1].startswith(b"-")


def test_the_pops_before_and_behind_a_read_do_not_share_the_limit_on_replies(start_leader, connect):
    served = start_leader(entry_limit_bytes="8MiB")
    pops = served.node.limits.reply_bytes * 2 // 3 // len(POPPED)
    conn, _ = with_jobs(served, connect, 2 * pops)
    commands = [*[POP] * pops, "LLEN jobs", *[POP] * pops]
    conn.send(pipeline(commands))
    assert sum(conn.reply() == POPPED for _ in commands) == 2 * pops


def test_a_reply_within_the_budget_takes_nothing_from_the_limit_of_the_pops_behind_a_read(start_leader, connect):
    served = start_leader(entry_limit_bytes="8MiB")
    pops = served.node.limits.reply_bytes // len(POPPED) + 1
    conn, _ = with_jobs(served, connect, 2 + pops)
    commands = [POP, POP, "LLEN jobs", *[POP] * pops]
    conn.send(pipeline(commands))
    assert sum(conn.reply() == POPPED for _ in commands) == 2 + pops


def test_a_pipeline_is_rewound_only_once_and_the_next_one_shares_entries_again(start_leader, connect):
    served = start_leader()
    conn, _ = with_jobs(served, connect, 60)
    conn.send(pipeline([POP, "LLEN jobs"] * 60))
    assert [conn.reply() for _ in range(120)][-1] == b":0\r\n"
    assert served.resp.calls["lpop"] < 2 * 60
    since = served.last_version
    conn.send(pipeline(["INCR n", "GET n"] * 50))
    assert [conn.reply() for _ in range(100)][-1] == b"$2\r\n50\r\n"
    assert served.last_version - since <= 2


def test_a_transaction_behind_pending_writes_waits_for_them_on_a_stalled_node(host, start_leader, connect):
    served = start_leader(max_pending_writes=1)
    [conn], [end] = clients(served, connect, 1)

    async def stall_and_send():
        served.resp.scheduler.note_timeout()
        end.data_received(pipeline(["INCR n", "MULTI", "INCR n", "EXEC"]))

    host.run(stall_and_send())
    assert [conn.reply() for _ in range(4)][-1] == b"*1\r\n:2\r\n"


def test_a_large_pop_keeps_the_watch_of_a_transaction_behind_it(start_leader, connect):
    conn, _ = with_jobs(start_leader(), connect, 3)
    assert conn("WATCH", "jobs") == b"+OK"
    commands = ["LPOP jobs 300", "MULTI", "INCR n", "EXEC"]
    conn.send(pipeline(commands))
    assert [conn.reply() for _ in commands][-1] == b"*-1\r\n"


def test_a_write_that_is_rewound_from_a_refused_lane_has_not_failed(host, start_leader, connect):
    served = start_leader()
    [conn], [end] = clients(served, connect, 1)
    commands = ["INCR n", "GET large", "GET large", "GET large", "INCR n", "PUBLISH channel message"]
    refused = []

    def let_the_deadlines_pass(result):
        refused.extend(end.lane.commands)
        served.node.executor.refuse(Reason.EXPIRED, math.inf)

    async def refuse_the_lane_at_its_first_read():
        served.node.submit_alone(Lane(), (Change(Kind.PUT, "large", LARGE),), lambda result: None)
        end.data_received(pipeline(commands))
        served.node.submit_alone(Lane(), (Change(Kind.PUT, "other", LARGE),), let_the_deadlines_pass)

    host.run(refuse_the_lane_at_its_first_read())
    assert [conn.reply() for _ in commands] == [b":1\r\n", *[LARGE_REPLY] * 3, b":2\r\n", b":0\r\n"]
    assert len(refused) == len(commands) - 1


def test_a_write_behind_a_read_is_not_refused_for_overload(host, start_leader, connect):
    served = start_leader(max_pending_writes=10)
    [conn], [end] = clients(served, connect, 1)

    async def fill_the_queue_meanwhile():
        for number in range(9):
            served.node.submit_alone(Lane(), (Change(Kind.PUT, f"k{number}", b"v"),), lambda result: None)
        end.data_received(pipeline(["INCR n", "GET n", "INCR n"]))

    host.run(fill_the_queue_meanwhile())
    assert [conn.reply() for _ in range(3)] == [b":1\r\n", b"$1\r\n1\r\n", b":2\r\n"]


def outgrow_on_real_nodes(cluster, conn):
    """Queue transactions behind the uncommitted write of their value, and let them find it. `conn` does not read."""
    url = cluster.redis_url
    with redis.from_url(url) as other, redis.from_url(url, single_connection_client=True) as writer:
        for follower in cluster.followers:
            follower.hold_back()
        writer.connection.send_command("SET", "large", LARGE)
        wait_until(lambda: any(client["cmd"] == "set" for client in other.client_list()))
        conn.send_packed_command([pipeline(TRANSACTION * MANY_ROUNDS)])
        wait_until(lambda: any(client["cmd"] in ("multi", "exec") for client in other.client_list()))
        for follower in cluster.followers:
            follower.release()
        wait_until(lambda: other.exists("n"))


def read_transaction(conn):
    *_, (count, value) = [conn.read_response() for _ in TRANSACTION]
    assert value == LARGE
    return count


@pytest.mark.retinue(tls=True, require_token=True, write_timeout_ms=60_000, entry_limit_bytes="8MiB")
def test_real_nodes_reply_to_the_whole_pipeline(retinue_cluster):
    with redis.from_url(retinue_cluster.redis_url, single_connection_client=True) as client:
        outgrow_on_real_nodes(retinue_cluster, client.connection)
        assert [read_transaction(client.connection) for _ in range(MANY_ROUNDS)] == [*range(1, MANY_ROUNDS + 1)]
        assert client.incrby("n", 0) == MANY_ROUNDS


@pytest.mark.retinue(tls=True, require_token=True, write_timeout_ms=60_000)
def test_a_killed_leader_loses_no_acknowledged_transaction_and_leaves_the_rewound_ones_undone(retinue_cluster):
    with redis.from_url(retinue_cluster.redis_url, single_connection_client=True) as client:
        outgrow_on_real_nodes(retinue_cluster, client.connection)
        counts = [read_transaction(client.connection) for _ in range(10)]
        retinue_cluster.leader.kill()
        with suppress(redis.ConnectionError):
            while True:
                counts.append(read_transaction(client.connection))
    assert counts == [*range(1, len(counts) + 1)]
    retinue_cluster.wait_for_leader()
    with redis.from_url(retinue_cluster.redis_url) as client:
        assert len(counts) <= client.incrby("n", 0) < len(counts) + 30  # The sockets may have held some replies.
