"""An application that records its requests, behind our protocol. No other module here imports the server's parts."""

import asyncio
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from retinue.dashboard.asgi import serve_asgi
from retinue.errors import RetinueError
from retinue.plumbing.settings import Settings
from retinue.server.http.connection import HttpConnection
from retinue.server.http.connections import Connections
from tests.server.http.framing.network import TICK_S
from tests.server.http.framing.reference import Request

SETTINGS = Settings(header_timeout_s=3600, idle_timeout_s=3600)

PARTS = (b"HTTP/1.1 200 OK\r\n\r\n", b"", b"0\r\n\r\n", b"x" * 700)
"""The body of a response. It looks like framing, and an empty part must not end it."""


class Handler(NamedTuple):
    """How the application treats one request."""

    reads: str = "first"
    """When it reads the body: `first`, `late` or `never`."""
    responds: str = "whole"
    """`whole` with a length, `late`, `streamed` without a length, or `empty` with 204."""

    @property
    def status(self):
        return 204 if self.responds == "empty" else 200


HANDLERS = [
    Handler(reads, responds)
    for reads in ("first", "late", "never")
    for responds in ("whole", "late", "streamed", "empty")
]


def connection_of(shared):
    """The protocol of a new connection."""
    return HttpConnection(shared)


class Recorder:
    """Gives each request to the next of `handlers`, in a circle. A response has the number of its request."""

    def __init__(self, handlers):
        self.requests, self.running, self._handlers = [], 0, handlers

    def connect(self):
        return connection_of(Connections(partial(serve_asgi, self._serve), {}, SETTINGS))

    def handler_of(self, number):
        return self._handlers[number % len(self._handlers)]

    async def _serve(self, scope, receive, send):
        number, self.running = len(self.requests), self.running + 1
        handler = self.handler_of(number)
        head = scope["method"].encode(), scope["raw_path"], scope["query_string"], scope["http_version"].encode()
        self.requests.append(request := Request(*head, list(scope["headers"])))
        if handler.reads == "late":
            await asyncio.sleep(5 * TICK_S)
        if handler.reads != "never":
            request.body = await _body(receive)
        status = 400 if handler.reads != "never" and request.body is None else handler.status
        await _respond(send, status, number, handler.responds)
        self.running -= 1


async def _body(receive):
    """The whole body, or `None` if it is truncated or invalid."""
    body = b""
    with suppress(RetinueError):
        while (message := await receive())["type"] == "http.request":
            body += message["body"]
            if not message["more_body"]:
                return body
    return None


async def _respond(send, status, number, how):
    headers, parts = [(b"number", b"%d" % number)], PARTS
    if how == "late":
        await asyncio.sleep(20 * TICK_S)
    if status == 204:
        parts = [b""]
    elif how != "streamed":
        parts = [b"".join(PARTS)]
        headers.append((b"content-length", b"%d" % len(parts[0])))
    await send({"type": "http.response.start", "status": status, "headers": headers})
    for part in parts[:-1]:
        await send({"type": "http.response.body", "body": part, "more_body": True})
        await asyncio.sleep(TICK_S)
    await send({"type": "http.response.body", "body": parts[-1]})
