"""The three limits of a step: what passes by default, and how a step beyond one is refused."""

import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from retinue.errors import SettingsError
from retinue.node.limits import StepLimits, with_envelope
from retinue.plumbing.settings import MIB, Settings
from tests.server.resp.serving import encoded
from tests.waiting import wait_until


def limits_of(memory_mib, **settings):
    limits = StepLimits(Settings(**settings))
    limits.scale(memory_mib * MIB)
    return limits


@pytest.mark.parametrize(
    ("memory_mib", "expected"), [(64, (1, 32, 24)), (1024, (10, 32, 64)), (2048, (20, 64, 128)), (65536, (20, 64, 512))]
)
def test_the_defaults_follow_the_memory(memory_mib, expected):
    limits = limits_of(memory_mib)
    assert (limits.value_bytes // MIB, limits.entry_bytes // MIB, limits.step_bytes // MIB) == expected


def test_a_given_limit_holds_on_any_machine_and_an_entry_holds_its_largest_value_twice():
    for memory_mib, value_bytes in itertools.product((64, 1024, 65536), (10, MIB, 21 * MIB, 64 * MIB)):
        limits = limits_of(memory_mib, value_limit_bytes=value_bytes)
        assert limits.value_bytes == value_bytes
        assert min(limits.entry_bytes, limits.step_bytes) > 2 * with_envelope(value_bytes) * 4 / 3
    assert limits_of(64, entry_limit_bytes=100 * MIB).entry_bytes == 100 * MIB


def test_an_entry_that_cannot_hold_a_value_is_refused_at_the_start():
    with pytest.raises(SettingsError, match="use at least 6291456"):
        Settings(value_limit_bytes="2MiB", entry_limit_bytes="4MiB")
    assert limits_of(64, value_limit_bytes="2MiB", entry_limit_bytes=6291456).entry_bytes == 6291456


@pytest.mark.parametrize("count", [20_000, pytest.param(1_000_000, marks=[pytest.mark.slow, pytest.mark.timeout(600)])])
def test_each_large_step_is_one_entry(start_leader, open_client, count):
    served = start_leader()
    client, members = open_client(served), [b"%d" % number for number in range(count)]
    pairs = [word for member in members for word in (member, member)]
    client.sadd("set", "0")
    for command, reply in [
        (("MSET", *pairs), True),
        (("DEL", *members), count),
        (("HSET", "hash", *pairs), count),
        (("RENAME", "hash", "renamed"), True),
        (("ZADD", "zset", *pairs), count),
        (("ZREMRANGEBYSCORE", "zset", 1, count // 2), count // 2),
        (("RPUSH", "list", *members), count),
        (("LTRIM", "list", 0, count // 2), True),
        (("SADD", "set", *members), count - 1),
        (("SUNIONSTORE", "union", "set"), count),
    ]:
        version = served.last_version
        assert (client.execute_command(*command), served.last_version) == (reply, version + 1), command[0]


def test_an_entry_that_only_its_encoding_makes_too_large_is_refused_alone(start_leader, connect):
    mset = ("MSET", *[word for number in range(100) for word in (number, bytes(4000))])
    conn = connect(start_leader(entry_limit_bytes="1MiB"))
    conn.send(encoded("RPUSH", "q", "before") + encoded(*mset) + encoded("RPUSH", "q", "after"))
    before, refusal, after = conn.reply(), conn.reply(), conn.reply()
    assert (before, after, conn("DBSIZE")) == (b":1\r\n", b":2\r\n", b":1")
    assert b"raise entry_limit_bytes" in refusal
    assert connect(start_leader(entry_limit_bytes="3MiB"))(*mset) == b"+OK"


@pytest.mark.slow
def test_many_clients_put_and_get_the_largest_value_over_http_at_once(start_leader):
    served, headers = start_leader(), {"Content-Type": "text/plain"}
    value = b"v" * served.node.limits.value_bytes
    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(lambda key: served("PUT", f"/kv/{key}", value, headers).status, range(8))) == {200}
        assert all(pool.map(lambda key: value in served("GET", f"/kv/{key}").body, range(8)))


def test_an_http_batch_beyond_the_entry_limit_is_refused(start_leader):
    served, writes = start_leader(entry_limit_bytes="1MiB"), [{"key": key, "value": "v" * 300_000} for key in "abcd"]
    response = served("POST", "/batch", {"writes": writes})
    assert (response.status, "entry_limit_bytes" in response.json()["detail"]) == (413, True)
    assert served("POST", "/batch", {"writes": writes[:2]}).status == 200


@pytest.mark.parametrize(
    "command",
    [
        ("RPUSH", "list", *[bytes(100_000)] * 90),
        ("SRANDMEMBER", "set", -(10**12)),
        ("EVAL", "for i = 1, 1e9 do redis.pcall('set', i, ARGV[1]) end", 0, bytes(100_000)),
        ("EVAL", "for i = 1, 1e9 do redis.pcall('get', i .. ARGV[1]) end", 0, "k" * 900),
        ("EVAL", "for i = 1, 1e9 do redis.pcall('publish', 'c', ARGV[1]) end", 0, bytes(100_000)),
    ],
)
def test_a_step_that_needs_too_much_memory_writes_nothing_and_keeps_its_connection(start_leader, connect, command):
    conn = connect(start_leader(entry_limit_bytes="1MiB"))
    conn("SADD", "set", "a")
    assert b"raise entry_limit_bytes" in conn(*command)
    assert conn("DBSIZE") == b":1"


def test_a_transaction_ends_at_the_limit_on_cpu_time(start_leader, open_client):
    client = open_client(start_leader(step_limit_ms=100))
    for _ in range(50):
        client.rpush("list", *range(1000))
    transaction = client.pipeline().lpop("list")
    for _ in range(2000):
        transaction.lpos("list", "absent")
    with pytest.raises(redis.ResponseError, match="split it, or raise step_limit_ms"):
        transaction.execute()
    assert client.pipeline().lpop("list").lpos("list", "absent").execute() == [b"0", None]


def test_keys_expire_although_their_names_exceed_an_entry(start_leader, open_client):
    client = open_client(start_leader(entry_limit_bytes="1MiB"))
    pipeline, expires_ms = client.pipeline(transaction=False), client.time()[0] * 1000 + 1200
    for number in range(500):
        pipeline.set(b"\1" * 1000 + b"%d" % number, "v", pxat=expires_ms)
    pipeline.execute()
    wait_until(lambda: client.dbsize() == 0)


def test_a_pipeline_that_exceeds_the_sockets_both_ways_is_served_before_its_client_reads(start_leader, open_client):
    served = start_leader()
    pipeline, words = open_client(served).pipeline(transaction=False), [b"%05d" % n * 2000 for n in range(4000)]
    for word in words:
        pipeline.echo(word)
    assert pipeline.execute() == words
    assert not served.resp.spools
