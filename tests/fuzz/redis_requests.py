"""Redis requests: the parser, and the fast paths that bypass it."""

from retinue.core.entries import content_of
from retinue.core.keyspace.names import MARK_BYTE
from retinue.server.resp.connections.fast_path import leading_sets, lone_get, lone_set, only_sets
from retinue.server.resp.protocol.frames import request
from retinue.server.resp.protocol.parser import SHORT_INPUT_BYTES, Oversized, RequestParser, whole_requests
from tests.fuzz.packets import splits

MODULES = {"retinue.server.resp.protocol.parser", "retinue.server.resp.connections.fast_path"}
BULK_LIMIT, NO_LIMIT = 1000, 1 << 30
WORDS = [b"\r\n", b"*1\r\n", b"*-1\r\n", b"$0\r\n\r\n", b"$1001\r\n", b"\\x41", request(b"SET", b"k", b"v")]


def seeds():
    get, put = request(b"GET", b"color"), request(b"SET", b"color", b"blue")
    return [
        get,
        put,
        get + b"*",
        put + b"*",
        put * 4,
        put * 2 + put[:-9],
        request(b"set", b"k", b"\xff\0") * 2 + get,
        request(b"SET", b"k", put) + request(b"SET", b"", b""),
        request(b"SET", b"k", bytes(BULK_LIMIT + 1)) + get,
        request(b"MSET", *[b"k", b"v"] * 6),
        b"*0\r\nset b 'two words'\n" + get + b'ECHO k"\\x41\\n"\r\n',
        b"GET / HTTP/1.1\r\n",
    ]


def check(data):
    for unauthenticated in False, True:
        whole = parsed([data], unauthenticated)
        for packets in splits(data):
            assert parsed(packets, unauthenticated) == whole
    check_round_trip([line.split(b" ") for line in data.split(b"|")])
    check_fast_paths(data)


def parsed(packets, unauthenticated=False):
    """The requests, which of them are oversized, the error, and whether a request is incomplete."""
    parser = RequestParser(BULK_LIMIT, NO_LIMIT)
    parser.unauthenticated = unauthenticated
    requests = [each for packet in packets for each in parser.feed(packet)]
    assert all(requests)
    return requests, [type(each) is Oversized for each in requests], parser.error, parser.buffered_bytes > 0


def check_round_trip(requests):
    """Encoded requests arrive as they were, except that an oversized argument is skipped and marks its request."""
    kept = [[word if len(word) <= BULK_LIMIT else b"" for word in each] for each in requests]
    oversized = [max(map(len, each)) > BULK_LIMIT for each in requests]
    for packets in splits(encoded(requests)):
        assert parsed(packets) == (kept, oversized, "", False)


def check_fast_paths(data):
    """Each fast path takes exactly the input that it is meant for, and reads it as the parser does."""
    requests = RequestParser(NO_LIMIT, NO_LIMIT).feed(data)
    is_usual = data == encoded(requests) and not any(b"\r\n" in word for each in requests for word in each)
    is_short = len(data) <= SHORT_INPUT_BYTES and all(len(each) < 1000 for each in requests)
    assert whole_requests(data) == (requests if is_usual and is_short else None)

    lone = requests[0] if is_usual and len(requests) == 1 else []
    is_get = len(lone) == 2 and lone[0] in (b"GET", b"get") and len(lone[1]) < 1000
    assert lone_get(data) == (lone[1] if is_get else None)

    puts = [put_of(each) for each in requests]
    assert lone_set(data) == (puts[0][:2] if lone and puts[0] else None)
    is_pipeline = is_usual and len(puts) > 1 and all(puts) and len({each[0] for each in requests}) == 1
    assert only_sets(data) == (puts if is_pipeline else [])
    for limit in 2, 1000:
        count = len(leading := leading_sets(data, limit))
        assert leading == puts[:limit][:count]
        assert data.startswith(encoded(requests[:count]))
        assert not is_pipeline or count == min(limit, len(puts))


def put_of(arguments):
    """The key, the value and the size of a `SET` that is meant for a fast path; else `None`."""
    match arguments:
        case [b"SET" | b"set", key, value] if key and key.isascii() and key[0] != MARK_BYTE:
            if max(len(key), len(value)) < 1000:
                return key.decode(), content_of(value), len(request(*arguments))
    return None


def encoded(requests):
    return b"".join(request(*each) for each in requests)
