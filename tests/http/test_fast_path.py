"""The HTTP fast path: which requests take it, its rule that handlers have no task, and parity with uvicorn."""

from __future__ import annotations

import asyncio
import re

import pytest
from starlette.responses import Response

from retinue.http import HttpServer
from retinue.http.app import HttpApp
from retinue.http.fast_path import FIRST_LINE, HEAD_BYTES, FastPathError, parse_cached, parse_headers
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
        (b"Connection: close\r\nConnection: keep-alive\r\n", (0, False)),
        (b"Proxy-Connection: close\r\n", (0, False)),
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


@pytest.mark.parametrize("text", [b"a", b"a b", b"a\r\n b", b"a\r\nidempotency-key: b", b"", b"a\x7f", b"a\r\nB: c"])
def test_an_idempotency_key_is_parsed_like_any_header(text: bytes) -> None:
    lines = b"Host: a\r\nIdempotency-Key: %b\r\n\r\n" % text
    found, expected = parse_headers(lines), parse_cached(lines)
    assert (found and sorted(found.pairs)) == (expected and sorted(expected.pairs))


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
    server = HttpServer(alone.node, Settings(port=0), (HttpRoute("GET", "/kv/{key}", Role.READ, handler, str),))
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


JSON = {"Content-Type": "application/json"}

# Method, path, body, headers and expected status. They run in order; {tag} is the ETag of the last successful write.
REQUESTS = [
    ("GET", "/kv/a", None, {}, 404),
    ("PUT", "/kv/a", b"x", {"If-Match": "*"}, 412),
    ("PUT", "/kv/a", {"value": [1, "\u00e9"]}, {"If-None-Match": "*"}, 200),
    ("PUT", "/kv/a", b"x", {"If-None-Match": "*"}, 412),
    ("GET", "/kv/a", None, {}, 200),
    ("GET", "/kv/a?read=strong&min_version=1", None, {}, 200),
    ("GET", "/kv/a", None, {"If-None-Match": "{tag}"}, 304),
    ("GET", "/kv/a", None, {"If-Match": '"999"'}, 412),
    ("PUT", "/kv/a?w=all", b"\xff\x00", {"If-Match": "{tag}"}, 200),
    ("GET", "/kv/a", None, {"Accept": "application/octet-stream"}, 200),
    ("GET", "/kv/a", None, {"Connection": "close"}, 200),
    ("PUT", "/kv/b%2F%C3%A9", b"", {"Content-Type": "text/plain"}, 200),
    ("PUT", "/kv/c", b"x", {"Idempotency-Key": "once"}, 200),
    ("PUT", "/kv/c", b"x", {"Idempotency-Key": "once"}, 200),
    ("PUT", "/kv/c", b"y", {"Idempotency-Key": "once"}, 422),
    ("GET", "/kv/%zz", None, {}, 400),
    ("GET", "/kv/a?read=dirty", None, {}, 400),
    ("GET", "/kv/a?min_version=999", None, {}, 409),
    ("PUT", "/kv/a", None, {}, 400),
    ("PUT", "/kv/a?w=1", b"x", {}, 400),
    ("PUT", "/kv/a", b"{", JSON, 400),
    ("PUT", "/kv/a", {"other": 1}, {}, 422),
    ("PUT", "/kv/a", b"x" * 101, {}, 413),
    ("PUT", "/kv/a", b"x", {"Content-Encoding": "gzip"}, 415),
    ("PUT", "/kv/a", b"x", {"Origin": "http://other.example"}, 403),
    ("GET", "/kv/a", None, {"Host": "other.example"}, 421),
    ("GET", "/kv/a", None, {"Retinue-Cluster": "other"}, 409),
]


def run_requests(served, extra_headers):
    """Send `REQUESTS` to a new node. Return each status, headers and body, with times and the cluster id masked."""
    cluster_id, tag, results = served.node.replica.cluster_id, "", []

    def masked(text):
        return re.sub(r'(_ms":|dur=)[0-9.e-]+', r"\1TIME", text).replace(cluster_id, "CLUSTER")

    for method, path, body, headers, status in REQUESTS:
        sent = {name: value.replace("{tag}", tag) for name, value in headers.items()}
        response = served(method, path, body, sent | extra_headers)
        assert response.status == status, (method, path, headers)
        if (method, status) == ("PUT", 200):
            tag = response.headers["ETag"]
        received = {name: masked(value) for name, value in response.headers.items()} | {
            "date": "date" in response.headers,
            # Times have a varying number of digits.
            "content-length": response.headers["content-length"] == str(len(response.body)),
        }
        results.append((response.status, received, masked(response.body.decode("latin-1"))))
    return results


def test_the_fast_path_and_uvicorn_send_the_same_responses(start_leader, monkeypatch):
    fast_node, uvicorn_node = (start_leader(value_limit_bytes=100) for _ in range(2))
    through_uvicorn, call = [], HttpApp.__call__

    async def counting_call(app, scope, receive, send):
        through_uvicorn.append(scope["path"])
        await call(app, scope, receive, send)

    monkeypatch.setattr(HttpApp, "__call__", counting_call)
    # A busy machine must not push a PUT whose body comes in a second packet off the fast path.
    monkeypatch.setattr("retinue.http.connection.BODY_WAIT_S", 0.2)
    fast = run_requests(fast_node, {})
    assert through_uvicorn == []
    assert run_requests(uvicorn_node, {"X-Padding": "x" * HEAD_BYTES}) == fast
    assert len(through_uvicorn) == len(REQUESTS)
