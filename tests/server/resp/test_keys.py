"""Glob patterns, checked against a reference matcher, and KEYS and SCAN."""

import asyncio
import select
import time
from contextlib import closing

import pytest
from hypothesis import given
from hypothesis import strategies as st

from retinue.server.resp.keys import Pattern
from tests.server.resp.serving import Connect, encoded, scanned
from tests.serving import Host, StartLeader

ALPHABET = b"ab-]"
keys = st.lists(st.sampled_from(list(ALPHABET)), max_size=8).map(bytes)
tokens = st.sampled_from(
    [b"*", b"?", b"a", b"b", b"[ab]", b"[^a]", b"[a-b]", b"[b-a]", b"\\*", b"\\a", b"[\\]]", b"]", b"-"]
)
patterns = st.lists(tokens, max_size=7)

MEANINGS = {
    b"?": ALPHABET,
    b"[ab]": b"ab",
    b"[^a]": b"b-]",
    b"[a-b]": b"ab",
    b"[b-a]": b"ab",
    b"\\*": b"*",
    b"\\a": b"a",
    b"[\\]]": b"]",
}


def matches(pattern: list[bytes], key: bytes) -> bool:
    if not pattern:
        return not key
    token, rest = pattern[0], pattern[1:]
    if token == b"*":
        return any(matches(rest, key[start:]) for start in range(len(key) + 1))
    return bool(key) and key[:1] in MEANINGS.get(token, token) and matches(rest, key[1:])


@given(patterns, keys)
def test_patterns_mean_what_their_parts_mean(pattern: list[bytes], key: bytes) -> None:
    assert (Pattern(b"".join(pattern)).matches(key)) == matches(pattern, key)


@pytest.mark.parametrize(
    ("pattern", "key", "expected"),
    [
        (b"user:*", b"user:1", True),
        (b"h[a-z]llo", b"h\nllo", False),
        (b"h?llo", b"h\nllo", True),
        (b"[", b"a", False),
        (b"[^]x", b"ax", True),
        (b"[ab", b"b", True),
        (b"a\\", b"a\\", True),
        (b"**a**", b"xxaxx", True),
        ("gr\u00fc*".encode(), "gr\u00fcn".encode(), True),
    ],
)
def test_corners(pattern: bytes, key: bytes, expected: bool) -> None:
    assert (Pattern(pattern).matches(key)) == expected


def test_no_pattern_backtracks_exponentially() -> None:
    began = time.process_time()
    for pattern in (b"a*" * 200 + b"b", b"*?" + b"a" * 500 + b"b*", b"*" + b"[a-c]" * 200 + b"d*"):
        assert not Pattern(pattern).matches(b"a" * 1024)
    assert time.process_time() - began < 5


def test_keys_are_found_by_pattern_and_by_pages(start_leader: StartLeader, connect: Connect) -> None:
    conn = connect(start_leader())
    names = {b"s:%03d" % number for number in range(900)}
    conn("MSET", *[part for name in names for part in (name, b"v")], "other", "v")
    assert conn("DBSIZE") == b":901"
    assert conn("KEYS", "s:1[0-4]?").count(b"$5") == 50
    assert conn("KEYS", "*").startswith(b"*901\r\n")
    odd = {name for name in names if name.endswith(b"1")}
    for words, expected in (
        (("MATCH", "s:*"), names),
        (("MATCH", "s:*", "COUNT", "7"), names),
        (("COUNT", "1000"), names | {b"other"}),
        (("MATCH", "*1", "COUNT", "100", "TYPE", "string"), odd),
    ):
        found, cursor = scanned(conn, b"0", *words)
        while cursor != b"0":
            more, cursor = scanned(conn, cursor, *words)
            found += more
        assert sorted(found) == sorted(expected)
    assert conn("RANDOMKEY").startswith(b"$5\r\n")


def test_a_scan_continues_while_keys_are_added_and_deleted(start_leader: StartLeader, connect: Connect) -> None:
    conn = connect(start_leader())
    conn("MSET", *[part for number in range(3000) for part in (f"k:{number:02}", "v")])
    found, cursor = scanned(conn, b"0", "COUNT", "9")
    turn = 0
    while cursor != b"0":
        turn += 1
        conn("SET", f"j:{turn}", "v")
        conn("DEL", f"k:{turn:02}")
        more, cursor = scanned(conn, cursor, "COUNT", "9")
        found += more
    assert set(found) >= {b"k:%02d" % number for number in range(turn + 1, 3000)}
    assert 5 < turn < 3000 / 256, "a page looks at 256 keys or more"


def test_a_script_can_keep_its_page_below_the_batch_limit(start_leader: StartLeader, connect: Connect) -> None:
    conn = connect(start_leader(batch_limit=100))
    for first in range(0, 1000, 100):
        conn("MSET", *range(first, first + 100))
    script = "return redis.call('del', unpack(redis.call('scan', 0, 'count', 50)[2]))"
    assert conn("EVAL", script, 0) == b":50"


def test_a_cursor_is_all_that_a_scan_needs(start_leader: StartLeader, connect: Connect) -> None:
    """Neither other clients' scans nor switching nodes changes where a scan resumes."""
    nodes = [connect(start_leader()) for _ in range(2)]
    names = {b"c:%03d" % number for number in range(1000)}
    for conn in nodes:
        conn("MSET", *[part for name in names for part in (name, "v")])
    found, cursor = scanned(nodes[0], b"0", "COUNT", "1")
    turn = 0
    while cursor != b"0":
        turn += 1
        more, cursor = scanned(nodes[turn % 2], cursor, "COUNT", "1")
        found += more
    assert set(found) == names


def test_no_pattern_keeps_others_waiting(host: Host, start_leader: StartLeader, connect: Connect) -> None:
    served = start_leader()
    searching, other = connect(served), connect(served)
    other("MSET", *[part for number in range(400) for part in (f"{'a' * 1000}{number}", "v")])
    for command in (("KEYS",), ("CONFIG", "GET"), ("SCAN", "0", "MATCH")):
        assert searching(*command, "a" * 500_000).startswith(b"-ERR ")
    assert searching("CONFIG", "GET", *["a"] * 50_000).startswith(b"-ERR ")

    # This client runs in the node's loop, because a busy loop may keep the interpreter's lock from another thread.
    async def is_served_meanwhile() -> bool:
        reader, writer = await asyncio.open_connection("127.0.0.1", served.resp.port)
        with closing(writer):
            searching.send(encoded("KEYS", "*?" + "a" * 500 + "b*"))
            for _ in range(3):
                writer.write(encoded("PING"))
                assert await reader.readline() == b"+PONG\r\n"
            return not select.select([searching.socket], [], [], 0)[0]

    assert host.run(is_served_meanwhile())
    assert searching.reply() == b"*0\r\n"
