"""`GET /value`: every value can be read whole, in pages of bounded size."""

import zlib

import pytest

from retinue.node.status.contents import CELL_BYTES, PAGE_ROWS, TEXT_BYTES
from retinue.node.status.previews import unescaped
from tests.server.http.test_browsing import LONG, get, keys


def pages(served, key, **query):
    found = [get(served, "/value", key=key, **query)]
    while found[-1]["next"] is not None:
        found.append(get(served, "/value", key=key, **query | {"start": found[-1]["next"]}))
    return found


def rows(served, key, **query):
    found = [row for page in pages(served, key, **query) for row in page["rows"]]
    positions = [int(row["position"]) for row in found]
    assert positions == sorted(set(positions))
    return [(row["label"], *(cell["text"] for cell in row["cells"])) for row in found]


@pytest.mark.parametrize(
    "value", [b"", ("a" + "😀" * 10_000).encode(), bytes(range(256)) * 200, b"\x80" * 40_000], ids=len
)
def test_the_pages_of_a_string_add_up_to_it(served, client, value):
    client.set(LONG, value)
    found = pages(served, *keys(served))
    assert b"".join(unescaped(page["text"]) for page in found) == value
    assert max(len(unescaped(page["text"])) for page in found) <= TEXT_BYTES
    assert (found[0]["key"], found[0]["size_bytes"]) == (LONG.decode(), len(value))
    if value.startswith(b"a"):
        assert not any("\\" in page["text"] for page in found)
        assert len(pages(served, *keys(served), start=found[0]["last"])) == 1


def test_json_is_recognized_whoever_wrote_it(served, client):
    client.mset({"a": '{"n": 1e999}\n', "b": "[INFO] done [ok]", "c": "42", "d": b'["\xff"', "e": "[" * 9999 + "]"})
    served("PUT", "/kv/f", {"value": 42}).checked()
    assert [key for key in "abcdef" if get(served, "/value", key=key)["is_json"]] == ["a", "f"]


def test_a_large_text_in_brackets_is_not_taken_for_json(served, client):
    client.set("log", "[2027-01-09 03:00:00] INFO worker 0 has started, all is well [ok]\n" * 16_000)
    page = get(served, "/value", key="log")
    assert page["size_bytes"] > 1 << 20
    assert not page["is_json"]


def test_every_element_of_a_collection_is_on_one_page(served, client):
    names = [f"{number:03}" for number in range(2 * PAGE_ROWS + 50)]
    colliding = ["plumless", "buckeroo"]
    assert len({zlib.crc32(name.encode()) for name in colliding}) == 1
    client.hset("hash", mapping={name: name * 2 for name in names + colliding})
    client.sadd("set", *names)
    client.lpush("list", *names)
    scores = {"x" * 40 + name: 0 for name in names} | {"a": "-inf", "b": -2.5, "c": 1799099307.984123, "d": "inf"}
    client.zadd("zset", scores)
    assert sorted(rows(served, "hash")) == sorted(("", name, name * 2) for name in names + colliding)
    assert sorted(rows(served, "set")) == [("", name) for name in names]
    assert rows(served, "list") == [(str(index), name) for index, name in enumerate(reversed(names))]
    assert rows(served, "zset") == [
        ("", name, str(scores[name])) for name in map(bytes.decode, client.zrange("zset", 0, -1))
    ]
    for key in "list", "zset":
        assert rows(served, key, start=get(served, "/value", key=key)["last"]) == rows(served, key)[-PAGE_ROWS:]


def test_a_page_of_a_queue_keeps_its_elements_when_earlier_ones_are_popped(served, client):
    client.rpush("jobs", *range(2 * PAGE_ROWS))
    start = get(served, "/value", key="jobs")["next"]
    client.lpop("jobs", 10)
    assert rows(served, "jobs", start=start)[0] == (str(PAGE_ROWS - 10), str(PAGE_ROWS))


def test_a_long_cell_is_cut_and_can_be_read_like_a_string(served, client):
    large = "é" * 400_000
    client.hset("hash", mapping=dict.fromkeys("abcd", large))
    found = pages(served, "hash")
    assert [len(page["rows"]) for page in found] == [2, 2]
    row = found[1]["rows"][1]
    cut = {"text": large[: CELL_BYTES // 2], "size_bytes": 800_000, "checksum": zlib.crc32(large.encode())}
    assert row["cells"][1] == cut
    assert "".join(page["text"] for page in pages(served, "hash", row=row["position"], column=1)) == large
    client.hdel("hash", row["cells"][0]["text"])
    assert get(served, "/value", key="hash", row=row["position"], column=1)["text"] is None


def test_a_stream_has_its_entries_groups_consumers_and_pending_counts(served, client):
    wide = {f"f{number}": str(number) for number in range(PAGE_ROWS + 20)}
    for id_, fields in ("1-1", {"a": "1"}), ("2-1", wide), ("3-1", {"b": "2"}):
        client.xadd("orders", fields, id=id_)
    for group in "billing", "shipping":
        client.xgroup_create("orders", group, 0)
    client.xreadgroup("billing", "alice", {"orders": ">"}, count=2)
    idle = [f"idle{number:03}" for number in range(PAGE_ROWS)]
    for name in idle:
        client.xgroup_createconsumer("orders", "billing", name)
    assert rows(served, "orders") == [("1-1", "a", "1"), *[("2-1", *pair) for pair in wide.items()], ("3-1", "b", "2")]
    assert [row[1:] for row in rows(served, "orders", groups=1)] == [
        ("billing", "", "2", "1", "2-1"),
        ("billing", "alice", "2", "", ""),
        *[("billing", name, "0", "", "") for name in idle],
        ("shipping", "", "0", "3", "0-0"),
    ]


def test_a_position_of_another_value_is_harmless_and_bad_input_is_explained(served, client):
    client.pipeline().set("a", 1).hset("b", 1, 1).zadd("c", {1: 1}).rpush("d", 1).xadd("e", {1: 1}).execute()
    for key in "abcde":
        for groups in 0, 1:
            page = get(served, "/value", key=key, start="9" * 120, groups=groups)
            assert (page["rows"], page["next"]) == ([], None)
    assert get(served, "/value", key="absent")["item"] is None
    assert "?key=KEY" in served("GET", "/value").json()["detail"]
    assert served("GET", "/value?key=a&start=-1").status == 400
