"""Backpressure across connections: the write window, the budget of a loop iteration, and the replies of writes."""

import asyncio
import socket
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from retinue.core.entries import Change, Kind
from retinue.node.limits import MIN_REPLY_BYTES
from retinue.node.work import WINDOW_ITEMS
from retinue.node.writes.commands import Lane
from retinue.server.resp.connections.connection import OUTPUT_LIMIT_BYTES
from retinue.server.resp.connections.fast_path import leading_sets
from retinue.server.resp.connections.reply_budget import BUDGET_BYTES
from retinue.server.resp.protocol.parser import first_chunk
from tests.server.resp.serving import encoded
from tests.serving import Cluster
from tests.waiting import wait_until

LARGE = b"x" * 1_000_000


def clients(served, connect, count):
    """New clients, and the node's ends of their connections."""
    conns = [connect(served) for _ in range(count)]
    assert all(conn("PING") == b"+PONG" for conn in conns)
    return conns, list(served.resp.connections.values())[-count:]


async def samples_while_busy(ends, data, sample):
    """Give `data` to all connections in one loop iteration; return a sample of that one and of each later one."""
    for end in ends:
        end.data_received(data)
    samples = [sample()]
    while any(end.slots or end.requests.backlog or end.requests.unparsed for end in ends):
        await asyncio.sleep(0)
        samples.append(sample())
    return samples


@pytest.mark.parametrize(
    ("request_", "keys", "reply"),
    [
        (("SET", "k", "v"), 1, b"+OK\r\n"),
        (("DEL", "k"), 1, b":0\r\n"),
        (("MSET", *range(20)), 10, b"+OK\r\n"),
    ],
    ids=["SET", "DEL", "MSET"],
)
def test_pipelines_of_many_clients_all_succeed_with_few_writes_in_flight(
    host, start_leader, connect, request_, keys, reply
):
    served, depth = start_leader(), 500 // keys
    conns, ends = clients(served, connect, 30)
    pending = host.run(samples_while_busy(ends, encoded(*request_) * depth, lambda: served.node.executor.queue.pending))
    assert max(pending) * keys <= 2 * WINDOW_ITEMS
    assert all(conn.read(len(reply) * depth) == reply * depth for conn in conns)
    assert served.resp.scheduler.in_flight == 0


def test_a_loop_iteration_serves_only_some_of_many_pipelines_of_reads(host, start_leader, connect):
    served = start_leader()
    conns, ends = clients(served, connect, 40)
    done = host.run(samples_while_busy(ends, encoded("GET", "k") * 1000, lambda: served.resp.calls["get"]))
    assert max(after - before for before, after in zip([0, *done], done, strict=False)) < 20_000
    assert all(conn.read(5000) == b"$-1\r\n" * 1000 for conn in conns)


def test_a_long_pipeline_of_reads_takes_several_loop_iterations(host, start_leader, connect):
    served = start_leader()
    _, ends = clients(served, connect, 1)
    done = host.run(samples_while_busy(ends, encoded("GET", "k") * 40_000, lambda: served.resp.calls["get"]))
    assert done[0] < 20_000


@pytest.mark.parametrize("form", ["INCR n; {}", "MULTI; INCR n; {}; EXEC"])
def test_a_turn_tries_only_a_few_slow_reads_between_writes(host, start_leader, connect, form):
    served = start_leader()
    (conn,), ends = clients(served, connect, 1)
    conn("RPUSH", "list", *range(20_000))
    data = b"".join(encoded(*each.split()) for each in form.format("LPOS list absent").split(";")) * 100
    started = host.run(samples_while_busy(ends, data, lambda: served.resp.calls["lpos"]))
    assert started[-1] == 100
    assert max(after - before for before, after in zip([0, *started], started, strict=False)) < 50


def test_a_pipeline_of_gets_waits_until_its_client_reads(start_leader, connect):
    served = start_leader()
    (conn,), (end,) = clients(served, connect, 1)
    assert conn("SET", "k", bytes(16_000)) == b"+OK"
    conn.send(encoded("GET", "k") * 2000)
    wait_until(lambda: end.write_paused)
    assert connect(served)("PING") == b"+PONG"  # By now, the turn has ended.
    assert end.transport.get_write_buffer_size() < 3 * OUTPUT_LIMIT_BYTES
    assert {conn.reply()[:6] for _ in range(2000)} == {b"$16000"}


def test_no_get_starts_on_a_connection_that_is_ending(host, start_leader, connect):
    (conn,), (end,) = clients(start_leader(), connect, 1)
    conn.send(encoded("BLPOP", "jobs", 0) + encoded("GET", "k"))
    wait_until(lambda: end.blocked)

    async def close():
        end.end()

    host.run(close())
    assert b"$-1" not in conn.rest()


def test_a_waiting_client_is_not_read_from_and_gets_all_replies_after_its_eof(host, start_leader, connect):
    served = start_leader(max_pending_writes=100)
    [conn], [end] = clients(served, connect, 1)

    async def receive():
        end.data_received(encoded("SET", "k", "v") * 3000 + encoded("GET", "k"))
        return end.transport.is_reading(), len(end.requests.backlog)

    assert host.run(receive()) == (False, 0)
    conn.socket.shutdown(socket.SHUT_WR)
    assert conn.rest() == b"+OK\r\n" * 3000 + b"$1\r\nv\r\n"


def test_without_commits_waiting_writes_fail_and_reads_are_served(fast_forward, connect):
    cluster = Cluster(fast_forward, write_timeout_ms=300, max_pending_writes=10)
    try:
        served = cluster.leader
        (*conns, other), ends = clients(served, connect, 6)
        assert served("PATCH", "/config", {"min_delay_ms": 30_000, "max_delay_ms": 30_000}).status == 200
        writes = encoded("SET", "k", "v") * 500 + encoded("MULTI") + encoded("INCR", "n") + encoded("EXEC")

        async def read_while_writes_wait():  # They wait only until the first one times out.
            for end in ends[:-1]:
                end.data_received(writes)
            assert any(end.is_waiting for end in ends)
            ends[-1].data_received(encoded("PING") * 300 + encoded("INFO", "server"))

        fast_forward.run(read_while_writes_wait())
        assert [other.reply()[:1] for _ in range(301)] == [b"+"] * 300 + [b"$"]
        # At ten writes in each timeout, this would take 75 s.
        replies = [[conn.reply().split()[0] for _ in range(503)] for conn in conns]
        assert {reply for each in replies for reply in each[:500] + each[502:]} == {b"-UNKNOWN", b"-BUSY"}
        assert all(conn("EXEC") == b"-ERR EXEC without MULTI" for conn in conns)
    finally:
        cluster.stop()


def test_a_refused_write_before_a_wait_holds_no_part_of_the_window(start_leader, connect):
    served = start_leader()
    waiting, other = connect(served), connect(served)
    waiting.send(encoded("MSET", *range(2 * WINDOW_ITEMS + 1)) + encoded("WAIT", 1, 0))
    wait_until(lambda: any(end.follower_wait for end in served.resp.connections.values()))
    other.send(encoded("SET", "k", "v") * 100)
    assert other.read(500) == b"+OK\r\n" * 100


def test_a_client_that_is_gone_leaves_the_window(host, start_leader, connect):
    served = start_leader(max_pending_writes=10)
    (_, other), (end, _) = clients(served, connect, 2)

    async def write_and_leave():
        end.data_received(encoded("INCR", "n") * 100)
        end.transport.abort()

    host.run(write_and_leave())
    wait_until(lambda: served.resp.scheduler.in_flight == 0 == served.node.executor.queue.pending)
    other.send(encoded("SET", "k", "v") * 100)
    assert other.read(500) == b"+OK\r\n" * 100


def test_a_reset_is_noticed_while_reading_is_paused(start_leader, connect):
    served = start_leader()
    [conn], [end] = clients(served, connect, 1)
    conn.send(encoded("WAIT", "9", "0") + encoded("SET", "k", "v") * 3000)
    wait_until(lambda: end.read_paused_at_s is not None)
    conn.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    conn.close()
    wait_until(lambda: end.closed)
    assert connect(served)("EXISTS", "k") == b":0"


@pytest.mark.parametrize("is_written_before", [True, False])
def test_the_replies_of_pipelined_writes_wait_until_the_client_reads(start_leader, connect, is_written_before):
    served = start_leader()
    [conn], [end] = clients(served, connect, 1)
    reads = encoded("GETEX", "large") * 20 + encoded("SET", "large", "", "NX", "GET") * 20
    conn.send(encoded("SET", "large", LARGE) + (b"" if is_written_before else reads))
    assert conn.reply() == b"+OK\r\n"
    conn.send(reads if is_written_before else b"")
    wait_until(lambda: end.write_paused and not end.slots)
    assert end.buffered_bytes < 5_000_000
    assert all(conn.reply() == b"$1000000\r\n%b\r\n" % LARGE for _ in range(40))


def test_writes_are_refused_if_their_replies_outgrow_the_estimate_by_far(host, start_leader, connect):
    served = start_leader(entry_limit_bytes="8MiB")
    [conn], [reader] = clients(served, connect, 1)

    async def grow_the_value_meanwhile():
        served.node.submit_alone(Lane(), (Change(Kind.PUT, "large", LARGE),), lambda result: None)
        reader.data_received(encoded("GETEX", "large") * 80 + encoded("GETDEL", "large"))

    host.run(grow_the_value_meanwhile())
    replies = [conn.reply()[:5] for _ in range(81)]
    assert replies.count(b"$1000") == (BUDGET_BYTES + MIN_REPLY_BYTES) // len(LARGE) + 1
    assert replies[-1] == b"-BUSY"
    assert conn("STRLEN", "large") == b":1000000"


@given(st.lists(st.sampled_from([b"v", b"*", b"\r\n*", encoded("SET", "a", "b")]), max_size=6), st.data())
def test_leading_sets_are_the_first_requests_wherever_the_input_is_cut(values, data):
    requests = [encoded("SET", "k", value) for value in values]
    cut, limit = data.draw(st.integers(0, len(b"".join(requests)))), data.draw(st.integers(1, 7))
    sets = leading_sets(b"".join(requests)[:cut], limit)
    assert len(sets) <= limit
    assert [encoded("SET", key, value) for key, value, _ in sets] == requests[: len(sets)]
    assert sum(size for _, _, size in sets) == len(b"".join(requests[: len(sets)])) <= cut


def test_a_pipeline_of_sets_takes_the_fast_path_wherever_it_is_cut():
    request = encoded("SET", "k", "v")
    assert {len(leading_sets(request * 3 + request[:cut], 9)) for cut in range(len(request))} <= {2, 3}


def test_a_chunk_ends_between_requests_if_possible():
    request = encoded("GET", "k")
    assert first_chunk(memoryview(request * 9), 2 * len(request) + 5, 0) == request * 2
    assert first_chunk(memoryview(bytes(100)), 10, 50) == bytes(60)
