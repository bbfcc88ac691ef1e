"""The HTTP responses and the streams of events that the clients read."""

from retinue.client.exchange import ResponseLost
from retinue.client.sse import EventParser
from retinue.client.wire import ResponseParser
from retinue.errors import NotFound
from retinue.server.http.responses import last_response
from tests.client.responses import CHUNKS, EARLY_HINTS, IRREGULAR, NO_CONTENT, OK, SIZED
from tests.fuzz.packets import splits

MODULES = {"retinue.client.wire", "retinue.client.irregular_heads", "retinue.client.sse"}
WORDS = [b"\r\n", b"\n\n", b"\r\n ", b"Connection: close\r\n", b"Connection: upgrade\r\nUpgrade: a\r\n"]
LIMIT_BYTES = 1 << 20
SECOND_RESPONSE = "the server sent more than one response"


def seeds():
    events = b"id: 7\nevent: put\ndata: {}\n\n: alive\n\n"
    stream = b"Content-Type: text/event-stream\r\n" + CHUNKS + b"%x\r\n%b\r\n" % (len(events), events)
    return [
        last_response(NotFound("No such key.")),
        SIZED,
        EARLY_HINTS + SIZED,
        EARLY_HINTS + SIZED.replace(b"HTTP/1.1", b"HTTP/2.0"),
        NO_CONTENT,
        b"HTTP/1.0 200 OK\r\n\r\nuntil the end",
        OK + CHUNKS + b"0\r\nTrailer: a\r\n\r\n",
        OK + stream + b"0\r\n\r\n",
        *[data for data, _ in IRREGULAR.values()],
    ]


def check(data):
    for packets in splits(data):
        for method in "GET", "HEAD":
            whole, split = received(method, [data]), received(method, packets)
            if SECOND_RESPONSE in (whole, split):
                # A client reads no further than its response, so it sees only a part of what follows.
                assert not ends_with_its_response(method, data)
            else:
                assert whole == split
        parser = EventParser()
        assert [event for packet in packets for event in parser.feed(packet)] == EventParser().feed(data)


def ends_with_its_response(method, data):
    packets = [bytes([byte]) for byte in data]
    return received(method, packets) not in (None, SECOND_RESPONSE) and received(method, packets[:-1]) is None


def received(method, packets):
    """The status, headers and body of the response, or of a stream up to where it breaks; `None` if it is lost."""
    parser, response = ResponseParser(LIMIT_BYTES), None
    parser.expect(method, may_stream=True)
    try:
        for packet in packets:
            response = parser.feed(packet) or response
            if response and (not parser.is_streaming or parser.has_ended):
                break
        response = response or parser.feed_eof()
    except ResponseLost as lost:
        if str(lost) == SECOND_RESPONSE:
            return SECOND_RESPONSE
    if response and (parser.is_streaming or method == "HEAD"):  # These are returned with or without their trailers.
        return response.status, parser.read()
    return response and (response.status, response.headers, response.body)
