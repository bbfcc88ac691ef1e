"""The heads that `RequestReader` takes from the input."""

import pytest

from retinue.errors import BadRequest
from retinue.server.http.request_reader import RequestReader


def parsed(raw):
    """The reader and the head; `None` if the head is refused."""
    reader = RequestReader()
    reader.buffer += raw
    try:
        return reader, reader.take_head()
    except BadRequest:
        return None


@pytest.mark.parametrize(
    ("lines", "kind"),
    [
        (b"Host: a\r\n", (0, True)),
        (b"Host: a\r\nContent-Length: 12\r\nConnection: Keep-Alive\r\n", (12, True)),
        (b"Host: a\r\nCONNECTION: close\r\n", (0, False)),
        (b"Connection: close\r\nConnection: keep-alive\r\n", (0, False)),
        (b"Proxy-Connection: close\r\n", (0, False)),
        (b"Connection: close, TE\r\n", (0, False)),
        (b"Connection: Upgrade\r\nUpgrade: h2c\r\n", (0, True)),
        (b"Connection: Upgrade\r\nUpgrade: h2c\r\nTransfer-Encoding: gzip\r\n", None),
        (b"Connection: Upgrade\r\nUpgrade: h2c\r\nTransfer-Encoding: chunked\r\nContent-Length: 1\r\n", None),
        (b"Content-Length: 100000\r\n", (100_000, True)),
        (b"Content-Length: 1\r\nContent-Length: 2\r\n", None),
        (b"Content-Length: 1\r\nExpect: 100-continue\r\n", (1, True)),
        (b"Transfer-Encoding: chunked\r\n", (None, True)),
        (b"Host : a\r\n", None),
    ],
)
def test_headers_frame_the_body(lines, kind):
    found = parsed(b"PUT / HTTP/1.1\r\n%b\r\n" % lines)
    assert (found and (found[0].content_length, found[1].keep_alive)) == kind


@pytest.mark.parametrize(
    ("line", "parts"),
    [
        (b"GET /kv/a%2Fb/c?read=local&x HTTP/1.1", ("/kv/a%2Fb/c", b"read=local&x")),
        (b"GET  http://a:1/kv/a HTTP/1.0", ("/kv/a", b"")),
        (b"GET http://a HTTP/1.1", ("/", b"")),
        (b"GET //kv/a?? HTTP/1.1", ("//kv/a", b"?")),
        (b"GET /kv/a#b HTTP/1.1", None),
        (b"GET /kv/a b HTTP/1.1", None),
        (b"GET /kv/\xc3\xa4 HTTP/1.1", None),
        (b"GET /kv/a HTTP/2.0", None),
        (b"GET /kv/a RTSP/1.0", None),
        (b"GET /kv/a\nA: HTTP/1.1", None),
    ],
)
def test_request_lines(line, parts):
    found = parsed(line + b"\r\n\r\n")
    assert (found and (found[1].path, found[1].query)) == parts


def test_the_values_of_a_repeated_header_are_joined():
    _, head = parsed(b'GET / HTTP/1.1\r\nIf-None-Match: "1" \r\nHost: a\r\nif-none-match: "2"\r\n\r\n')
    assert (head.headers, head.repeated) == ({b"if-none-match": b'"1", "2"', b"host": b"a"}, {b"if-none-match"})
