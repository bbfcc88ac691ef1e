"""`max_data_bytes`: which writes are refused, over both protocols, and where the size and the limit show."""

import asyncio
import logging
from contextlib import closing

import pytest

from retinue import Client, errors
from retinue.cli import main
from retinue.core.entries import Change, Kind, RichValue
from retinue.core.events import Condition, LinkDown, Outcome, Reason
from retinue.core.keyspace.table import KEY_OVERHEAD_BYTES, TTL_OVERHEAD_BYTES
from retinue.node.writes.commands import Renewal
from retinue.node.writes.data_limit import NEAR_BYTES
from tests.core.cluster import Cluster, silent
from tests.core.parts import FOLLOWERS, L
from tests.node.writes.test_executor import Harness, put
from tests.server.resp.serving import Raw, encoded
from tests.serving import Cluster as ServedCluster
from tests.serving import lone_leader
from tests.waiting import wait_until

VALUE = "v" * 837
KEY_BYTES = KEY_OVERHEAD_BYTES + len("k00") + len(VALUE)
KEYS = 20
LIMIT = KEYS * KEY_BYTES
OOM = b"-OOM command not allowed when used memory > 'maxmemory'."


def fill(conn):
    for number in range(KEYS):
        assert conn("SET", f"k{number:02}", VALUE) == b"+OK"


@pytest.fixture
def full(start_leader):
    """A leader whose data is exactly at its limit, and a Redis connection to it."""
    served = start_leader(max_data_bytes=LIMIT)
    conn = Raw(served.resp.port)
    fill(conn)
    yield served, conn
    conn.close()


def test_redis_writes_that_add_data_are_refused(full):
    served, conn = full
    for command in ("SET new v", "INCR new", "APPEND k00 v", "MSET k00 v a 1 b 1 c 1 d 1 e 1 f 1", "SET new v EX 9"):
        assert conn(*command.split()).startswith(OOM), command
    assert conn("SET", "large", "v" * 20_000).startswith(OOM)
    assert conn("SET", "k00", "é" * len(VALUE)).startswith(OOM), "bytes count, not characters"
    assert served.node.memory.data_bytes == LIMIT
    assert conn("SET", "k00", VALUE.upper()) == b"+OK"
    assert conn("EXPIRE", "k01", 1000) == b":1"
    assert served.node.memory.data_bytes == LIMIT + TTL_OVERHEAD_BYTES
    assert conn("PEXPIRE", "k01", 1) == b":1"
    wait_until(lambda: served.node.memory.data_bytes == LIMIT - KEY_BYTES, "expiry goes on")
    assert conn("SET", "new", VALUE) == b"+OK"


def test_a_pipeline_goes_on_after_a_refusal(full):
    _, conn = full
    commands = [("SET", "one", VALUE), ("DEL", "k00"), ("SET", "two", VALUE), ("SET", "k00", VALUE), ("STRLEN", "two")]
    conn.send(b"".join(encoded(*command) for command in commands))
    assert [conn.reply()[:4] for _ in commands] == [b"-OOM", b":1\r\n", b"+OK\r", b"-OOM", b":837"]


def test_a_pipeline_of_sets_stops_at_the_limit(start_leader):
    served = start_leader(max_data_bytes=LIMIT)
    conn = Raw(served.resp.port)
    conn.send(b"".join(encoded("SET", f"k{number:02}", VALUE) for number in range(KEYS + 5)))
    assert [conn.reply()[:3] for _ in range(KEYS + 5)] == [b"+OK"] * KEYS + [b"-OO"] * 5
    conn.close()


def test_a_transaction_is_all_or_nothing(full):
    _, conn = full

    def transaction(*commands):
        for command in (("MULTI",), *commands):
            conn(*command)
        return conn("EXEC")

    assert transaction(("DEL", "k00"), ("SET", "one", VALUE), ("SET", "two", VALUE)).startswith(OOM)
    assert (conn("EXISTS", "k00"), conn("EXISTS", "one", "two")) == (b":1", b":0")
    assert transaction(("SET", "one", VALUE), ("DEL", "k00")) == b"*2\r\n+OK\r\n:1"


def test_http_writes_that_add_data_are_refused(full):
    served, _ = full
    response = served("PUT", "/kv/new", {"value": "v"})
    problem = response.json()
    assert (response.status, problem["outcome"], problem["key"]) == (507, "not_written", "new")
    assert "max_data_bytes" in problem["detail"]
    assert response.headers["retry-after"] is None
    with Client(served.http.url) as client:
        with pytest.raises(errors.DataLimitReached):
            client.put("new", "v")
        client.delete("k00")
        first = client.put("new", VALUE, request_id="once")
        client.delete("new")
        client.put("k00", VALUE)
        assert client.put("new", VALUE, request_id="once").version == first.version
    assert served.node.memory.data_bytes == LIMIT


def test_the_size_and_the_limit_show(full, capsys):
    served, conn = full
    status = served("GET", "/status").json()
    assert (status["data_bytes"], status["max_data_bytes"]) == (LIMIT, LIMIT)
    assert {b"maxmemory:%d" % LIMIT, b"used_memory_dataset:%d" % LIMIT} <= set(conn("INFO", "memory").split())
    assert conn("CONFIG", "GET", "maxmemory").endswith(b"\r\n%d" % LIMIT)
    metrics = served("GET", "/metrics").body.decode().splitlines()
    assert {f"retinue_data_bytes {LIMIT}.0", f"retinue_max_data_bytes {LIMIT}.0"} <= set(metrics)
    assert main(["status", "--url", served.http.url]) == 0
    assert "MiB (max_data_bytes), 100%" in capsys.readouterr().out


def test_the_default_shows_and_zero_turns_the_limit_off(alone, start_leader):
    assert alone("GET", "/config").json()["max_data_bytes"] == alone("GET", "/status").json()["max_data_bytes"] > 0
    unlimited = start_leader(max_data_bytes=0)
    assert unlimited("PUT", "/kv/k", {"value": "v"}).status == 200
    assert unlimited("GET", "/status").json()["max_data_bytes"] == 0


def test_each_crossing_of_80_percent_is_logged_once(host, caplog, full):
    served, conn = full

    async def tick():
        served.node.executor.tick()

    def warnings():
        host.run(tick())
        records = [*caplog.get_records("setup"), *caplog.records]
        return sum(record.levelno == logging.WARNING and "max_data_bytes" in record.message for record in records)

    assert (warnings(), warnings()) == (1, 1)
    conn("DEL", *[f"k{number:02}" for number in range(10)])
    assert warnings() == 1
    fill(conn)
    assert (warnings(), warnings()) == (2, 2)


def test_data_above_the_limit_opens(host, tmp_path):
    stored = {"memory": False, "data_dir": tmp_path, "synchronous": "OFF", "min_free_bytes": 0}
    served = lone_leader(host, **stored)
    for key in "ab":
        served("PUT", f"/kv/{key}", {"value": VALUE})
    host.stop(served)
    served = lone_leader(host, max_data_bytes=500, **stored)
    assert served("PUT", "/kv/c", {"value": "v"}).status == 507
    assert served("GET", "/kv/a").json()["value"] == VALUE
    assert served("PUT", "/kv/a", {"value": "shorter"}).status == served("DELETE", "/kv/b").status == 200
    assert served("PUT", "/kv/c", {"value": "v"}).status == 200
    host.stop(served)


def test_followers_replicate_above_their_limit(host):
    cluster = ServedCluster(host, max_data_bytes=1)
    cluster.leader.node.executor.data_limit.max_bytes = 0
    assert cluster.leader("PUT", "/kv/k", {"value": VALUE}).json()["acks"] == 2
    assert cluster.followers[0]("PUT", "/kv/k", {"value": VALUE}).status == 403
    cluster.stop()


# --- step by step ---


def limited(max_bytes, cluster=None):
    harness = Harness(cluster or Cluster())
    harness.executor.data_limit.max_bytes = max_bytes
    harness.executor.tick()
    return harness


def test_pending_writes_count():
    harness = limited(2 * KEY_BYTES, silent())
    commands = []
    for number in range(3):
        commands.append(harness.submit(put(f"k{number:02}", VALUE)))
        harness.run_pass()
        harness.executor.tick()
    assert [command.result and command.result.reason for command in commands] == [None, None, Reason.DATA_LIMIT]


def test_a_refused_command_leaves_the_rest_of_its_batch():
    harness = limited(2 * KEY_BYTES)
    contents = [VALUE, VALUE * 2, RichValue(VALUE, expires_ms=1 << 50), VALUE]
    commands = [harness.submit(put(f"k{number:02}", content)) for number, content in enumerate(contents)]
    assert harness.run_pass() == [[("k00", VALUE), ("k03", VALUE)]]
    assert [command.result.reason for command in commands] == [Reason.OK, *[Reason.DATA_LIMIT] * 2, Reason.OK]
    assert harness.executor.queue.pending == 0


def test_a_retry_in_the_pass_of_its_first_attempt_gets_that_result():
    harness = limited(2 * KEY_BYTES)
    first = harness.solo("k00", value=VALUE.encode(), request_id="once")
    harness.solo("k01", value=VALUE.encode())
    retry = harness.solo("k00", value=VALUE.encode(), request_id="once")
    harness.run_pass()
    assert (retry[0].outcome, retry[0].version) == (Outcome.COMMITTED, first[0].version)


def test_the_fast_path_closes_only_near_the_limit_and_opens_again():
    harness = limited(NEAR_BYTES + 96 * KEY_BYTES)
    keys = [f"k{number:02}" for number in range(100)]
    taken = [key for key in keys if harness.executor.fast_paths.try_put(key, VALUE, len(key + VALUE), lambda _: None)]
    assert len(taken) == 96
    harness.executor.tick()
    assert not harness.executor.fast_paths.try_put("new", VALUE, len(VALUE), lambda _: None), (
        "the open batch still counts"
    )
    harness.run_pass()
    harness.submit(*[put(key, None) for key in taken])
    harness.run_pass()
    harness.executor.tick()
    harness.fast("new")


def test_a_full_leader_without_a_quorum_reports_the_quorum():
    harness = limited(1)
    for name in FOLLOWERS:
        harness.cluster.handle(L, LinkDown(name))
    results = harness.solo("k")
    harness.run_pass()
    assert results[0].reason is Reason.NO_QUORUM


def test_the_renewal_of_a_collection_makes_no_room(host, start_leader):
    served = start_leader(max_data_bytes=LIMIT)
    with closing(Raw(served.resp.port)) as conn:
        assert conn("HSET", "hash", "field", VALUE * (KEYS - 2)) == b":1"

    async def in_one_step():
        put_large = served.node.write((Change(Kind.PUT, "new", VALUE.encode() * 10),), batch=True)
        conditions = {"hash": Condition(present=True)}
        renewal = served.node.write((Change(Kind.PUT, "hash"),), conditions=conditions, solo_class=Renewal)
        return await asyncio.gather(renewal, put_large, return_exceptions=True)

    renewed, refused = host.run(in_one_step())
    assert renewed.result.outcome is Outcome.COMMITTED
    assert isinstance(refused, errors.DataLimitReached)
