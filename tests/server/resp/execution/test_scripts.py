"""Scripts as commands of a node: replication, atomicity, roles, limits and the cache."""

import asyncio
import hashlib

import pytest
import redis

from retinue import tokens
from retinue.core.keyspace.names import SCRIPTS_PREFIX
from retinue.server.resp.execution.scripts import CACHE_BYTES
from tests.server.resp.commands.test_flush import fill
from tests.server.resp.serving import encoded, in_threads
from tests.waiting import wait_until

SET = "return redis.call('set', KEYS[1], 'v')"
GET = "return redis.call('get', KEYS[1])"

HOSTILE = [
    "while true do end",
    "local t = {} for i = 1, 1e12 do t[i] = {i} end",
    "local s = 'x' while true do s = s .. s end",
    "while true do pcall(function() while true do end end) end",
    "local function f() while true do pcall(f) end end f()",
    "while true do redis.pcall('incr', 'n') end",
    "for i = 1, 1e9 do redis.pcall('setrange', 'k' .. i, 1000000, 'x') end",
]


def test_the_writes_of_a_script_are_one_version_on_every_node(new_cluster, connect):
    conn, before = connect(new_cluster.leader), new_cluster.leader.last_version
    script = "redis.call('set', 'a', 1); redis.call('incr', 'a'); return redis.call('set', 'b', redis.call('time')[2])"
    assert (conn("EVAL", script, 0), conn("WAIT", 2, 0)) == (b"+OK", b":2")
    assert new_cluster.leader.last_version == before + 1
    assert {connect(each)("MGET", "a", "b") for each in new_cluster.followers} == {conn("MGET", "a", "b")}


@pytest.mark.parametrize("declared", [0, 1])
def test_concurrent_scripts_lose_no_update(new_cluster, connect, declared):
    conns = [connect(new_cluster.leader) for _ in range(4)]
    script = "return redis.call('set', 'n', (redis.call('get', 'n') or 0) + 1)"
    commands = [("EVAL", script, declared, "n"), ("INCR", "n")]
    in_threads(lambda number: [conns[number](*commands[number == 0]) for _ in range(25)], 4)
    assert conns[0]("GET", "n") == b"$3\r\n100"


def test_a_script_past_a_limit_writes_nothing(start_leader, connect):
    conn = connect(start_leader(step_limit_ms=100))
    for script in HOSTILE:
        assert b"Nothing was written" in conn("EVAL", f"redis.call('set', 'first', 1) {script}", 0)
    assert conn("DBSIZE") == b":0"
    assert conn("EVAL", SET, 1, "k") == b"+OK"


def test_a_script_gets_more_memory_with_the_setting_that_its_error_names(start_leader, connect):
    script = "return #('x'):rep(2^20):rep(40)"
    assert b"raise entry_limit_bytes" in connect(start_leader(entry_limit_bytes=4 << 20))("EVAL", script, 0)
    assert connect(start_leader(entry_limit_bytes=32 << 20))("EVAL", script, 0) == b":%d" % (40 << 20)


@pytest.mark.parametrize("count", [5000, pytest.param(100_000, marks=pytest.mark.slow)])
def test_a_script_makes_several_calls_for_each_of_many_jobs(start_leader, count):
    script = """
        for i, key in ipairs(KEYS) do redis.call('set', key, ARGV[i]) redis.call('rpush', 'queue', key) end
        return redis.call('lrange', 'queue', 0, -1)"""
    keys = [b"job:%d" % number for number in range(count)]
    with redis.Redis(port=start_leader().resp.port, socket_timeout=100) as client:
        assert client.eval(script, count, *keys, *keys) == keys
        assert client.dbsize() == count + 1


def test_time_stands_still_in_a_script_and_a_transaction(conn):
    script = """
        local function clocks(key)
          redis.call('set', key, 1, 'px', 60000)
          local time = redis.call('time')
          return table.concat({redis.call('pexpiretime', key), redis.call('pttl', KEYS[1]), time[1], time[2]}, ' ')
        end
        local before = clocks(KEYS[1])
        for i = 1, 5e5 do end
        return before == clocks(KEYS[2]) and redis.call('pttl', KEYS[1])"""
    assert conn("EVAL", script, 2, "s:early", "s:late") == b":60000"
    for words in (["MULTI"], ["PSETEX", "s:tx-time", 5000, 1], ["EVAL", "for i = 1, 5e5 do end", 0]):
        conn(*words)
    conn("PTTL", "s:tx-time")
    assert conn("EXEC").endswith(b":5000")


@pytest.mark.parametrize("scripts", [[HOSTILE[0]], ["for i = 1, 1e5 do end"] * 5000], ids=["one", "many"])
def test_a_transaction_with_scripts_past_a_limit_writes_nothing(start_leader, connect, scripts):
    conn = connect(start_leader(step_limit_ms=100))
    conn.send(b"MULTI\r\nSET s:tx 1\r\n" + b"".join(encoded("EVAL", script, 0) for script in scripts))
    assert {conn.line() for _ in range(len(scripts) + 2)} == {b"+OK", b"+QUEUED"}
    assert b"othing was written" in conn("EXEC")
    assert conn("EXISTS", "s:tx") == b":0"


@pytest.mark.parametrize(
    ("keys", "setting"),
    [(range(10_000), {"entry_limit_bytes": 4 << 20}), (["s:same"] * 10_000, {"step_limit_ms": 100})],
)
def test_a_transaction_stops_as_soon_as_its_values_are_too_large(start_leader, connect, keys, setting):
    conn = connect(start_leader(**setting))
    conn.send(b"MULTI\r\n" + b"".join(encoded("SETRANGE", key, 1_000_000, "x") for key in keys))
    assert {conn.line() for _ in range(len(keys) + 1)} == {b"+OK", b"+QUEUED"}
    assert min(setting).encode() in conn("EXEC")


def test_other_requests_pass_waiting_scripts(host, start_leader, connect):
    served = start_leader(step_limit_ms=100)
    other, *conns = [connect(served) for _ in range(21)]
    wait_until(lambda: len(served.resp.connections) == 21)

    async def scripts_before_a_pong():
        for conn in conns:
            conn.send(encoded("EVAL_RO", HOSTILE[0], 0))
        while not served.resp.calls["eval_ro"]:  # noqa: ASYNC110 - one check in each loop iteration
            await asyncio.sleep(0)
        assert await other.call_in_loop("PING") == b"+PONG"
        return served.resp.calls["eval_ro"]

    assert host.run(scripts_before_a_pong()) < len(conns)


def test_a_follower_runs_a_script_until_it_writes(new_cluster, connect):
    leader, follower = connect(new_cluster.leader), connect(new_cluster.followers[0])
    leader("SET", "k", "v"), leader("WAIT", 2, 0)
    assert follower("EVAL", GET, 1, "k") == follower("EVAL_RO", GET, 1, "k") == b"$1\r\nv"
    assert follower("EVAL", SET, 1, "k").startswith(b"-READONLY")
    assert b"not allowed from read-only scripts" in leader("EVAL_RO", SET, 1, "k")
    assert b"not allowed from read-only scripts" in leader("EVAL", f"#!lua flags=no-writes\n{SET}", 1, "k")


def test_roles_apply_inside_scripts(start_leader, connect, tmp_path):
    known = {role: tokens.create(tmp_path / "tokens", role) for role in tokens.ROLES}
    conn = connect(start_leader(token_file=tmp_path / "tokens"))
    assert conn("EVAL", "return 1", 0).startswith(b"-NOAUTH")
    conn("AUTH", known["read"])
    assert conn("EVAL", GET, 1, "s:role") == b"$-1"
    assert conn("EVAL", SET, 1, "s:role").startswith(b"-NOPERM")
    assert b"use a write token" in conn("EVAL", HOSTILE[0], 0)
    assert conn("SCRIPT", "FLUSH").startswith(b"-NOPERM")
    assert b"not allowed from script" in conn("EVAL", "return redis.call('auth', ARGV[1])", 0, known["write"])
    conn("AUTH", known["write"])
    assert conn("EVAL", SET, 1, "s:role") == b"+OK"


def test_a_pipeline_can_use_the_script_that_it_has_just_sent(conn):
    script = "return redis.call('incr', 's:piped')"
    conn.send(encoded("EVAL", script, 0) + encoded("EVALSHA", hashlib.sha1(script.encode()).hexdigest().upper(), 0))
    assert (conn.line(), conn.line()) == (b":1", b":2")


def test_the_cache_drops_the_least_recently_used_script(start_leader, connect):
    conn, shas = connect(start_leader()), []
    for number in range(CACHE_BYTES // 120_000 + 1):
        shas.append(conn("SCRIPT", "LOAD", f"return {number} --{'x' * 120_000}")[-40:])
        assert conn("EVALSHA", shas[0], 0) == b":0"
    assert conn("SCRIPT", "EXISTS", *shas[:3]) == b"*3\r\n:1\r\n:0\r\n:1"
    assert conn("EVALSHA", shas[1], 0).startswith(b"-NOSCRIPT")


def test_one_off_scripts_leave_the_cache_and_the_state_before_those_that_are_called_by_name(start_leader, connect):
    conn = connect(served := start_leader())
    sources = [f"{SET} --{number} {'x' * 120_000}" for number in range(CACHE_BYTES // 120_000 + 3)]
    shas = [hashlib.sha1(source.encode()).hexdigest() for source in sources]
    conn("SCRIPT", "LOAD", sources[0])
    assert conn("EVAL", sources[1], 1, "k") == conn("EVALSHA", shas[1], 1, "k") == b"+OK"
    for source in sources[2:]:
        assert conn("EVAL", source, 1, "k") == b"+OK"
    cached = [sha for sha in shas if conn("SCRIPT", "EXISTS", sha).endswith(b":1")]
    assert cached == shas[:2] + shas[5:]
    wait_until(lambda: served.node.replica.log.rows.internal_strings == {SCRIPTS_PREFIX + sha for sha in cached})


def test_keys_in_a_script_sees_its_own_writes(start_leader, connect):
    conn = connect(start_leader())
    fill(conn, 2)
    script = "redis.call('rename', 'k0', 'k2'); return redis.call('keys', 'k*')"
    assert conn("EVAL", script, 0) == b"*2\r\n$2\r\nk1\r\n$2\r\nk2"
    fill(conn, 10_001)
    assert conn("EVAL", "return #redis.call('keys', 'k*')", 0) == b":10001"
    assert conn("EVAL", "redis.call('del', 'k999') return #redis.call('keys', 'k999*')", 0) == b":10"


def test_keys_in_a_script_builds_the_index_and_works_with_it(start_leader, connect):
    served = start_leader()
    conn = connect(served)
    fill(conn, 20_000)
    assert conn("EVAL", "return #redis.call('keys', 'k1999*')", 0) == b":11"
    wait_until(lambda: served.node.replica.log.rows.is_sorted, "the index")
    assert conn("EVAL", "redis.call('set', 'x1', 1) return redis.call('keys', 'x?')", 0) == b"*1\r\n$2\r\nx1"
