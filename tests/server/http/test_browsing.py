"""The routes of the data view: previews of all kinds of keys, one key on one node, and the keyspace."""

from contextlib import closing
from urllib.parse import urlencode

import pytest
import redis
from hypothesis import given
from hypothesis import strategies as st

from retinue.core.keyspace.collection import LIST
from retinue.core.keyspace.names import TAKEN_JOBS_NAME
from retinue.node.status.keyspace import REMEMBERED
from retinue.node.status.previews import VALUE_CHARACTERS, escaped, escaped_key, unescaped
from retinue.plumbing.escaping import escape_controls
from retinue.server.feed.canvas import PAINTED
from tests.plumbing.test_escaping import ORDINARY_TEXTS
from tests.server.http.patches import put_patch
from tests.waiting import wait_until

LONG = b"k" * 60_000
ODD_KEYS = [b"", b"a/../b", b"%2F+&#", b"<b>", b"\xff\x00", b"\\xff", "a\u202eb".encode(), "é".encode(), b"\\#00000000"]
ODD_KEYS += [LONG + b"1", LONG + b"2", b"\xff" * 2000, "é".encode() * 511 + b"x\xc3\xa9", b"\\" * 1500]


def get(served, path, **query):
    return served("GET", f"{path}?{urlencode(query)}").checked().json()


def report(served, **query):
    (only,) = get(served, "/replicas", **query)["nodes"]
    return only


def keys(served, **query):
    return [item["key"] for item in get(served, "/previews", **query)["items"]]


@given(st.binary() | st.text(st.characters(codec="utf-8") | st.sampled_from("\\x0f#")).map(str.encode))
def test_any_bytes_become_text_without_controls_and_back(raw):
    for text in escaped(raw), escaped_key(raw):
        assert escape_controls(text) == text
        assert unescaped(text) == raw


def test_text_of_any_script_is_not_escaped_but_the_rest_of_a_binary_key_is(served, client):
    client.mset({text: text for text in ORDINARY_TEXTS} | {"用户:".encode() + b"\xd7\x90\xff": "\u202e"})
    shown = {item["key"]: item["value"] for item in get(served, "/previews")["items"]}
    assert shown == {text: text for text in ORDINARY_TEXTS} | {r"用户:\xd7\x90\xff": r"\xe2\x80\xae"}


def test_every_type_has_a_preview(served, client):
    client.set("string", b"caf\xc3\xa9\n\xff", ex=600)
    client.hset("hash", mapping={"b": 2, "a": 1})
    client.sadd("set", "y", "x")
    client.zadd("zset", {"last": "inf", "first": 0.1})
    client.rpush("list", "b", "a")
    client.xadd("stream", {"event": "login"}, id="5-1")
    served("PUT", "/kv/json", {"value": {"a": [1]}}).checked()
    items = {item["key"]: item for item in get(served, "/previews")["items"]}
    assert {key: (item["type"], item["count"], item["value"]) for key, item in items.items()} == {
        "string": ("string", None, r"café\x0a\xff"),
        "json": ("string", None, '{"a":[1]}'),
        "hash": ("hash", 2, "a: 1, b: 2"),
        "set": ("set", 2, "x, y"),
        "zset": ("zset", 2, "first: 0.1, last: inf"),
        "list": ("list", 2, "b, a"),
        "stream": ("stream", 1, "5-1: event login"),
    }
    string = items["string"]
    assert (string["size_bytes"], string["version"]) == (7, get(served, "/kv/string")["version"])
    assert 500_000 < string["ttl_ms"] <= 600_000
    assert (items["hash"]["size_bytes"], items["hash"]["ttl_ms"]) == (4, None)
    assert items["zset"]["size_bytes"] == len("first" + "last") + 2 * 8
    assert not any(item["truncated"] for item in items.values())


def test_previews_are_exact_and_show_where_an_element_ends(served, client):
    client.zadd("a", {"job1": 1799099307.984123, "job2": 1799099307.984124, "job3": 1767225600123457})
    client.rpush("b", "a, b", "c", "")
    client.rpush("c", "a", "b, c")
    client.xadd("d", {"note": "two words"}, id="1-1")
    client.xgroup_create("d", "billing")
    client.set("e", 42)
    served("PUT", "/kv/f", {"value": 42}).checked()
    assert [(item["value"], item["groups"], item["is_json"]) for item in get(served, "/previews")["items"]] == [
        ("job1: 1799099307.984123, job2: 1799099307.984124, job3: 1767225600123457", 0, False),
        ('"a, b", c, ""', 0, False),
        ('a, "b, c"', 0, False),
        ('1-1: note "two words"', 1, False),
        ("42", 0, False),
        ("42", 0, True),
    ]


def test_the_list_and_the_count_have_the_same_uncommitted_writes_as_the_report(own_cluster):
    leader = own_cluster.leader
    for key in "abd":
        leader("PUT", f"/kv/{key}", {"value": 1}).checked()
    with own_cluster.holding_back():
        assert leader("DELETE", "/kv/a?timeout_ms=1").status == 504
        for key in "ce":
            assert leader("PUT", f"/kv/{key}?timeout_ms=1", {"value": 2}).status == 504
        pages = [get(leader, "/previews", limit=2, **after) for after in ({}, {"after": "c"})]
        listed = [[(item["key"], item["committed"]) for item in page["items"]] for page in pages]
        assert listed == [[("b", True), ("c", False)], [("d", True), ("e", False)]]
        assert [page["next"] for page in pages] == ["c", None]
        assert get(leader, "/keyspace")["keys"][0] == 4
        deleted = report(leader, key="a")
        assert (deleted["item"], deleted["uncommitted"]["version"]) == (None, leader.last_version - 2)


def test_large_values_are_cut_and_do_not_shorten_the_page(served, client):
    large = "😀".encode() * 500_000
    client.set("a", large)
    client.rpush("b", large, "more")
    client.hset("c", mapping=dict.fromkeys(range(3000), 1))
    client.rpush("d", *[""] * 500)
    client.xadd("e", {"field": large}, id="1-1")
    client.set("f", "x" * VALUE_CHARACTERS)
    items = get(served, "/previews")["items"]
    assert [item["truncated"] for item in items] == [True] * 5 + [False]
    assert items[0]["value"] == items[1]["value"] == "😀" * VALUE_CHARACTERS
    assert items[0]["size_bytes"] == len(large)
    assert items[4]["value"] == "1-1: field ".ljust(VALUE_CHARACTERS, "😀")
    assert max(len(item["value"]) for item in items) == VALUE_CHARACTERS


@pytest.mark.parametrize("db", [0, 3])
def test_every_key_is_listed_once_and_can_be_compared(served, client, db):
    for key in "other", b"\xfe", LONG + b"3":
        client.set(key, "of another database")
        client.move(key, 1)
    with closing(redis.Redis(port=served.resp.port, db=db)) as own:
        own.mset({key: number for number, key in enumerate(ODD_KEYS)})
    items, after = [], {}
    while after.get("after", "") is not None:
        page = get(served, "/previews", db=db, limit=1, **after)
        items += page["items"]
        after = {"after": page["next"]}
    assert sorted(int(item["value"]) for item in items) == list(range(len(ODD_KEYS)))
    for item in items:
        assert item["key"].isprintable()
        assert report(served, db=db, key=item["key"])["item"] == item
    assert keys(served, db=db, prefix=r"\xff\x00") == [r"\xff\x00"]
    assert keys(served, db=db, prefix="a") == ["a/../b", r"a\xe2\x80\xaeb"]


def test_a_page_may_begin_after_a_long_key_that_is_gone(served, client):
    client.mset({LONG: 1, b"k" * 1024: 2, b"\xff": 3})
    _, long_key, last = keys(served)
    client.delete(LONG)
    assert keys(served, after=long_key) == [last]
    assert report(served, key=long_key)["item"] is None


def test_the_keys_of_the_stories_can_be_left_out_and_hide_no_others(served, client):
    own = ["a", "canvas", "canvas/1.png", "canvas/logo", "canvas0", "color"]
    client.mset(dict.fromkeys([*own, *PAINTED], 1))
    assert keys(served, canvas=0) == own
    pages = [get(served, "/previews", canvas=0, limit=2, after=after) for after in ("A", "canvas", "canvas/logo")]
    assert [item["key"] for page in pages for item in page["items"]] == own
    assert [page["next"] for page in pages] == ["canvas", "canvas/logo", None]
    assert keys(served, prefix="canvas/1,", limit=2) == ["canvas/1,0", "canvas/1,1"]
    assert get(served, "/keyspace")["canvas_keys"] == len(PAINTED)


def test_internal_rows_stay_hidden_and_reading_writes_nothing(host, served, client):
    client.rpush("jobs", "a")
    version = host.run(put_patch(served.node, TAKEN_JOBS_NAME, LIST, {0: b"id", 1: b"id"}, expires_ms=1))
    assert keys(served) == ["jobs"]
    assert report(served, key=TAKEN_JOBS_NAME)["item"] is None
    lists = [{"db": 0, "key": "jobs", "length": 1}]
    assert get(served, "/keyspace") == {"keys": [1] + [0] * 15, "canvas_keys": 0, "lists": lists}
    assert served.last_version == version


def test_the_longest_lists_follow_pushes_and_pops(served, client):
    def longest():
        return [(each["db"], each["key"], each["length"]) for each in get(served, "/keyspace")["lists"]]

    with client.pipeline(transaction=False) as pipeline:
        for number in range(REMEMBERED + 50):
            pipeline.rpush(f"short{number}", "a")
        pipeline.rpush("jobs", *range(9)).rpush("mail", *range(5)).move("mail", 2).sadd("set", *range(20)).execute()
    assert longest()[:2] == [(0, "jobs", 9), (2, "mail", 5)]
    client.lpop("jobs", 6)
    assert longest()[:2] == [(2, "mail", 5), (0, "jobs", 3)]
    client.rpush("new", *range(7))
    wait_until(lambda: longest()[0] == (0, "new", 7))
    client.delete("new")
    assert [length for _, _, length in longest()] == [5, 3, 1, 1, 1]


def test_commands_are_counted_and_monitoring_is_not(served, client):
    client.ping()
    before = report(served)
    served("PUT", "/kv/a", {"value": 1}).checked()
    for path in "/kv/a", "/status", "/previews", "/keyspace", "/health":
        served("GET", path).checked()
    client.pipeline(transaction=False).set("a", 2).get("a").rpush("b", 1).execute()
    after = report(served)
    assert [after[name] - before[name] for name in ("http_commands", "redis_commands")] == [2, 3]


def test_each_node_reports_its_own_value_and_the_leader_who_has_it(own_cluster):
    leader, (near, far) = own_cluster.leader, own_cluster.followers
    leader("PUT", "/kv/color", {"value": "blue"}).checked()
    leader("PATCH", "/config", {"write_quorum": 1}).checked()
    leader("PATCH", "/config", {"cut": ["follower2"]}).checked()
    leader("PUT", "/kv/color", {"value": "green"}).checked()
    reports = [report(node, key="color") for node in (leader, near, far)]
    assert [each["item"]["value"] for each in reports] == ["green", "green", "blue"]
    assert (reports[0]["committed"], reports[0]["holders"]) == (True, ["follower1"])


@pytest.mark.parametrize("path", ["/previews", "/replicas?key=a", "/value?key=a", "/keyspace"])
def test_the_routes_need_the_role_that_reads_keys(secured, path):
    assert [secured(role, "GET", path).status for role in (None, "wrong", "read")] == [401, 401, 200]
