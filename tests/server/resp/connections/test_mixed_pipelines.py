"""Reads and transactions between the writes of a pipeline share their log entries, and reply as if they had waited."""

import hashlib
import random
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import redis

from retinue.core.events import Tick
from retinue.server.resp.commands.table import COMMANDS, SUBCOMMANDS, WRITE, subcommand_of
from tests.server.resp.counting import counting_calls
from tests.server.resp.serving import encoded
from tests.serving import Cluster
from tests.waiting import wait_until


def replies(conn, commands):
    conn.send(b"".join(encoded(*command.split()) for command in commands))
    return [conn.reply().removesuffix(b"\r\n") for _ in commands]


@pytest.mark.parametrize(
    "commands",
    [
        ["HSET large f {}", "HGET large f"],
        ["HSET small f {}", "HGETALL small"],
        ["SET k {} EX 100", "GET k"],
        ["GET absent", "SET k {}", "GET k"],
        ["DEL k", "SET k {}", "MGET absent k"],
        ["MULTI", "INCR n", "HSET large f {}", "HGET large f", "EXEC"],
    ],
    ids=" ".join,
)
def test_fifty_rounds_take_one_or_two_entries(start_leader, connect, commands):
    served = start_leader()
    conn = connect(served)
    conn("HSET", "large", *range(20_000))
    since = served.last_version
    found = replies(conn, [command.format(number) for number in range(50) for command in commands])
    assert [int(reply.split()[-1]) for reply in found[len(commands) - 1 :: len(commands)]] == list(range(50))
    assert served.last_version - since <= 2


SCRIPT = "return(redis.call('ZCARD',KEYS[1]))"
SHA = hashlib.sha1(SCRIPT.encode(), usedforsecurity=False).hexdigest()
SMALL_READS = f"""
    DBSIZE; KEYS bo*; SCAN 0 MATCH board COUNT 20; RANDOMKEY; EVAL_RO {SCRIPT} 1 board; EVALSHA_RO {SHA} 1 board;
    EXISTS text board; TOUCH text; TYPE hash; TTL text; PTTL text; EXPIRETIME session; PEXPIRETIME session;
    OBJECT ENCODING set; OBJECT REFCOUNT set; OBJECT IDLETIME set; OBJECT FREQ set; MEMORY USAGE text;
    GET session; GET list; MGET {" session" * 40}; STRLEN text; GETRANGE text 0 9;
    LLEN list; LINDEX list 5; LRANGE list -3 -1; LPOS list 3;
    HGET hash 2; HMGET hash {" 2" * 100}; HEXISTS hash 2; HSTRLEN hash 2; HLEN hash; HSCAN hash 0;
    HGETALL user; HKEYS user; HVALS user; HRANDFIELD user;
    SCARD set; SISMEMBER set 1; SMISMEMBER set 1 x; SSCAN set 0; SMEMBERS tag; SRANDMEMBER tag;
    SUNION tag tag; SINTER set tag; SDIFF tag set; SINTERCARD 2 set tag;
    ZCARD board; ZSCORE board 1; ZMSCORE board 1 7; ZRANK board 7; ZREVRANK board 7; ZCOUNT board 0 9; ZSCAN one 0;
    ZRANGE board 0 9; ZREVRANGE board 0 9 WITHSCORES; ZRANGEBYSCORE board 5 +inf LIMIT 0 3; ZRANDMEMBER one;
    ZREVRANGEBYSCORE board 5 0; ZRANGEBYLEX one - +; ZREVRANGEBYLEX one + -; ZLEXCOUNT one - +;
    ZUNION 1 one; ZINTER 2 board one; ZDIFF 2 one board; ZINTERCARD 2 board one;
    XLEN stream; XRANGE stream - +; XREVRANGE stream + - COUNT 1; XREAD COUNT 1 STREAMS stream 0; XPENDING stream g;
    XINFO GROUPS stream; XINFO CONSUMERS stream g; XINFO STREAM stream
""".split(";")


def test_each_read_has_an_example():
    found = {
        subcommand_of(COMMANDS[words[0]], words) for words in (read.lower().encode().split() for read in SMALL_READS)
    }
    known = {*COMMANDS.values(), *(each for group in SUBCOMMANDS.values() for each in group.values())}
    assert found == {each for each in known if each.reads_keyspace and each.role is not WRITE}


def test_no_small_reply_waits_for_a_commit_however_large_its_value_is(start_leader, connect):
    served = start_leader()
    conn, numbers = connect(served), range(6000)
    conn("ZADD", "board", *[number for number in numbers for _ in range(2)])
    for command, key in ("RPUSH", "list"), ("HSET", "hash"), ("SADD", "set"):
        conn(command, key, *numbers)
    conn("SET", "text", bytes(900_000))
    replies(conn, ["ZADD one 1 7", "HSET user name x", "SADD tag 1", "SET session x EX 3600", f"SCRIPT LOAD {SCRIPT}"])
    replies(conn, ["XADD stream 1 f v", "XGROUP CREATE stream g 0", "SET n 0"])
    forms = [
        ["ZINCRBY board 1 7", "{}"],
        ["MULTI", "ZINCRBY board 1 7", "{}", "EXEC"],
        ["LMOVE list list LEFT LEFT", "{}"],
    ]
    for read in SMALL_READS:
        for form in forms:
            since = served.last_version
            *_, last, _ = replies(conn, [*[each.format(read) for each in form] * 20, "INCR n"])
            assert served.last_version - since <= 5, (read, form)
            assert "RANDOMKEY" in read or last.endswith(replies(conn, [read])[0]), (read, form)


@pytest.mark.parametrize(
    ("commands", "last"),
    [
        (["INCR n", *["GET n"] * 40], b"$2\r\n20"),
        (["INCR n", "HMGET absent" + " f" * 250], b"*250\r\n" + b"$-1\r\n" * 249 + b"$-1"),
        (["INCR n", "PING"], b"+PONG"),
        (["INCR n", "ECHO x"], b"$1\r\nx"),
        (["PUBLISH channel message", "INCR n", "GET n"], b"$2\r\n20"),
        (["INCR n", "EXPIRE n 4", "GET n"], b"$2\r\n20"),
    ],
    ids=["many reads", "many arguments", "PING", "ECHO", "behind PUBLISH", "its own short TTL"],
)
def test_other_commands_between_writes_share_their_entry(start_leader, connect, commands, last):
    served = start_leader()
    conn = connect(served)
    conn("SET", "n", 0, "EX", 4 if "EXPIRE n 4" in commands else 1000)
    since = served.last_version
    assert replies(conn, commands * 20)[-1] == last
    assert served.last_version - since <= 8


def test_dbsize_between_writes_is_what_it_would_be_after_their_commit(start_leader, connect):
    served, chance = start_leader(), random.Random(1)
    conn, twin = connect(served), connect(served)
    assert twin("SELECT", 1) == b"+OK"
    writes = ["SET {} v", "SADD {} m", "SREM {} m", "DEL {}", "EXPIRE {} 1000", "PERSIST {}", "RENAME {} {}"]
    for _ in range(20):
        drawn = [chance.choice(writes).format(*chance.sample("abcdef", 2)) for _ in range(30)]
        commands = [each for write in drawn for each in (write, "DBSIZE")]
        assert replies(conn, commands) == [twin(*each.split()) for each in commands]


@pytest.mark.parametrize("loop", ["for i = 1, 3e6 do end", "for i = 1, 1000 do redis.call('GET', 'n') end"])
def test_a_slow_script_between_writes_does_not_run_twice(host, start_leader, connect, loop):
    conn = connect(start_leader())
    script = f"{loop} return redis.call('ECHO', 'the end')"
    assert conn("SCRIPT", "LOAD", script).startswith(b"$40")
    with counting_calls(host) as calls:
        conn.send(encoded("INCR", "n") + encoded("EVAL_RO", script, 0) + encoded("INCR", "n"))
        assert [conn.reply() for _ in range(3)] == [b":1\r\n", b"$7\r\nthe end\r\n", b":2\r\n"]
    assert calls["echo"] == 1


def test_a_long_read_between_writes_waits_so_that_it_can_run_in_slices(start_leader, connect):
    served = start_leader()
    conn = connect(served)
    conn("RPUSH", "list", *range(30_000))
    since = served.last_version
    found = replies(conn, ["RPUSH list x", "LRANGE list 0 -1"] * 4)
    assert [reply.split()[0] for reply in found[1::2]] == [b"*%d" % length for length in range(30_001, 30_005)]
    assert served.last_version - since == 4


def test_only_a_read_that_may_be_large_has_a_trial(host, start_leader, connect):
    conn = connect(start_leader())
    conn("SADD", "small", 1)
    conn("SADD", "large", *range(1000))
    for read, has_trial in ("SCARD small", False), ("SCARD large", True), ("SRANDMEMBER small -9", True):
        with counting_calls(host) as calls:
            replies(conn, ["INCR n", read] * 10)
        assert bool(calls["_Trial.reply_bytes"]) == has_trial, read


def test_the_sizes_of_small_values_do_not_use_up_the_budget(host, start_leader, connect):
    conn = connect(start_leader())
    conn("SET", "k", bytes(8000))
    with counting_calls(host) as calls:
        replies(conn, ["INCR n", "STRLEN k"] * 150)
    assert calls["_Trial.reply_bytes"] > 0


def test_a_read_that_blocks_does_so_between_writes_too(start_leader, connect):
    served = start_leader()
    conn, other = connect(served), connect(served)
    conn.send(encoded("INCR", "n") + encoded("XREAD", "block", 0, "STREAMS", "s", 0) + encoded("INCR", "n"))
    assert conn.reply() == b":1\r\n"
    assert other("INCR", "n") == b":2"
    other("XADD", "s", "*", "f", "v")
    assert conn.reply().endswith(b"v\r\n")
    assert conn.reply() == b":3\r\n"


def test_a_read_does_not_fail_with_its_entry_and_shows_none_of_it(fast_forward, connect):
    cluster = Cluster(fast_forward, failover_ms=0, write_timeout_ms=1500)
    try:
        conn = connect(cluster.leader)
        assert conn("HSET", "h", "f", "old") == b":1"
        with cluster.holding_back():
            fast_forward.speed_up(10)
            for code in (b"-UNKNOWN", b"-"):  # The second pipeline waits behind the first, and gets no version.
                before, read, after = replies(conn, ["HSET h f before", "HGET h f", "HSET h f after"])
                assert (before[: len(code)], read, after[: len(code)]) == (code, b"$3\r\nold", code)
    finally:
        cluster.stop()


def test_a_read_shows_no_later_write_if_its_entry_commits_right_after_its_timeout(fast_forward, connect):
    cluster = Cluster(fast_forward, failover_ms=0, write_timeout_ms=30_000)
    driver = cluster.leader.node.driver

    async def stop_ticking():
        driver.ticker.stop()

    async def queue_a_tick():
        """A busy leader handles the tick that ends the wait, and the acknowledgements behind it, in one cycle."""
        driver._inbox.append(Tick())

    try:
        conn = connect(cluster.leader)
        assert conn("SET", "k", "old") == b"+OK"
        with cluster.holding_back(cluster.leader):
            conn.send(encoded("APPEND", "k", 1) + encoded("GET", "k") + encoded("APPEND", "k", 2))
            wait_until(lambda: all(b"old12" in each("GET", "/kv/k?read=local").body for each in cluster.followers))
            fast_forward.run(stop_ticking())
            fast_forward.pass_time(31)
            fast_forward.run(queue_a_tick())
        assert [conn.reply().split()[at] for at in (0, 1, 0)] == [b"-UNKNOWN", b"old", b"-UNKNOWN"]
    finally:
        cluster.stop()


@pytest.mark.parametrize(
    "read", ["DBSIZE", "KEYS added", "EVAL_RO return(redis.call('GET',redis.call('GET','pointer'))) 0"]
)
def test_a_read_of_unnamed_keys_shows_nothing_of_an_entry_whose_outcome_is_unknown(fast_forward, connect, read):
    cluster = Cluster(fast_forward, failover_ms=0, write_timeout_ms=1500)
    try:
        conn = connect(cluster.leader)
        *_, earlier, _ = replies(conn, ["MSET pointer old old 1 new 2", read, "SET old 1"])
        with cluster.holding_back():
            fast_forward.speed_up(10)
            before, found, _ = replies(conn, ["MSET pointer new added 1", read, "SET later 1"])
        assert before.startswith(b"-UNKNOWN")
        assert found.startswith(b"-TRYAGAIN") or (found == earlier and read != "DBSIZE"), "only a slow trial waits"
    finally:
        cluster.stop()


def test_a_follower_serves_the_reads_between_the_writes_that_it_refuses(cluster, connect):
    found = replies(connect(cluster.followers[0]), ["INCR never-written", "GET never-written", "INCR never-written"])
    assert [reply.split()[0] for reply in found] == [b"-READONLY", b"$-1", b"-READONLY"]


@pytest.mark.parametrize("read", [["INCR n", "GET k"], ["MULTI", "INCR n", "GET k", "EXEC"]], ids=["plain", "MULTI"])
@pytest.mark.parametrize("first", ["PING", "COPY large k", "SETRANGE k 899999 x"])
def test_large_replies_are_not_held_all_at_once(start_leader, connect, first, read):
    served = start_leader()
    conn = connect(served)
    conn("SET", "k" if first == "PING" else "large", bytes(900_000))
    since = served.last_version
    assert sum(len(reply) > 900_000 for reply in replies(conn, [first, *read * 12])) == 12
    assert served.last_version - since >= 4


@pytest.mark.parametrize(("command", "counted"), [("UNWATCH", b":2"), ("SELECT 1", b":1")])
def test_a_transaction_that_changes_the_client_ends_before_the_next_begins(start_leader, connect, command, counted):
    conn = connect(start_leader())
    assert replies(conn, ["MULTI", "INCR n", command, "EXEC", "MULTI", "INCR n"])[-1] == b"+QUEUED"
    assert conn("EXEC") == b"*1\r\n" + counted


@pytest.mark.parametrize("write", ["SET k 2", "DEL k", "SET absent 1"])
def test_a_write_in_the_same_entry_breaks_a_watch(start_leader, connect, write):
    commands = ["SET k 1", "WATCH k absent", write, "MULTI", "INCR n", "EXEC"]
    assert replies(connect(start_leader()), commands)[-1] == b"*-1"


def test_an_element_that_a_write_moves_to_an_index_is_not_held_many_times(start_leader, connect):
    served = start_leader()
    conn = connect(served)
    conn("RPUSH", "l", "small", bytes(900_000))
    since = served.last_version
    assert len(replies(conn, ["LTRIM l 1 -1", *["INCR n", "LINDEX l 0"] * 12])[-1]) > 900_000
    assert served.last_version - since >= 4


def test_a_transaction_behind_a_refused_write_does_not_commit_without_its_message(start_leader, connect):
    conn = connect(start_leader(max_data_bytes=4000))
    assert conn("SET", "d", 1) == b"+OK"
    found = replies(conn, [f"APPEND n {'x' * 5000}", "MULTI", "DEL d", "PUBLISH channel message", "EXEC"])
    assert found[0].startswith(b"-OOM")
    assert found[-1].startswith(b"-ERR an earlier write")
    assert conn("EXISTS", "d") == b":1"


@pytest.mark.parametrize(
    "read",
    [
        *("GET lock", "KEYS lo*", "SCAN 0", "RANDOMKEY", "EVAL_RO return(redis.call('GET','lock')) 0"),
        *("GET lock; PUBLISH lock message", "GET lock; SELECT 1; SET lock 1; SELECT 0"),
    ],
)
def test_a_read_between_writes_does_not_prolong_a_lock(host, connect, read):
    cluster = Cluster(host, failover_ms=0, write_timeout_ms=60_000)
    try:
        leader = cluster.leader
        conn, other = connect(leader), connect(leader)
        replies(conn, [*read.split(";"), f"SET lock x PXAT {(expires_ms := int(time.time() * 1000) + 1000)}"])
        with cluster.holding_back():
            other.send(b"".join(encoded(*each.split()) for each in f"INCR k; {read}; INCR n".split(";")))
            wait_until(lambda: leader.node.replica.read_local("k"))
            assert replies(conn, ["PUBLISH c m", "GET k", "PUBLISH c m"]) == [b":0", b"$-1", b":0"]
            wait_until(lambda: time.time() * 1000 > expires_ms + 1)
            assert conn("GET", "lock") == b"$-1"
    finally:
        cluster.stop()


@pytest.mark.parametrize(
    "commands",
    [["GET {}", "INCR {}"], ["TTL {}", "SET {} 1 EX 3"], ["GET {}", "EVAL return(redis.call('INCR',KEYS[1])) 1 {}"]],
    ids=["limiter", "cache", "script"],
)
def test_a_read_of_a_key_that_expires_soon_shares_the_commit_of_its_next_write(start_leader, connect, commands):
    served = start_leader(write_timeout_ms=60_000)
    conn = connect(served)
    replies(conn, [f"SET {number} 0 EX 50" for number in range(50)])
    since = served.last_version
    replies(conn, [command.format(number) for number in range(50) for command in commands])
    assert served.last_version - since <= 2


@pytest.mark.parametrize("listing", ["KEYS lock:*", "SCAN 0", "RANDOMKEY", "EVAL_RO return(redis.call('KEYS','x')) 0"])
def test_a_listing_behind_many_uncommitted_keys_waits_instead_of_passing_over_them(
    host, start_leader, connect, listing
):
    conn = connect(start_leader())
    replies(conn, [listing])  # The first script loads Lua, which alone would end its trial.
    with counting_calls(host) as calls:
        replies(conn, ["INCR n", "MSET" + "".join(f" {number} v" for number in range(300)), listing, "INCR n"])
    assert (calls["_Trial.reply_bytes"], calls["PipelinedRead.run"]) == (1, 0)


def test_a_read_does_not_tie_a_message_to_the_open_batch(fast_forward, connect):
    cluster = Cluster(fast_forward, failover_ms=0, write_timeout_ms=1500)
    try:
        writer, publisher = connect(cluster.leader), connect(cluster.leader)
        ends = [cluster.leader.resp.connections[int(conn("CLIENT", "ID")[1:])] for conn in (writer, publisher)]

        async def receive_together():
            ends[0].data_received(encoded("SET", "k", "v"))
            ends[1].data_received(encoded("PUBLISH", "c", "m") + encoded("GET", "k") + encoded("PUBLISH", "c", "m"))

        with cluster.holding_back():
            fast_forward.run(receive_together())
            assert [publisher.reply() for _ in range(3)] == [b":0\r\n", b"$-1\r\n", b":0\r\n"]
    finally:
        cluster.stop()


@pytest.mark.parametrize("read", [["HKEYS h"], ["MULTI", "INCR n", "HKEYS h", "EXEC"]], ids=["plain", "MULTI"])
def test_hkeys_and_hvals_agree_on_the_order_of_the_fields(start_leader, connect, read):
    commands = ["HSET h a A b B", "HDEL h a", "HSET h a A", *read, "SET x 1", "HVALS h"]
    *_, fields, _, values = replies(connect(start_leader()), commands)
    assert fields.upper() == (b"*2\r\n:1\r\n" if "EXEC" in read else b"") + values


def test_the_order_of_a_hash_survives_any_commit(cluster, connect):
    """Each pipeline begins with `HVALS` on the committed hash, whose fields the last one has read before its commit."""
    conn, chance, fields = connect(cluster.leader), random.Random(2), b"*0"
    writes = ["HSET ordered {0} {0}"] * 9 + ["HDEL ordered {0}"] * 5 + ["DEL ordered", "EXPIRE ordered 1000"]
    for _ in range(100):
        drawn = [chance.choice(writes).format(chance.choice("abcde")) for _ in range(12)]
        found = replies(conn, ["HVALS ordered", *drawn, "HKEYS ordered", "INCR ordered:rounds"])
        assert found[0] == fields
        fields = found[-2]


def count_until_disconnected(url, name, acknowledged):
    """Send pipelines of 500 rounds. Each round changes a counter and a list in one transaction, and reads both."""
    write = [("MULTI",), ("INCR", f"{name}:count"), ("RPUSH", f"{name}:list", "x"), ("EXEC",)]
    commands = [*write, ("GET", f"{name}:count"), ("LLEN", f"{name}:list")]
    with redis.from_url(url, single_connection_client=True) as client, suppress(redis.ConnectionError):
        conn = client.connection
        while True:
            conn.send_packed_command(conn.pack_commands(commands * 500))
            for _ in range(500):
                count = acknowledged[name] + 1
                assert [conn.read_response() for _ in commands][3:] == [[count, count], b"%d" % count, count]
                acknowledged[name] = count


@pytest.mark.retinue(tls=True, require_token=True)
def test_long_pipelines_keep_what_they_acknowledged_when_leaders_are_killed(retinue_cluster):
    acknowledged = dict.fromkeys("abc", 0)
    for _ in range(2):
        leader, url = retinue_cluster.leader, retinue_cluster.redis_url
        enough = max(acknowledged.values()) + 600
        with ThreadPoolExecutor() as pool:
            clients = [pool.submit(count_until_disconnected, url, name, acknowledged) for name in acknowledged]
            try:
                wait_until(lambda enough=enough: min(acknowledged.values()) > enough, "a second pipeline", 60)
            finally:
                leader.kill()
                for client in clients:
                    client.result()
        retinue_cluster.wait_for_leader()
        with redis.from_url(retinue_cluster.redis_url) as client:
            for name, count in acknowledged.items():
                stored = client.incrby(f"{name}:count", 0)
                assert count <= stored == client.llen(f"{name}:list") <= count + 500
                acknowledged[name] = stored
        leader.start()
        retinue_cluster.wait_for_replication()


@pytest.mark.retinue(tls=True, require_token=True)
def test_a_long_pipeline_shares_its_commits_while_a_follower_is_down(retinue_cluster):
    retinue_cluster.followers[0].kill()
    with redis.from_url(retinue_cluster.redis_url) as client:
        since, pipeline = client.info("replication")["master_repl_offset"], client.pipeline(transaction=False)
        for number in range(3000):
            pipeline.hset(f"user:{number}", "name", number).hvals(f"user:{number}").ping().dbsize()
        wanted = [reply for number in range(3000) for reply in (1, [b"%d" % number], True, number + 1)]
        assert pipeline.execute() == wanted
        assert client.info("replication")["master_repl_offset"] - since < 300
