"""`retinue export` and `retinue load` against real nodes."""

import gzip
import json
import os
import pty
import random
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis

from retinue import Client, cli
from retinue.cli import loading
from retinue.plumbing.clock import wall_ms
from retinue.plumbing.ports import free_ports
from retinue.plumbing.processes import RETINUE
from retinue.server.http.record_format import ELEMENT_LIMIT
from tests.serving import Cluster, Served
from tests.waiting import wait_until

GOOD = '{"key":"good","value":1}\n'
BACKUP = Path(__file__).parents[1] / "server" / "backup" / "format4.jsonl"
MAX_COUNT = (1 << 63) - 1
VALUES = {
    "text": "é\u2028\n\x00😀",
    "digits": "12",
    "empty": "",
    "binary": b"\xff\x00",
    "bytes": b"valid UTF-8",
    "large": 2**200 + 1,
    "float": 0.1 + 0.2,
    "whole float": 1.0,
    "null": None,
    "true": True,
    "object": {"z": [1, {"base64": "x"}], "a": -0.0},
}


def url_of(served: Served) -> str:
    return f"http://127.0.0.1:{served.client.port}"


def redis_of(served: Served, db: int = 0) -> redis.Redis:
    return redis.Redis(port=served.resp.port, db=db, protocol=2)


def numbered(count: int) -> str:
    return "".join(f'{{"key":"k{number:06}","value":{number}}}\n' for number in range(count))


def stream_line(*elements: object, **head: str) -> str:
    record = {"key": "a", "type": "stream", "last_id": "5-0", "max_deleted_id": "0-0", "entries_added": "5"}
    return json.dumps(record | head | {"value": elements})


def group_parts(id_: str, count: str) -> list[dict[str, object]]:
    return [
        {"type": "group", "group": "g", "last_delivered_id": id_, "entries_read": count},
        {"type": "consumer", "group": "g", "consumer": "c", "seen_ms": 1, "active_ms": 1},
        {"type": "pending", "group": "g", "id": id_, "consumer": "c", "delivered_ms": 1, "deliveries": count},
    ]


@pytest.fixture
def run(capsys):
    """Runs a subcommand, checks its exit code, and returns its output and its errors."""

    def running(where, *words, code=0):
        exit_code = cli.main([*words, "--url", where if isinstance(where, str) else url_of(where)])
        out, err = capsys.readouterr()
        assert exit_code == code, err
        return out, err

    return running


@pytest.fixture
def load(run, tmp_path):
    """Loads a file with this content, and returns all that is printed."""

    def loading(where, content, *words, code=0):
        file = tmp_path / "records.jsonl"
        file.write_bytes(content if isinstance(content, bytes) else content.encode())
        return "".join(run(where, "load", str(file), *words, code=code))

    return loading


def test_a_round_trip_keeps_types_and_expiry(start_leader, run, load):
    source, target = start_leader(), start_leader()
    with Client(url_of(source), db=2) as client:
        for key, value in VALUES.items():
            client.put(key, value, ttl=600 if key in ("bytes", "null") else None)
        before = [(each.key, repr(each.value), each.expires_ms) for each in client.scan()]
    exported, _ = run(source, "export", "--db", "2")
    assert load(target, exported, "--db", "3") == f"Loaded {len(VALUES)} records.\n"
    with Client(url_of(target), db=3) as client:
        assert [(each.key, repr(each.value), each.expires_ms) for each in client.scan()] == before
    assert run(target, "export", "--db", "3")[0] == exported
    assert run(target, "export", "large", "--db", "3")[0] == f'{{"key":"large","value":{2**200 + 1}}}\n'
    assert run(target, "export")[0] == ""


def test_a_round_trip_keeps_collections(start_leader, run, load):
    source, target = start_leader(), start_leader()
    with redis_of(source) as old:
        old.hset("hash", mapping={"a": "1", "base64": b"\xff"})
        old.hset("pairs", b"\xfe", "x")
        old.sadd("set", "a", b"\xff")
        old.zadd("zset", {"a": 0.1, "b": "inf", "c": "-inf"})
        old.rpush("list", *range(30_000), "")
        old.expire("list", 600)
        for id_ in "1-1", "2-1", "3-1":
            old.xadd("stream", {"job": id_}, id=id_)
        old.xdel("stream", "3-1")
        old.xgroup_create("stream", "workers", "0")
        old.xreadgroup("workers", "w1", {"stream": ">"}, count=1)
        old.xgroup_create("no entries", "workers", mkstream=True)
        with redis_of(target) as new:
            new.sadd("set", "replaced")
            load(target, run(source, "export")[0])
            reads = ["HGETALL hash", "HGETALL pairs", "SMEMBERS set", "ZRANGE zset 0 -1 WITHSCORES", "LRANGE list 0 -1"]
            reads += ["PEXPIRETIME list", "XINFO STREAM stream FULL", "DBSIZE"]
            for words in map(str.split, reads):
                assert new.execute_command(*words) == old.execute_command(*words), words
            assert new.xreadgroup("workers", "w2", {"stream": ">"}) == [[b"stream", [(b"2-1", {b"job": b"2-1"})]]]


def random_stream_command(rng: random.Random, key: str) -> str:
    id_, group, consumer, count = rng.randrange(12), rng.choice("gh"), rng.choice("cd"), rng.choice([0, 3, 1 << 62])
    commands = [f"XADD {key} {id_}-* a b", f"XDEL {key} {id_}", f"XTRIM {key} MAXLEN {id_ // 3}"]
    commands += [f"XGROUP CREATE {key} {group} 0 MKSTREAM", f"XGROUP SETID {key} {group} {id_} ENTRIESREAD {count}"]
    commands += [f"XREADGROUP GROUP {group} {consumer} COUNT 2 STREAMS {key} {start}" for start in ">>0"]
    commands += [f"XCLAIM {key} {group} {consumer} 0 {id_} FORCE RETRYCOUNT {rng.choice([count, MAX_COUNT])}"]
    commands += [f"XACK {key} {group} {id_}", f"XGROUP DELCONSUMER {key} {group} {consumer}"]
    return rng.choice(commands)


def test_every_stream_that_commands_make_is_loaded_unchanged(start_leader, run, load):
    served, rng = start_leader(), random.Random(1)
    with redis_of(served) as client, client.pipeline(transaction=False) as pipeline:
        for _ in range(3000):
            pipeline.execute_command(*random_stream_command(rng, f"s{rng.randrange(60)}").split())
        pipeline.execute(raise_on_error=False)
    exported, _ = run(served, "export")
    assert load(served, exported, "--db", "1") == "Loaded 60 records.\n"
    assert run(served, "export", "--db", "1")[0] == exported


def test_the_counts_of_a_loaded_group_cannot_overflow(start_leader, run, load):
    served = start_leader()
    load(served, stream_line(["1-0", ["a", "b"]], ["2-0", ["a", "b"]], *group_parts("1-0", str((1 << 64) - 1))))
    with redis_of(served) as client:
        assert client.xinfo_groups("a")[0]["entries-read"] == MAX_COUNT
        assert client.xpending_range("a", "g", "-", "+", 1, "c")[0]["times_delivered"] == MAX_COUNT
        assert client.xreadgroup("g", "c", {"a": ">"}) == [[b"a", [(b"2-0", {b"a": b"b"})]]]
    assert load(served, run(served, "export")[0]) == "Loaded 1 record.\n"


def test_the_elements_of_a_request_are_counted_before_they_are_converted(start_leader, load):
    served, half = start_leader(), [0] * (ELEMENT_LIMIT // 2 + 1)
    lists = [{"key": "a", "type": "list", "value": half}] * 2
    for records in lists, [lists[0] | {"value": half * 2}], [json.loads(stream_line(["1-0", half * 4]))]:
        assert "50,000 elements" in served("POST", "/records", {"records": records}).json()["detail"]
    densest = json.dumps({"key": "a", "type": "set", "value": [""] * 5000}, separators=(",", ":")) + "\n"
    assert load(served, densest * 25) == "Loaded 25 records.\n"


@pytest.mark.parametrize(
    ("record", "flag"),
    [
        ('"type":"set","value":["a"]', "allows_collections"),
        ('"type":"stream","value":[],"last_id":"1-1","max_deleted_id":"1-1","entries_added":"1"', "allows_groups"),
    ],
)
def test_the_flag_of_a_collection_is_committed_first(start_leader, load, record, flag):
    served = start_leader()
    assert not getattr(served.node.replica.trusted_configuration, flag)
    load(served, f'{{"key":"a",{record}}}')
    assert getattr(served.node.replica.trusted_configuration, flag)


def test_a_loaded_list_wakes_its_waiters(start_leader, load):
    served = start_leader()
    with redis_of(served) as client, ThreadPoolExecutor() as pool:
        pops = [pool.submit(client.blpop, "jobs", 4) for _ in range(2)]
        wait_until(lambda: len(served.node.executor.waiters.get("jobs", ())) == 2)
        load(served, '{"key":"jobs","type":"list","value":["a","b"]}')
        assert {pop.result() for pop in pops} == {(b"jobs", b"a"), (b"jobs", b"b")}


def test_an_export_names_what_it_leaves_out(start_leader, run, load):
    served = start_leader()
    with redis_of(served) as client:
        client.rpush("a/long", *[bytes(1 << 20)] * 4, "x")
        client.execute_command("XADD", "a/wide", "*", *[""] * 2 * (ELEMENT_LIMIT + 1))
        client.mset({"a/text": "1", b"a/\xff": "2"} | {b"b/\xff%d" % number: "" for number in range(11)})
    out, err = run(served, "export", "a/", code=1)
    assert out.splitlines()[:-1] == ['{"key":"a/text","value":"1"}']
    assert "has left out keys: move all keys with `retinue backup`" in load(served, out, code=2)
    assert err.splitlines() == [
        "retinue: Key 'a/long' is a list that has more than 50,000 elements or 4 MiB.",
        "retinue: Key 'a/wide' is a stream that has more than 50,000 elements or 4 MiB.",
        r"retinue: Key 'a/\xff' is not 1 to 1024 bytes of UTF-8.",
        f"The export shows version {served.last_version}.",
        "retinue: The export lacks the keys above, and has all others. `retinue backup` saves every key.",
    ]
    assert "Further keys are not" in run(served, "export", "b/", code=1)[1]


def test_a_load_refuses_a_failed_export(start_leader, run, load):
    out, _ = run(f"127.0.0.1:{free_ports(1)[0]}", "export", code=4)
    assert "Line 2 of" in (message := load(start_leader(), GOOD + out, code=2))
    assert "export them again" in message


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ('{"key":"a","value":}', "not valid JSON"),
        ('{"key":"a","value":1} {"key":"b","value":1}', "Extra data"),
        ('{"key":"a","value":NaN}', "NaN"),
        ('{"key":"a","value":1e999}', "beyond what a double"),
        ('{"key":"a","value":{"x":1,"x":2}}', "duplicate key"),
        ('{"key":"a","value":"\\ud800"}', "lone surrogate"),
        ('{"key":"a","value":1,"\\ud800":1}', "Invalid record"),
        ('{"key":"a","value":' + "[" * 33 + "]" * 33 + "}", "deeper than 32"),
        ('{"key":"a","value":"' + "x" * 2001 + '"}', "larger than 2000 bytes"),
        ('{"key":"a","value":"!","encoding":"base64"}', "not valid base64"),
        ('{"key":"' + "é" * 513 + '","value":1}', "1026 bytes"),
        ('{"key":"\\uffffpop receipts","value":1}', "reserved"),
        ('{"key":7,"value":1}', "$.key"),
        ('{"key":"a"}', "missing required field `value`"),
        ('{"key":"a","value":1,"TTL":5}', "unknown field `TTL`"),
        ('{"key":"a","value":1,"ttl":0}', "$.ttl"),
        ('{"key":"a","value":1,"ttl":5,"expires_ms":9000000000000}', "both"),
        ('{"key":"a","value":1,"expires_ms":1900000000}', "milliseconds since 1970"),
        ('{"key":"a","value":1,"last_id":"1-1"}', "Only a stream"),
        ('{"key":"a","value":null,"type":"set","count":1,"value_omitted":true}', "lacks the elements"),
        ('{"key":"a","type":"set","value":[]}', "no elements"),
        ('{"key":"a","type":"set","value":["YQ=="],"encoding":"base64"}', "cannot have an encoding"),
        ('{"key":"a","type":"hash","value":{"n":1}}', "at `$.value[...]`): give its elements as an object of strings"),
        ('{"key":"a","type":"list","value":["a",1]}', "at `$.value[1]`): give its elements as an array of strings"),
        ('{"key":"a","val', "string starting at character 11"),
        ('{"key":"a","type":"stream","value":[]}', "last_id needs an id"),
        (stream_line(["1-0", ["a", "b"]], ["2-0", ["a", "b"]], entries_added="1"), "entries_added must be from 2"),
        (stream_line(entries_added=str(MAX_COUNT + 1)), "entries_added must be from 0"),
        (stream_line(*group_parts("5-1", "1")), "a pending entry must not be above last_id"),
        (stream_line(max_deleted_id="5-1"), "max_deleted_id must not be above last_id"),
        (stream_line(["1-0", ["a", "b"]], ["1-0", ["a", "c"]]), "entry 1-0 is there twice"),
        ('{"key":"a","type":"zset","value":[["a","nan"]]}', "not a number"),
        ('{"key":"a","type":"list","value":["' + "x" * 2001 + '"]}', "larger than 2000 bytes"),
        ('{"key":"a","type":"list","value":' + json.dumps([""] * 50_001) + "}", "more than 50,000 elements"),
        ('{"key":"a","type":"list","value":' + json.dumps(["x" * 2000] * 2100) + "}", "or 4 MiB"),
        ('{"key":"a","type":"stream","value":[["2-1",["a","b"]]],"last_id":"1-1"}', "Invalid stream"),
        ('"text"', "must be a JSON object"),
    ],
    ids=lambda text: text[:40],
)
def test_a_bad_line_is_refused_before_anything_is_written(start_leader, load, line, reason):
    served = start_leader(value_limit_bytes=2000, batch_limit=1)
    version = served.last_version
    message = load(served, f"{GOOD}{GOOD}\n{line}\n", code=2)
    assert message.startswith("retinue: Line 4 of ")
    assert reason in message
    assert message.endswith(" Nothing was loaded.\n")
    assert served("POST", "/records", f'{{"records":[{line}]}}'.encode()).status in (400, 413, 422)
    assert served.last_version == version


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (GOOD.encode("utf-16")[:-1], "cannot be read to its end"),
        (gzip.compress(numbered(5000).encode(), mtime=0)[:-9], "cannot be read to its end"),
        (
            b"REDIS0011\xfa\x00",
            "is an RDB file: start Redis or Valkey on it, and import its keys with `retinue restore",
        ),
        (b"records.jsonl" + bytes(499), "decrypt or unpack it first"),
        ('{"key":"é","value":1}'.encode("latin-1"), "not valid UTF-8"),
        (f"[{GOOD.strip()}]", "JSON array"),
        (json.dumps(json.loads(GOOD), indent=2), "spans several lines"),
        (BACKUP.read_bytes(), "This is a backup, not an export: start a cluster from it with `retinue restore`"),
        (gzip.compress(BACKUP.read_bytes(), mtime=0), "This is a backup, not an export"),
    ],
    ids=lambda value: value[:20] if isinstance(value, str) else "bytes",
)
def test_another_form_of_file_is_named(alone, load, content, reason):
    assert reason in load(alone, content, code=2)


def test_an_endless_line_is_refused(start_leader, load):
    assert "longer than any record" in load(start_leader(value_limit_bytes=2000), "x" * (28 << 20), code=2)


def test_a_file_may_be_saved_by_an_editor_or_be_a_listing(start_leader, run, load):
    served = start_leader()
    load(served, '\ufeff{"key":"a","value":1,"version":7.0}\r\n\r\n\ufeff  {"key": "b", "value": 2, "ttl": null}')
    assert run(served, "export")[0] == '{"key":"a","value":1}\n{"key":"b","value":2}\n'
    assert load(served, "") == "Loaded 0 records.\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "utf-16-be"])
@pytest.mark.parametrize("packed", [bytes, gzip.compress], ids=["plain", "gzip"])
def test_a_load_reads_every_form_of_text_that_a_restore_reads(start_leader, run, load, encoding, packed):
    served, content = start_leader(), numbered(3000) + '{"key":"é","value":"😀\u2028"}\n'
    assert load(served, packed(content.replace("\n", "\r\n").encode(encoding))) == "Loaded 3,001 records.\n"
    assert run(served, "export")[0] == content


def test_the_node_starts_a_ttl_and_an_expired_record_leaves_no_key(start_leader, load):
    served, before_ms = start_leader(), wall_ms()
    served("PUT", "/kv/old", {"value": 1})
    content = f'{{"key":"new","value":1,"ttl":600}}\n{{"key":"old","value":2,"expires_ms":{before_ms}}}'
    assert json.loads(load(served, content, "--json")) == {"records": 2, "expired": 1}
    (item,) = served("GET", "/kv").json()["items"]
    assert before_ms <= item["expires_ms"] - 600_000 <= wall_ms()


def test_a_repeated_request_takes_effect_once(start_leader):
    served = start_leader()
    request = "POST", "/records", {"records": [{"key": "a", "value": 1, "ttl": 600}]}, {"Idempotency-Key": "once"}
    served(*request).checked()
    served("PUT", "/kv/a", {"value": 2})
    served(*request).checked()
    assert served("GET", "/kv/a").json()["value"] == 2


def test_batches_keep_the_limits_and_the_last_line_of_a_key_wins(start_leader, run, load):
    served = start_leader(batch_limit=3, batch_limit_bytes=200)
    lines = [json.dumps({"key": "a", "value": "x" * size}) for size in [*range(100), 500, 7]]
    load(served, "\n".join(lines))
    assert run(served, "export")[0] == '{"key":"a","value":"xxxxxxx"}\n'
    for records in [{"key": "a", "value": 1}] * 4, [{"key": "a", "value": "x" * 100}] * 2:
        assert "split" in served("POST", "/records", {"records": records}).json()["detail"]


def test_batches_in_flight_share_no_key(host, load):
    cluster = Cluster(host, batch_limit=1)
    try:
        log, content = cluster.leader.node.replica.log, "".join(f'{{"key":"{key}","value":1}}\n' for key in "abcad")
        with ThreadPoolExecutor() as pool, cluster.holding_back():
            loaded = pool.submit(load, cluster.leader, content)
            wait_until(lambda: {*"abc"} <= log.versions_of.keys())
            assert cluster.leader("GET", "/kv/d?read=local").status == 404
        assert loaded.result() == "Loaded 5 records.\n"
    finally:
        cluster.stop()


@pytest.mark.parametrize("fields", [{"value": "x" * 30_000}, {"type": "list", "value": ["x"] * 200}], ids=len)
def test_a_load_that_meets_the_data_limit_reports_how_far_it_got(start_leader, load, monkeypatch, fields):
    monkeypatch.setattr(loading, "BATCHES_IN_FLIGHT", 1)
    served = start_leader(max_data_bytes=1 << 20, batch_limit=2)
    message = load(served, "\n".join(json.dumps({"key": f"k{number}", **fields}) for number in range(100)), code=1)
    assert "max_data_bytes" in message
    count = len(served("GET", "/kv").json()["items"])
    assert f"Lines 1 to {count} are loaded, and later ones up to {count + 2} may be. It is safe to repeat" in message
    assert 30 <= count <= 34


def test_an_interrupted_load_reports_how_far_it_got(host, tmp_path):
    cluster, file = Cluster(host, batch_limit=1), tmp_path / "records.jsonl"
    file.write_text(numbered(5000))
    try:
        words = [*RETINUE, "load", str(file), "--url", cluster.url(0)]
        with subprocess.Popen(words, stderr=subprocess.PIPE, text=True) as process:
            wait_until(lambda: cluster.leader("GET", "/kv/k000050").status == 200)
            process.send_signal(signal.SIGTERM)
            assert "Lines 1 to " in process.communicate()[1]
        assert process.returncode == 130
    finally:
        cluster.stop()


def test_a_pipe_goes_through_followers_and_shows_progress_on_a_terminal(host, start_leader, run, load):
    source, target, content = start_leader(), Cluster(host, forward_writes=True), numbered(15_000)
    load(source, content)
    terminal, screen = pty.openpty()
    try:
        with subprocess.Popen([*RETINUE, "export", "--url", url_of(source)], stdout=subprocess.PIPE) as export:
            words = [*RETINUE, "load", "-", "--url", target.url(1)]
            environ = os.environ | {"TERM": "xterm"}
            with subprocess.Popen(words, stdin=export.stdout, stderr=screen, env=environ) as process:
                shown = b""
                while b"15,000 keys" not in shown:
                    shown += os.read(terminal, 65_536)
        assert (export.returncode, process.returncode) == (0, 0)
        assert run(target.url(2), "export")[0] == content
    finally:
        os.close(terminal)
        os.close(screen)
        target.stop()


def test_a_load_and_an_export_survive_a_failover(retinue_cluster, tmp_path):
    cluster, file, content = retinue_cluster, tmp_path / "records.jsonl", numbered(40_000)
    file.write_text(content)
    url = ["--url", ",".join(cluster.urls)]
    with cluster.client() as client, subprocess.Popen([*RETINUE, "load", str(file), *url]) as process:
        wait_until(lambda: client.get("k000000") is not None)
        (first := cluster.leader).kill()
    assert process.returncode == 0
    first.start()
    with subprocess.Popen([*RETINUE, "export", *url], stdout=subprocess.PIPE, text=True) as process:
        start = process.stdout.readline()  # The export waits in its first page, until the pipe is read.
        cluster.leader.kill()
        assert start + process.stdout.read() == content
    assert process.returncode == 0


@pytest.mark.parametrize(
    ("words", "meant"),
    [
        *[("set a b", "put"), ("SET", "put"), ("import", "load"), ("stauts", "status"), ("member ad", "member add")],
        *[(words, "lab quorum --preset classic") for words in ("perf", "plot", "race", "lab perf")],
    ],
)
def test_an_unknown_subcommand_gets_a_suggestion(capsys, words, meant):
    with pytest.raises(SystemExit) as stopped:
        cli.main(words.split())
    assert stopped.value.code == 2
    assert capsys.readouterr().err.endswith(f"did you mean `retinue {meant}`?\n")
