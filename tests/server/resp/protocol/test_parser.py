"""The RESP parser: requests split at any byte, Redis's errors for malformed input, and the fast paths."""

import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from retinue.server.resp.protocol.parser import (
    RequestParser,
    split_line,
)
from tests.fuzz.redis_requests import check_fast_paths, check_round_trip
from tests.server.resp.serving import encoded

pytestmark = pytest.mark.main

PING = b"*1\r\n$4\r\nPING\r\n"

words = st.binary(max_size=40) | st.sampled_from([b"\r\n", b"*1\r\n$4\r\n", b"+\r\n", b"+", b"", b"$0\r\n\r\n", PING])


def parser(bulk_limit: int = 1000, request_limit: int = 10_000) -> RequestParser:
    return RequestParser(bulk_limit, request_limit)


@given(st.lists(st.lists(words | st.just(PING * 900), min_size=1, max_size=6), min_size=1, max_size=8))
def test_requests_are_the_same_however_their_bytes_are_cut(requests: list[list[bytes]]) -> None:
    check_round_trip(requests)


@pytest.mark.parametrize(
    ("sent", "commands", "error"),
    [
        (b"*1\r\n$536870913\r\n", 0, "invalid bulk length"),
        (PING + b"*2\r\n$4\r\nECHO\r\n$1000000000\r\n", 1, "invalid bulk length"),
        (b"*1\r\n$-1\r\n", 0, "invalid bulk length"),
        (b"*1\r\n$abc\r\n", 0, "invalid bulk length"),
        (b"*1\r\n$04\r\n", 0, "invalid bulk length"),
        (b"*3000000000\r\n", 0, "invalid multibulk length"),
        (PING + b"*99999999999999999999\r\n", 1, "invalid multibulk length"),
        (b"*x\r\n", 0, "invalid multibulk length"),
        (b"*2\r\n:1\r\n", 0, "expected '$', got ':'"),
        (b"*1\r\n*1\r\n$1\r\na\r\n", 0, "expected '$', got '*'"),
        (b"*2\r\n$4\r\nECHO\r\n%1\r\n+a\r\n+b\r\n" + PING, 0, "expected '$', got '%'"),
        (b'SET a "b\r\n', 0, "unbalanced quotes in request"),
        (b"x" * 70_000, 0, "too big inline request"),
        (b"*" + b"1" * 70_000, 0, "too big mbulk count string"),
        (b"*1\r\n$" + b"1" * 70_000, 0, "too big bulk count string"),
    ],
)
def test_malformed_input_ends_the_connection_with_the_error_of_redis(sent: bytes, commands: int, error: str) -> None:
    reading = parser()
    assert len(reading.feed(sent)) == commands
    assert reading.error == f"Protocol error: {error}"
    assert reading.feed(PING) == []
    assert reading.buffered_bytes == 0


@pytest.mark.parametrize("nothing", [b"*0\r\n*-1\r\n\r\n  \r\n", b"*0\r\n", b"*0\r\n*0\r\n", b"*-10\r\n", b"\r\n"])
def test_requests_without_arguments_are_skipped(nothing: bytes) -> None:
    assert parser().feed(nothing) == []
    assert parser().feed(nothing + PING) == [[b"PING"]]
    assert parser().feed(PING + nothing + PING + PING) == [[b"PING"]] * 3
    assert parser().feed(PING + nothing) == [[b"PING"]]


def test_inline_commands_may_stand_between_others() -> None:
    sent = PING + b"GET  a\r\nset b 'two words'\n" + PING + b'ECHO "\\x41\\n"\r\n'
    found = [[b"PING"], [b"GET", b"a"], [b"set", b"b", b"two words"], [b"PING"], [b"ECHO", b"A\n"]]
    assert parser().feed(sent) == found
    reading, cut = parser(), []
    for byte in sent:
        cut += reading.feed(bytes([byte]))
    assert cut == found


def test_a_partial_request_is_bounded_by_the_limit() -> None:
    reading = parser(request_limit=2000)
    reading.feed(b"*9999\r\n")
    for _ in range(9998):
        assert reading.feed(b"$1\r\nx\r\n") == []
        assert reading.buffered_bytes <= 2000
    refused, following = reading.feed(b"$1\r\nx\r\n" + PING)
    assert (refused.is_too_long, following, reading.error) == (True, [b"PING"], "")


def test_a_number_of_elements_takes_no_memory_before_they_come() -> None:
    """Whatever kind of aggregate announces them, at the start of a request or inside one."""
    for kind in range(256):
        for sent in (b"%c3000000\r\n" % kind, b"*1\r\n%c3000000\r\n" % kind, PING + b"*1\r\n%c3000000\r\n" % kind):
            reading = parser()
            tracemalloc.start()
            reading.feed(sent)
            peak = tracemalloc.get_traced_memory()[1]
            tracemalloc.stop()
            assert peak < 1_000_000, sent


@pytest.mark.parametrize(
    ("sent", "protocol"),
    [
        (b"\x16", "TLS"),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\nSET k v\r\n", "TLS"),
        (b"\x80\x2e\x01", "TLS"),
        (b"GET / HTTP/1.1\r\nSET k v\r\n", "HTTP"),
        (b"SET /k HTTP/1.1\r\nHost: localhost\r\n\r\n", "HTTP"),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "HTTP"),
    ],
)
def test_nothing_of_another_protocol_is_a_command(sent: bytes, protocol: str) -> None:
    reading = parser()
    assert reading.feed(sent) == []
    assert reading.foreign.startswith(protocol)
    assert reading.feed(PING) == []


def test_a_partial_request_is_buffered_wherever_it_is_cut() -> None:
    """A connection with an empty buffer treats the next input as the start of a request."""
    wire = encoded("SET", "k", "v")
    for cut in range(1, len(wire)):
        reading = parser()
        assert reading.feed(wire[:cut]) == []
        assert reading.buffered_bytes > 0


def test_a_large_value_is_kept_once_and_read_when_it_is_whole() -> None:
    reading = RequestParser(1 << 24, 1 << 25)
    value = bytes(range(256)) * 40_000
    wire = encoded("SET", "k", value)
    chunks = [wire[start : start + 60_000] for start in range(0, len(wire), 60_000)]
    for chunk in chunks[:-1]:
        assert reading.feed(chunk) == []
    assert reading.buffered_bytes < len(wire)
    assert reading.feed(chunks[-1] + PING) == [[b"SET", b"k", value], [b"PING"]]


def test_unauthenticated_clients_have_lower_limits() -> None:
    for sent, error in ((b"*11\r\n", "multibulk"), (b"*1\r\n$16385\r\n", "bulk")):
        reading = parser(1 << 20, 1 << 21)
        reading.unauthenticated = True
        assert reading.feed(encoded("AUTH", "x")) == [[b"AUTH", b"x"]]
        assert reading.feed(sent) == []
        assert reading.error == f"Protocol error: unauthenticated {error} length"


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (b"", []),
        (b"  a\t b ", [b"a", b"b"]),
        (b"\"\" ''", [b"", b""]),
        (b"\"a\\\"b\" 'a\\'b'", [b'a"b', b"a'b"]),
        (b'"\\r\\n\\t\\b\\a\\q\\\\"', [b"\r\n\t\b\aq\\"]),
        (b'"\\xff\\x0"', [b"\xffx0"]),
        (b"'\\n'", [b"\\n"]),
        (b'k"e y"', [b"ke y"]),
        (b'"a"b', None),
        (b"'a", None),
        (b'"a', None),
        (b'"a\\"', None),
    ],
)
def test_words_of_a_line(line: bytes, expected: list[bytes] | None) -> None:
    assert split_line(line) == expected


keys = words | st.sampled_from([b"k", "\u00e9".encode(), b"\x7f", bytes(999), bytes(1000)])
values = words | st.sampled_from([encoded("SET", "inner", "x"), bytes(999), bytes(1000), bytes(5000)])


@pytest.mark.parametrize(
    "requests",
    [
        st.tuples(st.tuples(st.sampled_from([b"SET", b"set", b"GET"]), keys, values)),
        st.tuples(st.tuples(st.sampled_from([b"GET", b"get", b"DEL"]), keys)),
        st.lists(st.tuples(st.just(b"SET"), st.just(b"k"), values), min_size=2, max_size=4),
        st.lists(st.lists(words, max_size=4), max_size=3),
    ],
    ids=["set", "get", "pipeline of sets", "other commands"],
)
@given(st.data(), st.just(0) | st.integers(0, 9), st.sampled_from([b"", b"*", b"\r\n", b"$1\r\nx\r\n", PING]))
def test_the_fast_paths_agree_with_the_parser(requests, data, cut, more):
    whole = b"".join(encoded(*arguments) for arguments in data.draw(requests))
    check_fast_paths(whole)
    check_fast_paths(whole[: len(whole) - cut] + more)
