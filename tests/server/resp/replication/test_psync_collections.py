"""PSYNC with collections: real Redis and Valkey servers load the RDB file, and follow the commands."""

import math
import random
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
import redis

from retinue.core.entries import Row
from retinue.core.keyspace.collection import HASH, LIST, SET, ZSET
from retinue.core.keyspace.names import POP_RECEIPTS_NAME, Names
from retinue.server.resp.replication import rdb
from retinue.server.resp.replication.translation import Translator
from tests.collection_rows import collection_row, patch_row, stream_row
from tests.server.resp.psync import REDIS, VALKEY, everything, external_server, path_of, port_of
from tests.server.resp.serving import Raw, encoded
from tests.serving import Cluster, wait_until

IN_2096 = 4_000_000_000_123
TOP = (1 << 64) - 1
STRICT = {"sanitize-dump-payload": "yes", "enable-debug-command": "yes"}


@pytest.fixture(params=[VALKEY, REDIS])
def server(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[redis.Redis]:
    with external_server(request.param, tmp_path, **STRICT) as client:
        yield client


def reload(server: redis.Redis, content: bytes) -> None:
    config = server.config_get("d*")
    Path(config["dir"], config["dbfilename"]).write_bytes(rdb.HEAD + content + rdb.END)
    server.execute_command("DEBUG", "RELOAD", "NOSAVE")


def perform(conn: Raw, commands: bytes) -> None:
    conn.send(commands + encoded("PING"))
    while (line := conn.line()) != b"+PONG":
        assert not line.startswith(b"-")


def test_a_server_loads_every_type_at_the_borders_of_the_encodings(server: redis.Redis) -> None:
    sizes = (0, 63, 64, 125, 126, 4095, 4096, 16_377, 16_379, 2_097_145, 2_097_147)
    ids = [(0, 1), (0, 200), (1, 0), (40_000, 5), (1 << 40, TOP), (TOP, 0)]
    streams = {
        "sizes": {(size, 1): [b"f", b"x" * size, b"7", b"-1"] for size in sizes},
        "ids": {id_: [b"f", b"v"] for id_ in ids},
        "long": {(5, number): [b"n", b"%d" % number] for number in range(1000)},
        "wide": {(1, 1): [b"%d" % number for number in range(70_000)]},
        "emptied": {},
        "postponed": {(1, number): [b"f", bytes(16_378)] for number in range(9)},
        "also postponed": {(1, 1): [bytes(2_097_146), b"v"]},
    }
    scores = {b"low": -math.inf, b"tenth": 0.1, b"high": math.inf}
    rows = {key: stream_row(entries, (TOP, 7)) for key, entries in streams.items()} | {
        "hash": collection_row(HASH, {b"": b"\xff", b"f": b""}, expires_ms=IN_2096),
        "set": collection_row(SET, {b"1": b"", b"a": b""}),
        "zset": collection_row(ZSET, scores),
        "list": collection_row(LIST, {at: b"%d" % at for at in range(-1000, 1000)}),
        POP_RECEIPTS_NAME: collection_row(HASH, {b"id": b"job"}, expires_ms=1),
    }
    translator = Translator(Names())
    content = b"".join(rdb.rdb_chunks(rows.items(), Names(), translator))
    assert POP_RECEIPTS_NAME.encode() not in content
    reload(server, content)
    with closing(Raw(port_of(server))) as conn:
        perform(conn, b"".join(translator.postponed()))
    expected = {
        b"hash": ((b"hash", {b"": b"\xff", b"f": b""}), IN_2096),
        b"set": ((b"set", {b"1", b"a"}), -1),
        b"zset": ((b"zset", [*scores.items()]), -1),
        b"list": ((b"list", [b"%d" % at for at in range(-1000, 1000)]), -1),
    }
    for key, entries in streams.items():
        read = [(b"%d-%d" % id_, dict(zip(words[::2], words[1::2], strict=True))) for id_, words in entries.items()]
        expected[key.encode()] = ((b"stream", (read, read[::-1])), -1)
    assert everything(server) == expected
    assert {server.xadd(key, {"f": "v"}, f"{TOP}-*") for key in streams} == {b"%d-8" % TOP}


def test_a_file_alone_has_every_stream_as_valkey_reads_it(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    words = [bytes(16_378), bytes(2_097_146)]
    chunks = rdb.rdb_chunks([("x", stream_row({(1, 1): words}, (1, 1)))], Names(), None)
    with external_server(VALKEY, tmp_path, **STRICT) as server:
        reload(server, b"".join(chunks))
        assert server.xrange("x") == [(b"1-1", {words[0]: words[1]})]
    assert "needs Valkey 9.1" in caplog.text


def test_a_large_collection_is_encoded_in_small_slices() -> None:
    rows = {
        "list": collection_row(LIST, dict.fromkeys(range(10_000), b"")),
        "stream": stream_row({(1, number): [b"f", b"v"] for number in range(10_000)}, (2, 0)),
    }
    for row, least in zip(rows.items(), (20, 40), strict=True):
        assert len([*rdb.rdb_chunks([row], Names(), None)]) > least


def test_any_patch_of_a_list_is_translated(server: redis.Redis) -> None:
    rng, translator, model = random.Random(1), Translator(Names()), {}
    with closing(Raw(port_of(server))) as conn:
        for version in range(1, 250):
            changes = {rng.randrange(-12, 12): rng.choice((None, None, b"a", b"b", b"%d" % version)) for _ in range(9)}
            if version % 7 == 0:
                changes = dict.fromkeys(model) | changes
            is_fresh, expires_ms = version % 31 == 0, rng.choice((0, IN_2096))
            row = patch_row(LIST, changes, version, expires_ms, is_fresh=is_fresh)
            model = {at: value for at, value in (({} if is_fresh else model) | changes).items() if value is not None}
            if version % 43 == 0:
                row, model = Row(version, 0, b"", deleted=True), {}
            perform(conn, b"".join(translator.translate([("list", row)])))
            expected = ((b"list", [model[at] for at in sorted(model)]), expires_ms or -1)
            assert everything(server) == ({b"list": expected} if model else {})


def test_a_queue_needs_only_pushes_and_trims() -> None:
    translator = Translator(Names())
    translator.add_positions("q", [0, 1, 2])
    changes = [("q", patch_row(LIST, {-1: b"a", -2: b"b", 2: None, 3: None}))]
    commands = [("MULTI",), ("LTRIM", "q", 0, -2), ("LPUSH", "q", "a", "b"), ("PERSIST", "q"), ("EXEC",)]
    assert b"".join(translator.translate(changes)) == b"".join([encoded(*words) for words in commands])


# Keys: h, s, z, l and x by type, k of any. v is a value, i an index, n a count, and ID a low id of a stream.
LOAD = """HSET h v v v v; HDEL h v; HINCRBY h v i; SADD s v v; SREM s v; SPOP s; SMOVE s s v;
ZADD z i v i v; ZADD z INF v; ZINCRBY z 0.1 v; ZREM z v; ZPOPMIN z; ZREMRANGEBYRANK z i i;
LPUSH l v v v; RPUSH l v v v; LPOP l; RPOP l n; LSET l i v; LREM l i v; LTRIM l 1 -2; LINSERT l BEFORE v v;
LINSERT l AFTER v v; LMOVE l l LEFT RIGHT; RPOPLPUSH l l; BRPOP l 0.001;
XADD x * v v; XADD x MAXLEN n * v v v v; XTRIM x MAXLEN n; XADD x ID v v; XDEL x ID"""
RARE = "DEL k; SUNIONSTORE k s s; SET k v; RENAME k k; COPY k k REPLACE; PEXPIRE k 600000; PERSIST k; PEXPIRE k 3"


def random_command(rng: random.Random) -> list[bytes | str | int]:
    def word(name: str) -> bytes | str | int:
        if name in "hszlxk":
            return f"{rng.choice('hszlx') if name == 'k' else name}{rng.randrange(3)}"
        choices = {"v": (b"", b"\xff\r\n", *"abcdef123"), "i": range(-4, 5), "n": range(4), "ID": range(1, 9)}
        return rng.choice(choices.get(name, [name]))

    return [*map(word, rng.choice((RARE if rng.random() < 0.04 else LOAD).split(";")).split())]


def load(port: int, seed: int, is_synced: threading.Event) -> None:
    """Send pipelines and transactions, whose patches merge, until 40 after the full sync."""
    rng, rounds = random.Random(seed), 40
    with closing(Raw(port)) as conn:
        while rounds:
            commands = [random_command(rng) for _ in range(rng.randrange(1, 12))]
            if rng.random() < 0.3:
                commands = [["MULTI"], *commands, ["EXEC"]]
            conn.send(b"".join([encoded(*words) for words in commands]))
            for words, reply in [(words, conn.reply()) for words in commands]:
                assert b"unknown command" not in reply
                if reply.startswith(b"-WRONGTYPE"):  # Else most commands would soon fail.
                    conn("DEL", words[1])
            rounds -= is_synced.is_set()


@pytest.mark.parametrize("times", [1, pytest.param(40, marks=pytest.mark.slow)])
def test_a_server_follows_a_random_load_without_a_resync(new_cluster: Cluster, server: redis.Redis, times: int) -> None:
    port, is_synced, links = new_cluster.leader.resp.port, threading.Event(), set()
    with redis.Redis(port=port) as ours, ThreadPoolExecutor() as pool:
        ours.rpush("l0", *range(2000))
        for turn in range(times):
            loads = [pool.submit(load, port, 3 * turn + number, is_synced) for number in range(3)]
            try:
                wait_until(lambda: turn or ours.dbsize() > 10)  # noqa: B023
                server.replicaof("127.0.0.1", new_cluster.followers[0].resp.port)
                wait_until(lambda: server.info("replication")["master_link_status"] == "up")
                links.add(server.client_list("master")[0]["id"])
            finally:
                is_synced.set()
            for each in loads:
                each.result()
            assert_caught_up(server, ours)
        assert links == {server.client_list("master")[0]["id"]}
        assert server.info("stats")["unexpected_error_replies"] == 0


def assert_caught_up(server: redis.Redis, ours: redis.Redis) -> None:
    wait_until(lambda: all(not 0 <= ours.pttl(key) < 10 for key in ours.scan_iter()), "the brief keys have expired")
    marker = b"%d" % ours.incr("marker")
    wait_until(lambda: server.get("marker") == marker)
    assert everything(server) == everything(ours)


def test_a_saved_file_passes_the_check_of_redis(new_cluster: Cluster, tmp_path: Path) -> None:
    programs, port, is_synced = path_of(REDIS).parent, new_cluster.leader.resp.port, threading.Event()
    is_synced.set()
    load(port, 0, is_synced)
    subprocess.run([programs / "redis-cli", "-p", str(port), "--rdb", tmp_path / "all.rdb"], check=True, timeout=60)
    assert b"RDB looks OK" in subprocess.check_output([programs / "redis-check-rdb", tmp_path / "all.rdb"], timeout=60)
