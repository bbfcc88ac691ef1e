"""A value that a client gives as bytes is read as bytes, and text as text, on every path."""

import json
import struct
from itertools import islice

import pytest

from retinue import Client, cli
from retinue.core.entries import Change, Encoding, Kind
from retinue.server.backup.restoring import restore_into
from retinue.server.backup.salvage.saving import salvage
from tests.releases.recorded import serving
from tests.releases.workload import connect, own_copy
from tests.waiting import wait_until

pytestmark = pytest.mark.main

VALUES = {
    "ascii": b"abc",
    "binary": b"\xff\0",
    "empty": b"",
    "empty text": "",
    "json": b'{"a":1}',
    "long": "grüß".encode() * 200_000,
    "number": 7,
    "packed": struct.pack(">I", 7),
    "text": "abc",
}
BYTES = {"Content-Type": "application/octet-stream"}


def write_in_every_way(client):
    """Write `VALUES` in each way, and return what the keys must hold."""
    for key, value in VALUES.items():
        client.put(f"put/{key}", value)
        client.put(f"conditional/{key}", value, if_absent=True)
        client.put(f"ttl/{key}", value, ttl=600)
        client.put(f"renewed/{key}", value)
        client.renew(f"renewed/{key}", ttl=600)
    client.batch({f"batch/{key}": value for key, value in VALUES.items()})
    client.batch({f"ttl batch/{key}": value for key, value in VALUES.items()}, ttl=600)
    ways = "put", "conditional", "ttl", "renewed", "batch", "ttl batch"
    return {f"{way}/{key}": value for way in ways for key, value in VALUES.items()}


def url_of(served):
    return f"http://127.0.0.1:{served.http.port}"


@pytest.fixture
def leader(start_leader):
    return start_leader(resp=True)


@pytest.fixture
def client(leader):
    with Client(url_of(leader)) as opened:
        yield opened


def test_reads_scans_and_watches_keep_the_type(client):
    expected = write_in_every_way(client)
    assert {key: client.get(key).value for key in expected} == expected
    assert {item.key: item.value for item in client.scan()} == expected
    changes = islice(client.watch(since=0), len(expected) + len(VALUES))
    assert {change.key: change.value for change in changes} == expected


@pytest.mark.parametrize("kind", [bytearray, memoryview])
def test_other_buffers_come_back_as_bytes(client, kind):
    client.put("put", kind(b"abc"))
    client.batch({"batch": kind(b"abc")})
    assert [item.value for item in client.scan()] == [b"abc", b"abc"]


def test_replication_snapshots_and_restarts_keep_the_type(nodes):
    nodes.settings |= {"log_retention": 1, "failover_ms": 0}
    nodes.start(2, 1, 0)
    nodes.wait_for(2)
    nodes.stop(2)
    with Client(nodes.url(0)) as client:
        expected = write_in_every_way(client)
        version = nodes[0].last_version

        def is_compacted():
            client.put("put/long", VALUES["long"])
            return nodes.status(0)["floor"] >= version

        wait_until(is_compacted, "node 2 needs a snapshot")
    nodes.start(2)
    wait_until(lambda: nodes.status(2)["floor"] >= version and nodes[2]("GET", "/dump").status == 200)
    wait_until(lambda: own_copy(nodes.ports[1]) == own_copy(nodes.ports[2]) == expected)
    nodes.stop()
    nodes.start(2, 1, 0)
    nodes.wait_for(2)
    assert [own_copy(nodes.ports[number]) for number in range(3)] == [expected] * 3


def test_a_forwarded_write_keeps_the_type(nodes):
    nodes.start(2, 1, 0, forward_writes=True)
    nodes.wait_for(2)
    wait_until(lambda: nodes[1]("PUT", "/kv/k", b"abc", BYTES).status == 200)
    assert own_copy(nodes.ports[0]) == {"k": b"abc"}


@pytest.mark.parametrize("source", ["backup", "salvage"])
def test_a_restore_keeps_the_type(nodes, source, tmp_path):
    file = tmp_path / "saved.jsonl"
    nodes.start(0, followers=(), write_quorum=0)
    with Client(nodes.url(0)) as client:
        expected = write_in_every_way(client)
    if source == "backup":
        assert cli.main(["backup", str(file), "--url", nodes.url(0)]) == 0
    else:
        nodes.stop()
        salvage(nodes.directory(0), file)
    records = {record.get("key"): record for record in map(json.loads, file.read_bytes().splitlines())}
    assert (records["put/ascii"]["base64"], records["put/text"]["text"]) == ("YWJj", "abc")
    restore_into(tmp_path / "restored", file, nodes=1, write_quorum=0)
    with serving(nodes.host, tmp_path / "restored") as port:
        assert own_copy(port) == expected


@pytest.mark.parametrize(
    ("method", "path", "body", "headers"),
    [
        ("PUT", "/kv/k", b"abc", BYTES),
        ("PUT", "/kv/k", b"abc", {"Content-Type": "Application/Octet-Stream ; padding=0"}),
        ("PUT", "/kv/k", {"value": "YWJj", "encoding": "base64"}, None),
        ("POST", "/set", {"key": "k", "value": "YWJj", "encoding": "base64"}, None),
    ],
)
def test_http_shows_bytes_as_base64(leader, method, path, body, headers):
    documents = [leader(method, path, body, headers).json()]
    documents += [leader("GET", each).json() for each in ("/kv/k", "/get/k", "/read?key=k")]
    documents += [leader("GET", "/dump").json()["k"], leader("GET", "/all").json()["data"]["k"]]
    assert {(each["value"], each["encoding"]) for each in documents} == {("YWJj", "base64")}
    assert leader("GET", "/kv/k", headers={"Accept": "application/octet-stream"}).body == b"abc"
    (preview,) = leader("GET", "/previews").json()["items"]
    assert (preview["type"], preview["value"]) == ("string", "abc")


def test_a_provisional_entry_keeps_the_type(nodes):
    nodes.start(2, 1, 0)
    nodes.wait_for(followers=2)
    nodes.stop(0, 2)
    nodes.send("POST", "/replicate", {"key": "k", "value": "YWJj", "encoding": "base64"}, number=1).checked()
    assert nodes[1]("GET", "/get/k").json()["value"] == "YWJj"


def test_bytes_that_look_like_json_may_replace_a_collection(leader, client):
    with connect(leader.http.port) as redis:
        redis.hset("k", "field", "value")
    client.put("k", b"{}", if_version=client.get("k").version)
    assert client.get("k").value == b"{}"


def test_a_redis_client_sees_a_plain_string(leader, client):
    client.put("k", b"abc")
    with connect(leader.http.port) as redis:
        assert (redis.get("k"), redis.mget("k"), redis.strlen("k")) == (b"abc", [b"abc"], 3)
        assert (redis.type("k"), redis.object("encoding", "k")) == (b"string", b"raw")
        assert [redis.scan(_type=name)[1] for name in ("string", "stream")] == [[b"k"], []]
        assert redis.eval("return redis.call('get', KEYS[1])", 1, "k") == b"abc"


@pytest.mark.parametrize(
    ("command", "key", "expected"),
    [
        ("APPEND k 3", "k", b"123"),
        ("SETRANGE k 1 x", "k", b"1x"),
        ("INCR k", "k", b"13"),
        ("INCRBYFLOAT k 0.5", "k", b"12.5"),
        ("EXPIRE k 60", "k", b"12"),
        ("PERSIST k", "k", b"12"),
        ("GETEX k EX 60", "k", b"12"),
        ("RENAME k other", "other", b"12"),
        ("COPY k other", "other", b"12"),
        ("EVAL return(redis.call('append',KEYS[1],3)) 1 k", "k", b"123"),
        ("SET k 12", "k", "12"),
        ("SET k 12 KEEPTTL", "k", "12"),
        ("GETSET k 12", "k", "12"),
    ],
)
@pytest.mark.parametrize("ttl", [None, 600])
def test_a_redis_command_keeps_the_type_unless_it_replaces_the_value(leader, client, command, key, expected, ttl):
    client.put("k", b"12", ttl=ttl)
    with connect(leader.http.port) as redis:
        redis.execute_command(*command.split())
    assert client.get(key).value == expected


def test_a_move_to_another_database_keeps_the_type(leader, client):
    client.put("k", b"abc")
    with connect(leader.http.port) as redis, Client(url_of(leader), db=1) as other:
        assert redis.move("k", 1)
        assert other.get("k").value == b"abc"


@pytest.mark.parametrize(("content", "expected"), [(b"text\n", "text\n"), (b"\0\7", b"\0\7"), (b"\xff", b"\xff")])
def test_a_text_file_is_put_as_text_and_any_file_is_read_unchanged(
    leader, client, content, expected, tmp_path, capfdbinary
):
    (file := tmp_path / "file").write_bytes(content)
    assert cli.main(["put", "k", "--file", str(file), "--url", url_of(leader)]) == 0
    assert client.get("k").value == expected
    capfdbinary.readouterr()
    assert cli.main(["get", "k", "--url", url_of(leader)]) == 0
    assert capfdbinary.readouterr().out == content


def test_a_fingerprint_ignores_the_mark_and_no_other_encoding():
    marked, raw, as_json = (Change(Kind.PUT, "k", b"1", encoding).fingerprint() for encoding in Encoding)
    assert marked == raw != as_json
