"""The HTTP fast path: which requests take it, and its rule that handlers run without a task."""

from __future__ import annotations

import asyncio

import pytest
from starlette.responses import Response

from retinue.http import HttpServer
from retinue.http.fast_path import FIRST_LINE, FastPathError, parse_headers
from retinue.http.routes import HttpRoute
from retinue.settings import Settings
from retinue.tokens import Role
from tests.serving import Client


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
def test_unusual_headers_are_left_to_uvicorn(lines: bytes, kind: tuple[int, bool] | None) -> None:
    found = parse_headers(lines + b"\r\n")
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
def test_only_get_and_put_of_a_key_take_the_fast_path(line: bytes, parts: tuple[bytes | None, ...] | None) -> None:
    found = FIRST_LINE.match(line + b"\r\n")
    assert (None if found is None else found.groups()) == parts


async def sleeps_zero(request):
    await asyncio.sleep(0)
    return Response(b"done")


async def uses_a_timeout(request):
    async with asyncio.timeout(5):
        await asyncio.sleep(0.001)
        return Response(b"done")


async def awaits_a_future(request):
    await asyncio.sleep(0.001)
    return Response(b"done")


@pytest.mark.parametrize(("handler", "status"), [(sleeps_zero, 500), (uses_a_timeout, 500), (awaits_a_future, 200)])
def test_a_handler_that_needs_a_task_fails_with_the_rule(host, alone, caplog, handler, status):
    server = HttpServer(alone.node, Settings(port=0), (HttpRoute("GET", "/kv/{key}", Role.READ, handler),))
    host.run(server.start())
    client = Client(server.port)
    try:
        assert client("GET", "/kv/a").status == status
        logged = [record.exc_info[0] for record in caplog.records if record.exc_info]
        assert logged == ([FastPathError] if status == 500 else [])
        # A long head makes the same request go through uvicorn, on the same connection.
        assert client("GET", "/kv/a", headers={"X-Padding": "x" * 3000}).body == b"done"
    finally:
        client.close()
        host.run(server.stop())
