"""Blocking commands: who gets an element, and what becomes of it when the client or the leader goes."""

import gc
import socket
import struct
from functools import partial

import pytest
import redis

from retinue.core.keyspace.names import POP_RECEIPTS_NAME
from retinue.node.resignation import resign
from retinue.node.writes.batch import PIPELINE_BYTES, Batch, State
from retinue.server.resp.execution.blocking import BlockedCommand
from retinue.server.resp.lua.collector import gc_paused
from tests.server.resp.serving import encoded
from tests.serving import Cluster
from tests.waiting import wait_until

LONG_MS = 600_000


def block(conn, served, *words):
    """Send a command, and return when it waits."""

    def waiters():
        return {waiter for each in list(served.node.executor.waiters.values()) for waiter in list(each)}

    before = waiters()
    conn.send(encoded(*words))
    wait_until(lambda: waiters() - before)
    return conn


def pair(key, element):
    return encoded(key, element)


def has_receipts(served):
    return served.node.replica.log.rows.find(POP_RECEIPTS_NAME) is not None


@pytest.fixture
def lone(start_leader):
    return partial(start_leader, pop_receipt_ms=LONG_MS)


@pytest.fixture
def three(fast_forward, connect):
    """Three nodes, of which two commit. Nothing happens to them by the clock."""
    cluster = Cluster(fast_forward, write_quorum=1, failover_ms=0, pop_receipt_ms=LONG_MS, write_timeout_ms=60_000)
    assert connect(cluster.leader)("HSET", "flag", "is", "set") == b":1"
    yield cluster
    cluster.stop()


def elements(served, key="q"):
    with redis.Redis(port=served.resp.port) as client:
        return client.lrange(key, 0, -1)


def fail_over(cluster):
    cluster.host._served.remove(cluster.leader)
    cluster.leader.client.close()
    cluster.host.run(cluster.leader.server.abort())
    new = cluster.followers[0]
    assert new("POST", "/promote", {}).status == 200
    return new


# --- waiting ---


def test_waiters_are_served_oldest_first_in_the_entry_of_the_push(lone, connect):
    served = lone()
    pusher = connect(served)
    pusher("SADD", "flag", "x")
    waiting = [block(connect(served), served, "BLPOP", "other", "q", 0) for _ in range(4)]
    assert b"blocked_clients:4" in pusher("INFO", "clients")
    version = served.last_version
    assert pusher("RPUSH", "q", "a", "b", "c") == b":3"
    assert [conn.reply() for conn in waiting[:3]] == [pair("q", each) for each in "abc"]
    assert served.last_version == version + 1
    block(waiting[0], served, "BLPOP", "q", 0)
    pusher("RPUSH", "q", "d")
    assert waiting[3].reply() == pair("q", "d")


def test_a_waiter_that_another_one_wakes_does_not_overtake(lone, connect):
    served = lone()
    waiting = [block(connect(served), served, "BLPOP", "q", 0) for _ in range(3)]
    connect(served).send(encoded("RPUSH", "q", "a") + encoded("RPUSH", "q", "b"))
    assert [conn.reply() for conn in waiting[:2]] == [pair("q", "a"), pair("q", "b")]


def test_a_pipeline_and_the_waiters_that_it_serves_share_one_entry(lone, connect):
    served = lone()
    pusher = connect(served)
    pusher("SADD", "flag", "x")
    waiting, version = [block(connect(served), served, "BRPOP", "q", 0) for _ in range(3)], served.last_version
    pusher.send(b"".join(encoded("RPUSH", "q", each) for each in "abcd") + encoded("BLPOP", "q", 0))
    assert [pusher.reply() for _ in range(5)] == [b":1\r\n"] * 4 + [pair("q", "d")]
    assert [conn.reply() for conn in waiting] == [pair("q", each) for each in "abc"]
    assert served.last_version == version + 1


@pytest.mark.parametrize("rest", [("LPOP", "q"), ("SET", "q", "text")], ids=str)
def test_no_pipeline_passes_waiters_that_cannot_join_the_entry_of_the_push(three, connect, rest):
    leader, executor = three.leader, three.leader.node.executor
    block(connect(leader), leader, "BLMOVE", "q", "pending", "LEFT", "LEFT", 0)  # It fails, and takes nothing.
    waiter = block(connect(leader), leader, "BLPOP", "q", 0)
    with three.holding_back():
        version = leader.last_version
        connect(leader).send(encoded("SET", "pending", 1))
        wait_until(lambda: leader.last_version > version)
        connect(leader).send(encoded("INCR", "pending") + encoded(*rest))
        wait_until(lambda: executor.queue.pending == 3)
        connect(leader).send(encoded("RPUSH", "q", "a") + encoded(*rest))
        wait_until(lambda: executor.waiters.deferred)
    assert waiter.reply() == pair("q", "a")


def test_a_finished_command_is_freed_without_the_garbage_collector(lone, connect):
    def commands():
        return [each for each in gc.get_objects() if type(each) is BlockedCommand and each.connection.node is node]

    node = (served := lone()).node
    conn = connect(served)
    conn("RPUSH", "q", "a")
    with gc_paused():
        assert [conn("BLPOP", "q", 0.01)[:2] for _ in range(2)] == [b"*2", b"*-"]
        conn("SET", "k", "v")
        assert commands() == []


def test_a_waiter_sees_only_the_outcome_of_a_transaction(lone, connect):
    served = lone()
    waiter, pusher = block(connect(served), served, "BRPOP", "q", 0), connect(served)
    assert pusher("EVAL", "redis.call('LPUSH', 'q', 'x') return redis.call('DEL', 'q')", 0) == b":1"
    pusher("ZADD", "q", 1, "another type")
    pusher("RPUSH", "staged", "y")
    pusher("RENAME", "staged", "q")
    assert waiter.reply() == pair("q", "y")


def test_a_waiter_that_takes_from_another_key_passes_the_wake_on(lone, connect):
    served = lone()
    both, one = block(connect(served), served, "BLPOP", "a", "b", 0), block(connect(served), served, "BLPOP", "b", 0)
    connect(served)("EVAL", "redis.call('RPUSH', 'b', 2) redis.call('RPUSH', 'a', 1)", 0)
    assert (both.reply(), one.reply()) == (pair("a", 1), pair("b", 2))


def test_a_move_that_fails_passes_the_wake_on_and_one_that_succeeds_wakes_its_target(lone, connect):
    served = lone()
    conn = connect(served)
    conn("SET", "text", "x")
    failing = block(connect(served), served, "BRPOPLPUSH", "q", "text", 0)
    moving = block(connect(served), served, "BLMOVE", "q", "next", "LEFT", "LEFT", 0)
    last = block(connect(served), served, "BLMPOP", 0, 1, "next", "RIGHT", "COUNT", 5)
    conn("RPUSH", "q", "a")
    assert failing.reply().startswith(b"-WRONGTYPE")
    assert moving.reply() == b"$1\r\na\r\n"
    assert last.reply() == b"*2\r\n$4\r\nnext\r\n" + encoded("a")


def test_later_commands_of_the_connection_wait_and_earlier_ones_count(lone, connect):
    served = lone()
    conn, other = connect(served), connect(served)
    conn.send(encoded("RPUSH", "q", "a") + encoded("BLPOP", "q", 0))
    assert (conn.reply(), conn.reply()) == (b":1\r\n", pair("q", "a"))
    block(conn, served, "BLPOP", "q", 0).send(encoded("SET", "after", 1) + encoded("BLPOP", "q", 0.01))
    assert other("EXISTS", "after") == b":0"
    other("RPUSH", "q", "b")
    assert [conn.reply() for _ in range(3)] == [pair("q", "b"), b"+OK\r\n", b"*-1\r\n"]
    assert not served.node.executor.waiters


def test_all_readers_of_a_stream_get_a_new_entry(lone, connect):
    served = lone()
    conn = connect(served)
    conn("XADD", "s", "1-1", "old", "x")
    readers = [block(connect(served), served, "XREAD", "BLOCK", 0, "STREAMS", "s", "$") for _ in range(3)]
    conn("EXPIRE", "s", 1000)
    conn("XADD", "s", "2-1", "new", "y")
    for reader in readers:
        assert b"new" in (reply := reader.reply())
        assert b"old" not in reply


@pytest.mark.parametrize("resets", [False, True])
def test_a_client_that_has_gone_pops_nothing(lone, connect, resets):
    served = lone()
    gone = block(connect(served), served, "BLPOP", "q", 0)
    if resets:
        gone.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    gone.close()
    wait_until(lambda: not served.node.executor.waiters)
    connect(served)("RPUSH", "q", "a")
    assert elements(served) == [b"a"]


def test_a_follower_refuses_a_blocking_pop(three, connect):
    assert connect(three.followers[0])("BLPOP", "q", 0).startswith(b"-READONLY")


# --- receipts ---


def test_a_receipt_is_no_key_and_goes_at_the_next_blocking_pop(lone, connect):
    served = lone()
    conn = connect(served)
    conn("RPUSH", "q", "a")
    conn("BLPOP", "q", 0)
    assert has_receipts(served)
    assert [conn("DBSIZE"), conn("KEYS", "*"), conn("RANDOMKEY")] == [b":0", b"*0", b"$-1"]
    assert conn("EXISTS", POP_RECEIPTS_NAME) == b":0"
    for name, *words in [("SET", "x"), ("HSET", "f", "v"), ("MSET", "x")]:
        assert conn(name, POP_RECEIPTS_NAME, *words) in (b"+OK", b":1")
        assert (conn("DEL", POP_RECEIPTS_NAME), has_receipts(served)) == (b":1", True)
    assert conn("BLPOP", "q", 0.001) == b"*-1"
    wait_until(lambda: not has_receipts(served))
    assert elements(served) == []


def test_a_receipt_goes_after_its_time_and_without_a_time_there_is_none(lone, connect):
    for hold_ms, versions in [(1, 2), (0, 1)]:
        served = lone(pop_receipt_ms=hold_ms)
        conn = connect(served)
        conn("RPUSH", "q", "a")
        version = served.last_version
        conn("BLPOP", "q", 0)
        wait_until(lambda served=served: not has_receipts(served))
        assert (served.last_version - version, elements(served)) == (versions, [])


def test_a_full_node_can_be_emptied_by_blocking_pops(lone, connect):
    conn = connect(lone(max_data_bytes=1 << 20))
    pushed = 0
    while (reply := conn("RPUSH", "q", "x" * 100_000)).startswith(b":"):
        pushed += 1
    assert reply.startswith(b"-OOM")
    assert [conn("BLPOP", "q", 0).startswith(b"*2") for _ in range(pushed)] == [True] * pushed


def test_a_pop_whose_receipt_would_not_fit_takes_nothing(lone, connect):
    conn = connect(lone(batch_limit_bytes=4096))
    for _ in range(3):
        conn("RPUSH", "q", "x" * 2000)
    assert b"batch_limit_bytes" in conn("BLMPOP", 0, 1, "q", "LEFT", "COUNT", 3)
    assert conn("BLMPOP", 0, 1, "q", "LEFT", "COUNT", 2).startswith(b"*2")
    assert conn("LLEN", "q") == b":1"


def test_an_element_returns_if_its_client_leaves_before_the_commit(three, connect):
    leader = three.leader
    conn = connect(leader)
    connect(leader)("RPUSH", "q", "a", "b")
    with three.holding_back():
        version = leader.last_version
        conn.send(encoded("BLPOP", "q", 0))
        wait_until(lambda: leader.last_version > version)
        conn.socket.shutdown(socket.SHUT_WR)
        wait_until(lambda: any(each.input_closed for each in list(leader.resp.connections.values())))
    assert conn.reply() == b"*-1\r\n"
    wait_until(lambda: leader.node.replica.log.trusted > version + 1)
    assert elements(leader) == [b"a", b"b"]


def test_a_give_back_that_runs_again_on_another_key_has_more_keys(host, lone, connect):
    """Only then does the executor wait for pending writes of that key."""
    served = lone()
    receipts = served.node.executor.pop_receipts
    for key in "ab":
        conn = connect(served)
        conn("RPUSH", key, bytes(PIPELINE_BYTES))
        conn("BLPOP", key, 0)

    async def keys_after_each_run():
        keys = []
        for receipt in receipts.inherited():
            receipts.give_back(receipt)
            receipts.run(State(served.node.replica, Batch(0, 0), 0))
            keys.append(receipts.keys[1:])
        return keys

    assert host.run(keys_after_each_run()) == [["a"], ["a", "b"]]


@pytest.mark.main
def test_a_new_leader_gives_back_the_last_pop_of_each_client_in_its_order(three, connect):
    first, second, third, fourth = [connect(three.leader) for _ in range(4)]
    first("RPUSH", "q", *"abcdef")
    first("EXPIRE", "q", 1000)
    first("ZADD", "z", 1.5, "m")
    first("RPUSH", "replaced", "x")
    first("BLPOP", "q", 0)
    first("BLPOP", "q", 0)
    second("BLMPOP", 0, 1, "q", "LEFT", "COUNT", 4)
    third("BZPOPMIN", "z", 0)
    fourth("BLPOP", "replaced", 0)
    fourth("SET", "replaced", "text")
    new = fail_over(three)
    wait_until(lambda: not has_receipts(new))
    conn = connect(new)
    assert elements(new) == [b"b", b"c", b"d", b"e", b"f"]
    assert 0 < int(conn("TTL", "q")[1:]) <= 1000
    assert (conn("ZSCORE", "z", "m"), conn("GET", "replaced")) == (b"$3\r\n1.5", b"$4\r\ntext")


def test_a_new_leader_gives_back_jobs_but_no_tokens_of_semaphores(host, connect, request):
    cluster = Cluster(host, write_quorum=1, failover_ms=0, pop_receipt_ms=LONG_MS, no_pop_receipt_keys="sem:*,*:free")
    request.addfinalizer(cluster.stop)
    worker, holder, other = [connect(cluster.leader) for _ in range(3)]
    worker("RPUSH", "q", "job"), worker("RPUSH", "sem:a", "token")
    assert holder("BLPOP", "sem:a", "q", 0).endswith(b"token")
    assert worker("BLPOP", "sem:a", "q", 0).endswith(b"job")
    other("SELECT", 1), other("ZADD", b"sem:\xff", 1, "token")
    assert b"token" in other("BZPOPMIN", b"sem:\xff", 0)
    new = fail_over(cluster)
    wait_until(lambda: not has_receipts(new))
    assert (elements(new), len(new.node.replica.log.rows)) == ([b"job"], 1)


def test_a_planned_transfer_gives_nothing_back_and_closes_waiters(three, connect):
    conn, new = connect(three.leader), three.followers[0]
    waiter = block(connect(three.leader), three.leader, "BLPOP", "other", 0)
    conn("RPUSH", "q", "a", "b")
    conn("BLPOP", "q", 0)
    wait_until(lambda: has_receipts(new))
    assert new("POST", "/promote", {}).status == 200
    assert waiter.line() == b""
    assert not has_receipts(new)
    assert elements(new) == [b"b"]


def test_a_planned_stop_gives_nothing_back_and_pops_nothing_more(host, lone, connect):
    served = lone()
    conn = connect(served)
    conn("RPUSH", "q", "a", "b")
    conn("BLPOP", "q", 0)
    host.run(resign(served.node))
    assert not has_receipts(served)
    block(conn, served, "BLPOP", "q", 0.01)
    assert connect(served)("BLPOP", "empty", 0.1) == b"*-1"
    assert elements(served) == [b"b"]
    host.run(served.resp.stop())
    assert conn.rest() == b"", "the pop does not call its list empty"


def test_a_pop_that_is_paused_does_not_run_for_each_push_of_a_pipeline(three, connect):
    """That work would delay a planned transfer until it deposes the leader, with writes in flight."""
    leader, executor, pusher = three.leader, three.leader.node.executor, connect(three.leader)
    waiting = [block(connect(leader), leader, "BLPOP", "q", 0) for _ in range(10)]
    wait_until(lambda: not executor.queue.pending)
    executor.pop_receipts.is_stopping, version = True, leader.last_version
    with three.holding_back():
        pusher.send(encoded("RPUSH", "q", "a") * 20)
        wait_until(lambda: leader.last_version > version)
        assert executor.queue.pending <= 20 + len(waiting)
    assert [pusher.line() for _ in range(20)][-1] == b":20"
    executor.pop_receipts.is_stopping = False
    assert [conn.reply() for conn in waiting] == [pair("q", "a")] * 10


def test_readers_of_a_later_id_do_not_run_for_each_entry_before_it(three, connect):
    leader, executor, writer = three.leader, three.leader.node.executor, connect(three.leader)
    readers = [block(connect(leader), leader, "XREAD", "BLOCK", 0, "STREAMS", "s", "20-0") for _ in range(3)]
    wait_until(lambda: not executor.queue.pending)
    version = leader.last_version
    with three.holding_back():
        writer.send(b"".join(encoded("XADD", "s", number, "field", "early") for number in range(1, 21)))
        wait_until(lambda: leader.last_version > version)
        assert executor.queue.pending <= 20
    writer.send(encoded("XADD", "s", "20-1", "field", "wanted"))
    for reader in readers:
        assert reader.reply() == b"*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*2\r\n$4\r\n20-1\r\n" + encoded("field", "wanted")
