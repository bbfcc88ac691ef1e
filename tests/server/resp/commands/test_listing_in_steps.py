"""`KEYS`, `SCAN` and `DBSIZE` in transactions and scripts. The differential tests compare the replies with Valkey's."""

import time

import pytest
import redis

from retinue import tokens
from tests.server.resp.counting import counting_calls
from tests.server.resp.serving import encoded
from tests.serving import Cluster
from tests.waiting import wait_until

SCANNING = """
local cursor, found = 0, {}
repeat
  local page = redis.call('SCAN', cursor, 'MATCH', ARGV[1])
  for _, key in ipairs(page[2]) do found[#found + 1] = key %s end
  cursor = tonumber(page[1])
until cursor == 0
"""
LIST = SCANNING % "" + "return found"
DELETE = SCANNING % "redis.call('UNLINK', key)" + "return #found"


def fill(client, prefix, count):
    client.mset({f"{prefix}:{number}": number for number in range(count)})


@pytest.mark.parametrize(("count", "other_count"), [(30, 0), (3000, 0), (30, 21_000)])
def test_a_step_lists_its_own_changes_with_and_without_the_index(start_leader, open_client, count, other_count):
    client = open_client(served := start_leader())
    if other_count:
        with redis.Redis(port=served.resp.port, db=1) as other:
            fill(other, "k", other_count)
    fill(client, "k", count)
    kept = {b"k:%d" % number for number in range(2, count)}
    for new in b"k:new", b"k:\xff binary":
        transaction = client.pipeline().keys("k:*").delete("k:0").set("k:1", 1, pxat=1).rpush(new, 1).set("j", 1)
        *_, keys, scanned = transaction.keys("k:*").eval(LIST, 0, "k:*").execute()
        kept.add(new)
        assert keys == sorted(scanned) == sorted(kept)
        wait_until(lambda: served.node.replica.log.rows.is_sorted)
    assert client.pipeline().sadd("k:set", 1).scan(0, count=10_000, _type="set").execute()[1] == (0, [b"k:set"])


def test_a_scan_that_renames_keys_takes_linear_time(start_leader, open_client):
    script = SCANNING % "redis.call('RENAME', key, 'new:' .. key)" + "return #found"

    def cpu_s(count):
        client = open_client(start_leader())
        fill(client, "cache", count)
        fill(client, "session", count)
        begun_s = time.process_time()
        assert client.eval(script, 0, "cache:*") == count
        taken_s = time.process_time() - begun_s
        assert (client.keys("cache:*"), client.dbsize()) == ([], 2 * count)
        return taken_s

    assert cpu_s(16_000) < 30 * cpu_s(2000)


def test_a_step_is_charged_only_for_the_keys_that_match_and_writes_nothing_beyond_a_limit(start_leader, open_client):
    client = open_client(start_leader(entry_limit_bytes="1MiB"))
    for part in range(25):
        fill(client, f"k:{part}", 2000)
    assert client.eval(DELETE, 0, "k:0:*") == 2000
    for step in client.pipeline().keys(), client.pipeline().eval(LIST, 0, "*"), client.pipeline().eval(DELETE, 0, "*"):
        with pytest.raises(redis.ResponseError, match="raise entry_limit_bytes"):
            step.set("written", 1).execute()
    assert client.dbsize() == 48_000


@pytest.mark.parametrize(("prefix", "count"), [("k", 45_000), ("k" * 500, 13_000)], ids=["many", "long"])
def test_too_many_keys_are_refused_before_any_is_read(host, start_leader, open_client, prefix, count):
    client = open_client(start_leader(entry_limit_bytes="1MiB"))
    for part in range(count // 1000):
        fill(client, f"{prefix}:{part}", 1000)
    with counting_calls(host) as calls:
        for pattern in "*", "k*", "*:*":
            with pytest.raises(redis.ResponseError, match="needs more memory than a step may take"):
                client.eval("return #redis.call('KEYS', ARGV[1])", 0, pattern)
        assert client.eval("return #redis.call('KEYS', '*:0:7')", 0) == 1
    assert calls["Draft.find"] == 1


def test_listings_count_towards_the_reply_of_their_transaction(start_leader, connect):
    conn = connect(start_leader(entry_limit_bytes="1MiB"))
    for number in range(30):
        conn("SET", f"{number:060000}", 1)
    for request in [("MULTI",), ("SET", "written", 1), *[("KEYS", "*")] * 40]:
        conn(*request)
    assert b"split the transaction" in conn("EXEC")
    assert conn("DBSIZE") == b":30"


def test_a_read_token_lists_keys(start_leader, tmp_path):
    read, write = (tokens.create(tmp_path / "tokens", role) for role in ("read", "write"))
    port = start_leader(token_file=tmp_path / "tokens").resp.port
    with redis.Redis(port=port, password=write) as writer, redis.Redis(port=port, password=read) as reader:
        writer.set("k", 1)
        assert reader.pipeline().keys().scan().eval(LIST, 0, "*").execute() == [[b"k"], (0, [b"k"]), [b"k"]]


def test_a_follower_lists_keys(new_cluster, open_client):
    open_client(new_cluster.leader).pipeline(transaction=False).set("k", 1).wait(2, 0).execute()
    follower = open_client(new_cluster.followers[0])
    assert follower.pipeline().keys().scan().eval_ro(LIST, 0, "*").execute() == [[b"k"], (0, [b"k"]), [b"k"]]


COUNTS = ["#redis.call('KEYS', 'lock:*')", "#redis.call('SCAN', 0, 'MATCH', 'lock:*')[2]", "redis.call('DBSIZE')"]


@pytest.mark.parametrize("count", COUNTS)
@pytest.mark.parametrize("is_at_once", [False, True])
def test_of_two_steps_that_write_unless_a_key_matches_only_one_writes(host, new_cluster, connect, count, is_at_once):
    """The first write is uncommitted when the second step runs. If both arrive at once, it has no version either."""
    leader = new_cluster.leader
    conns, script = [connect(leader), connect(leader)], f"return {count} == 0 and redis.call('INCR', KEYS[1]) or 0"
    assert [conn("PING") for conn in conns] == [b"+PONG"] * 2

    async def send(*numbers):
        for number in numbers:
            conns[number].send(encoded("EVAL", script, 1, f"lock:{number}"))

    with new_cluster.holding_back():
        version = leader.last_version
        host.run(send(0, 1) if is_at_once else send(0))
        wait_until(lambda: leader.last_version > version)
        if not is_at_once:
            host.run(send(1))
        wait_until(lambda: leader.resp.calls["eval"] == 2)
        assert connect(leader)("KEYS", "lock:*") == b"*0"
    assert sorted(conn.line() for conn in conns) == [b":0", b":1"]


@pytest.mark.parametrize("later", [("SET", "cache:new", 1), ("INCR", "cache:new"), ("HSET", "cache:new", "f", "v")])
def test_no_new_key_passes_a_step_that_waits_to_list_keys(new_cluster, connect, later):
    leader, queue = new_cluster.leader, new_cluster.leader.node.executor.queue
    first, listing, second = (connect(leader) for _ in range(3))
    assert first("HSET", "flag", "is", "set") == b":1"
    with new_cluster.holding_back():
        version = leader.last_version
        first.send(encoded("SET", "cache:old", 1))
        wait_until(lambda: leader.last_version > version)
        listing.send(encoded("EVAL", DELETE, 0, "cache:*"))
        wait_until(lambda: queue.held)
        second.send(encoded(*later))
        wait_until(lambda: queue.pending == 3)
    assert [listing.line(), second.line()[:1] == b"-"] == [b":1", False]
    assert listing("KEYS", "cache:*") == encoded("cache:new").rstrip()


@pytest.mark.parametrize("count", COUNTS)
def test_a_key_that_a_step_has_not_seen_becomes_visible_after_the_writes_of_the_step(host, connect, count):
    cluster = Cluster(host, failover_ms=0, write_timeout_ms=60_000)
    try:
        leader = cluster.leader
        step, later = connect(leader), connect(leader)
        assert leader("PATCH", "/config", {"min_delay_ms": 500, "max_delay_ms": 500}).status == 200
        step.send(encoded("EVAL", f"local seen = {count} redis.call('SET', 'done', 1) return seen", 0))
        wait_until(lambda: leader.node.replica.read_local("done"))
        assert leader("PATCH", "/config", {"min_delay_ms": 0, "max_delay_ms": 0}).status == 200
        assert later("SET", "lock:later", 1) == b"+OK"
        assert (later("EXISTS", "done"), step.line()) == (b":1", b":0")
    finally:
        cluster.stop()


def test_with_delays_no_key_joins_an_entry_before_that_of_a_step_that_has_listed_the_keys(host, new_cluster, connect):
    """The third client reads a key of the first, and would share that entry. The log's order must explain the reply."""
    leader = new_cluster.leader
    conns = [connect(leader) for _ in range(3)]
    ends = [leader.resp.connections[int(conn("CLIENT", "ID")[1:])] for conn in conns]
    listing = "redis.call('SET', 'done', 1) return #redis.call('KEYS', 'lock:*')"
    requests = ("APPEND", "source", "x"), ("EVAL", listing, 0), ("COPY", "source", "lock:copy")

    async def receive_together():
        for end, request in zip(ends, requests, strict=True):
            end.data_received(encoded(*request))

    host.run(receive_together())
    assert [conn.line() for conn in conns] == [b":1", b":0", b":1"]
    read = leader.node.replica.read_committed
    assert read("done").version < read("lock:copy").version
