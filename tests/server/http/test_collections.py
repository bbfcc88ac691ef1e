"""Collections over HTTP, in both clients, in the subcommands and on the live page. No view fails or shows a patch."""

import asyncio
import json
import math
from contextlib import closing
from itertools import islice
from urllib.parse import quote

import pytest

from retinue import AsyncClient, Client
from retinue.cli import main
from retinue.core.keyspace.collection import HASH, LIST, SET, STREAM, ZSET
from retinue.core.keyspace.names import POP_RECEIPTS_NAME
from retinue.core.keyspace.stream_layout import LAST_ID, Cursor, encode_words, id_field
from retinue.errors import EXIT_DONE, EXIT_FAILED, EXIT_VIOLATION, CollectionTooLarge, LockLost, WrongType
from retinue.node.status import previews
from retinue.server.feed.events import TickEvent, WriteEvent
from retinue.server.http.collections import READ_LIMIT_BYTES, READ_LIMIT_ELEMENTS
from tests.server.feed.test_feed import Viewer
from tests.server.http.patches import put_patch
from tests.server.resp.serving import Raw
from tests.serving import WAIT_S, Cluster, event_stream, wait_until

BINARY = {"base64": "/w=="}

# The commands that make a collection, its type, its JSON, and its value in Python.
EXAMPLES = {
    "hash": (["HSET b 2 é \xff a 1"], "hash", {"a": "1", "b": "2", "é": BINARY}, {"a": "1", "b": "2", "é": b"\xff"}),
    "binary-field": (["HSET \xff 1 base64 2"], "hash", [["base64", "2"], [BINARY, "1"]], {"base64": "2", b"\xff": "1"}),
    "lookalike": (["HSET base64 /w=="], "hash", BINARY, BINARY),
    "set": (["SADD b \xff a"], "set", ["a", "b", BINARY], ["a", "b", b"\xff"]),
    "zset": (
        ["ZADD inf a 0.1 c 0.1 b -inf \xff"],
        "zset",
        [[BINARY, "-inf"], ["b", 0.1], ["c", 0.1], ["a", "inf"]],
        [[b"\xff", -math.inf], ["b", 0.1], ["c", 0.1], ["a", math.inf]],
    ),
    "list": (["RPUSH b a b", "LPUSH \xff"], "list", [BINARY, "b", "a", "b"], [b"\xff", "b", "a", "b"]),
    "stream": (
        ["XADD 9-1 f 1 f \xff", f"XADD {2**64 - 1}-0 g 2"],
        "stream",
        [["9-1", ["f", "1", "f", BINARY]], [f"{2**64 - 1}-0", ["g", "2"]]],
        [["9-1", ["f", "1", "f", b"\xff"]], [f"{2**64 - 1}-0", ["g", "2"]]],
    ),
    "empty-stream": (["XADD MAXLEN 0 1-1 f 1"], "stream", [], []),
}


def url_of(served):
    return f"http://127.0.0.1:{served.client.port}"


@pytest.fixture(scope="module")
def nodes(host):
    started = Cluster(host, forward_writes=True)
    yield started
    started.stop()


@pytest.fixture
def redis(nodes):
    with closing(Raw(nodes.leader.resp.port)) as connection:
        connection("FLUSHALL")
        yield connection


@pytest.fixture
def client(nodes):
    with Client(url_of(nodes.leader), timeout_s=WAIT_S) as opened:
        yield opened


@pytest.mark.parametrize("name", EXAMPLES)
def test_a_read_returns_every_element(nodes, redis, client, name):
    commands, type_, as_json, in_python = EXAMPLES[name]
    for command, *words in map(str.split, commands):
        assert redis(command, "k", *[b"\xff" if word == "\xff" else word for word in words])[:1] != b"-"
    found = client.get("k", read="strong")
    assert (found.type, found.value) == (type_, in_python)
    session = f"min_version={found.version}"
    for served in nodes.leader, nodes.followers[0]:
        for path in f"/kv/k?{session}", "/kv/k?read=local", "/get/k", "/read?key=k":
            response = served("GET", path)
            body = response.json()
            assert (body["type"], body["value"], body["count"]) == (type_, as_json, len(as_json))
            assert response.headers["retinue-type"] == type_
    summary = {"value": None, "version": found.version, "type": type_, "count": len(as_json), "value_omitted": True}
    assert nodes.leader("GET", "/kv").json()["items"] == [{"key": "k", **summary}]
    assert nodes.leader("GET", "/kv", None, {"Accept": "application/x-ndjson"}).json() == {"key": "k", **summary}
    dumped = nodes.leader("GET", "/dump").json()
    assert dumped == {"k": summary | {"digest": dumped["k"]["digest"]}}
    assert nodes.followers[0]("GET", "/all").json()["data"] == dumped


def test_a_string_has_no_type_over_http(nodes, redis, client):
    redis("SET", "k", "v")
    response = nodes.leader("GET", "/kv/k")
    assert [*response.json()] == ["key", "value", "version", "node", "role", "committed"]
    assert response.headers["retinue-type"] is None
    assert client.get("k").type == "string"


def test_a_collection_has_no_raw_bytes_and_has_an_etag(nodes, redis):
    redis("HSET", "k", "f", "v")
    refused = nodes.leader("GET", "/kv/k", None, {"Accept": "application/octet-stream"})
    assert (refused.status, refused.json()["type"]) == (409, "urn:retinue:wrong-type")
    cached = {"If-None-Match": nodes.leader("GET", "/kv/k").headers["etag"]}
    assert nodes.leader("GET", "/kv/k", None, cached).status == 304
    redis("HSET", "k", "f", "w")
    assert nodes.leader("GET", "/kv/k", None, cached).json()["value"] == {"f": "w"}


def stream_of(fields):
    return {LAST_ID: id_field(1), id_field(1): encode_words([b"f", b"v"] * fields)}


@pytest.mark.parametrize(
    ("type_", "limit", "elements", "command"),
    [
        (SET, READ_LIMIT_ELEMENTS, lambda count: {b"%d" % number: b"" for number in range(count)}, "SSCAN"),
        (LIST, READ_LIMIT_BYTES, lambda size: {0: bytes(size)}, "LRANGE"),
        (STREAM, READ_LIMIT_ELEMENTS, stream_of, "XRANGE"),
    ],
    ids=["elements", "bytes", "fields"],
)
def test_beyond_the_limit_only_reading_the_elements_fails(host, start_leader, type_, limit, elements, command):
    served = start_leader()
    with Client(url_of(served), timeout_s=WAIT_S) as client:
        host.run(put_patch(served.node, "k", type_, elements(limit)))
        assert client.get("k").value
        host.run(put_patch(served.node, "k", type_, elements(limit + 1)))
        version = client.renew("k", 600).version
        with pytest.raises(CollectionTooLarge, match=command) as refused:
            client.get("k")
        assert refused.value.fields == {"key": "k", "version": version}
        head = served("HEAD", "/kv/k")
        assert (head.status, head.headers["etag"], head.headers["content-length"]) == (200, f'"{version}"', None)
        assert int(head.headers["retinue-expires-ms"]) == client.scan().items[0].expires_ms
        assert len(served("GET", "/dump").body) < 200
        client.delete("k", if_version=version)
        assert client.get("k") is None


def test_a_forwarded_renewal_keeps_the_elements_and_is_applied_once(nodes, redis, client):
    redis("HSET", "k", "f", "v")
    first, retry = (nodes.followers[0]("PATCH", "/kv/k?ttl=600", None, {"Idempotency-Key": "r"}).json() for _ in "12")
    assert (retry["version"], retry["expires_ms"], retry["replayed"]) == (first["version"], first["expires_ms"], True)
    assert "value" not in first
    assert (client.get("k").value, client.get("k").expires_ms) == ({"f": "v"}, first["expires_ms"])
    assert nodes.leader("GET", f"/writes/{first['version']}").json()["keys"] == ["k"]
    client.renew("k", None)
    assert (redis("TTL", "k"), client.get("k").value) == (b":-1", {"f": "v"})
    client.renew("k", 0.001)
    wait_until(lambda: client.get("k") is None and not client.scan())


def test_a_read_modify_write_cannot_replace_a_collection_by_its_json(nodes, redis, client):
    redis("HSET", "k", "f", "v")
    found = client.get("k")
    for value in found.value | {"g": "w"}, [*found.value]:
        with pytest.raises(WrongType, match="'k' is a collection"):
            client.put("k", value, if_version=found.version)
    for condition in {"If-None-Match": "*"}, {"If-Match": f'"{found.version + 1}"'}:
        assert nodes.leader("PUT", "/kv/k", {"value": {}}, condition).status == 412
    assert client.get("k").value == found.value
    replaced = client.put("k", "text", if_version=found.version)
    client.put("k", {"f": "v"}, if_version=replaced.version)
    redis("HSET", "other", "f", "v")
    client.put("other", ["unconditional"])
    assert [item.type for item in client.scan()] == ["string", "string"]


@pytest.mark.parametrize("count", [1, READ_LIMIT_ELEMENTS + 1])
def test_a_lock_never_changes_a_collection(host, start_leader, count):
    served = start_leader()
    with Client(url_of(served), timeout_s=WAIT_S) as client:
        lock = client.lock("k", 600)
        assert lock.acquire()
        version = host.run(put_patch(served.node, "k", LIST, dict.fromkeys(range(count), b"")))
        with pytest.raises(LockLost):
            lock.release()
        assert not client.lock("k").acquire(blocking=False)
        assert [item.version for item in client.scan()] == [version]


def test_a_watch_has_one_event_for_each_version_and_key_and_no_value(nodes, redis, client):
    redis("HSET", "k", "f", "v")
    changes = client.watch(timeout=WAIT_S)
    seen = [next(changes)]
    for command in "MULTI", "HSET k a 1", "DEL k", "HSET k b 2", "HSET k c 3", "SET s 1", "EXEC", "DEL k":
        redis(*command.split())
    seen += [next(changes) for _ in range(3)]
    assert [(each.key, each.type, each.value, each.deleted) for each in seen] == [
        ("k", "hash", None, False),
        ("k", "hash", None, False),
        ("s", "string", "1", False),
        ("k", "string", None, True),
    ]
    assert [*seen[1].answer] == ["key", "version", "epoch", "type"]

    async def read_again():
        async with AsyncClient(url_of(nodes.followers[0]), timeout_s=WAIT_S) as other:
            async for change in other.watch(since=seen[0].version):
                return change, (await other.get("again", read="strong")).value
        return None

    redis("HSET", "again", b"\xff", "v")
    assert asyncio.run(read_again()) == (seen[1], {b"\xff": "v"})


def test_a_blocking_pop_shows_only_as_a_change_of_its_list(nodes, redis, client):
    redis("RPUSH", "k", "first", "second")
    changes = client.watch(since=client.get("k").version, timeout=WAIT_S)
    assert b"first" in redis("BLPOP", "k", 0)
    assert client.get("k").value == ["second"]
    assert [*nodes.leader("GET", "/dump").json()] == [item.key for item in client.scan()] == ["k"]
    redis("SET", "last", 1)
    assert [(each.key, each.type) for each in islice(changes, 2)] == [("k", "list"), ("last", "string")]


def test_pop_receipts_show_nowhere(host, start_leader):
    served = start_leader()
    with event_stream(served, "/events", {}) as events, event_stream(served, "/watch", {}) as watch:
        viewer = Viewer(events)
        viewer.next(TickEvent)
        version = host.run(put_patch(served.node, POP_RECEIPTS_NAME, HASH, {b"1": b"job"}, expires_ms=1))
        assert served("GET", "/kv").json()["items"] == []
        assert served("GET", "/dump").json() == {}
        assert served("GET", "/status").json()["keys"] == 0
        assert served("GET", f"/writes/{version}").json()["keys"] == []
        for method, body in ("GET", None), ("PUT", {"value": 1}), ("DELETE", None):
            assert served(method, f"/kv/{quote(POP_RECEIPTS_NAME)}", body).status == 422
        assert served("POST", "/batch", {"writes": [{"key": POP_RECEIPTS_NAME, "delete": True}]}).status == 422
        with closing(Raw(served.resp.port)) as redis:
            redis("FLUSHALL")
        served("PUT", "/kv/last?trace=1", {"value": 3})
        assert json.loads(next(block["data"] for block in iter(watch.block, {}) if "data" in block))["key"] == "last"
        assert viewer.next(WriteEvent).key == "last"
        assert viewer.next(TickEvent, lambda tick: "3" in tick.keys).keys.rstrip("0") == "3"


def test_on_the_live_page_a_collection_has_the_shade_of_its_last_write(host, start_leader):
    served = start_leader()
    with event_stream(served, "/events", {}) as events:
        viewer, shades = Viewer(events), set()
        viewer.next(TickEvent)
        while len(shades) < 2:
            version = host.run(put_patch(served.node, "canvas/0,0", ZSET, {b"m": 1.0}))
            shades.add(shade := str(viewer.next(WriteEvent, lambda write, v=version: write.v == v).value))
            viewer.next(TickEvent, lambda tick, shade=shade: tick.keys[0] == shade)


def test_the_subcommands_show_the_type(nodes, redis, capsys):
    redis("HSET", "k", "f", b"\xff")
    url = f"--url={url_of(nodes.leader)}"
    assert main(["get", "k", url]) == EXIT_DONE
    assert capsys.readouterr() == ('{"f": {"base64": "/w=="}}\n', "(hash, 1 element)\n")
    assert main(["scan", url]) == EXIT_DONE
    assert capsys.readouterr().out == "k\t(hash, 1 element)\n"
    redis("HSET", "k", "a", bytes(READ_LIMIT_BYTES // 2))
    redis("HSET", "k", "b", bytes(READ_LIMIT_BYTES // 2))
    assert main(["get", "k", url]) == EXIT_FAILED
    assert "HSCAN" in capsys.readouterr().err


def test_verify_finds_one_element_that_differs_in_a_large_collection(host, nodes, redis, capsys):
    for first in range(0, 6000, 500):
        assert redis("HSET", "k", *[word for number in range(500) for word in (first + number, "v")]) == b":500"
    command = ["verify", f"--url={url_of(nodes.leader)}", "--json"]
    assert main(command) == EXIT_DONE
    capsys.readouterr()

    async def damage():
        nodes.followers[1].node.replica.read_local("k").collection.open().put(b"77", b"w")

    host.run(damage())
    assert main([*command, "--quiet=0.01"]) == EXIT_VIOLATION
    (difference,) = json.loads(capsys.readouterr().out)["differences"]
    assert (difference["node"], difference["key"], difference["state"]) == ("follower2", "k", "different")
    assert difference["here"]["value"].startswith("hash of 6000, digest ")


def test_a_stream_shows_its_entries_and_verify_also_compares_its_groups(host, nodes, redis, client, capsys):
    redis("XGROUP", "CREATE", "k", "g", 0, "MKSTREAM")
    for number in range(1, 4):
        redis("XADD", "k", number, "f", "v")
        redis("XREADGROUP", "GROUP", "g", b"%d" % number * (READ_LIMIT_BYTES // 8), "STREAMS", "k", ">")
    redis("XDEL", "k", 2)
    body = nodes.leader("GET", "/kv/k").json()
    assert (body["value"], body["count"]) == ([["1-0", ["f", "v"]], ["3-0", ["f", "v"]]], 2)
    assert (
        nodes.leader("GET", "/kv").json()["items"][0]["count"] == nodes.leader("GET", "/dump").json()["k"]["count"] == 2
    )
    (preview,) = host.run(previews.page(nodes.leader.node, 0, "", None, 10)).items
    assert (preview.value, preview.count) == ("1-0: f v, 3-0: f v", 2)
    command = ["verify", f"--url={url_of(nodes.leader)}", "--json"]
    assert main(command) == EXIT_DONE
    capsys.readouterr()

    async def damage():
        container = nodes.followers[1].node.replica.read_local("k").collection.open()
        container.put(*Cursor(b"g", bytes(16), 3).fields().popitem())

    host.run(damage())
    assert main([*command, "--quiet=0.01"]) == EXIT_VIOLATION
    (difference,) = json.loads(capsys.readouterr().out)["differences"]
    assert (difference["node"], difference["state"]) == ("follower2", "different")
