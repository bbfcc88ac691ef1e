"""Which requests need no uvicorn."""

from __future__ import annotations

import pytest

from retinue.http.fast_path import FIRST_LINE, plain_headers


@pytest.mark.parametrize(
    ("lines", "kind"),
    [
        (b"Host: a\r\n", (0, True)),
        (b"Host: a\r\nContent-Length: 12\r\nConnection: Keep-Alive\r\n", (12, True)),
        (b"Host: a\r\nCONNECTION: close\r\n", (0, False)),
        (b"Connection: close, TE\r\n", None),
        (b"Connection: Upgrade\r\nUpgrade: h2c\r\n", None),
        (b"Content-Length: 100000\r\n", None),
        (b"Content-Length: 1\r\nContent-Length: 2\r\n", None),
        (b"Content-Length: 1\r\nExpect: 100-continue\r\n", None),
        (b"Transfer-Encoding: chunked\r\n", None),
        (b"Host : a\r\n", None),
    ],
)
def test_headers_that_ask_for_more_are_left_to_uvicorn(lines: bytes, kind: tuple[int, bool] | None) -> None:
    found = plain_headers(lines + b"\r\n")
    assert (None if found is None else (found.content_length, found.keep_alive)) == kind


@pytest.mark.parametrize(
    ("line", "parts"),
    [
        (b"GET /kv/a%2Fb/c?read=local&x HTTP/1.1", (b"GET", b"/kv/a%2Fb/c", b"read=local&x")),
        (b"PUT /kv/a HTTP/1.1", (b"PUT", b"/kv/a", None)),
        (b"PUT /kv/a HTTP/1.0", None),
        (b"DELETE /kv/a HTTP/1.1", None),
        (b"GET /kv HTTP/1.1", None),
        (b"GET  /kv/a HTTP/1.1", None),
        (b"GET /kv/\xc3\xa4 HTTP/1.1", None),
    ],
)
def test_only_keys_are_read_and_written_so(line: bytes, parts: tuple[bytes | None, ...] | None) -> None:
    found = FIRST_LINE.match(line + b"\r\n")
    assert (None if found is None else found.groups()) == parts
