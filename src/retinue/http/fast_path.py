"""The short way of plain requests: a `GET` or `PUT` of a key that has arrived as a whole.

uvicorn would take longer for them than the application. So the application gets them at once, and its answer leaves in
one piece. Every other request goes through uvicorn.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Coroutine
from functools import lru_cache, partial
from typing import Any, NamedTuple

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser

LENGTH_DIGITS = 5
"""A longer body takes so much time that the way does not matter."""

HEAD_BYTES = 2048
"""A longer head is left to uvicorn: `plain_headers` keeps what it has parsed, which may be thirty times as large."""

FIRST_LINE = re.compile(rb"(GET|PUT) (/kv/[!$->@-~]+)(?:\?([!$-~]*))? HTTP/1\.1\r\n")


class PlainHeaders(NamedTuple):
    """The headers of a plain request, and what they say about its body and about the next request."""

    given: list[tuple[bytes, bytes]]
    content_length: int
    keep_alive: bool


@lru_cache(256)
def plain_headers(lines: bytes) -> PlainHeaders | None:
    """What these lines say; `None` if uvicorn must take the request. Clients repeat their headers, so some are kept."""
    found = _Found()
    try:
        HttpRequestParser(found).feed_data(b"PUT / HTTP/1.1\r\n" + lines)
    except (HttpParserError, HttpParserUpgrade):
        return None
    given = dict(found.headers)
    length, connection = given.get(b"content-length", b"0"), given.get(b"connection", b"keep-alive").lower()
    if (
        connection not in (b"keep-alive", b"close")
        or len(length) > LENGTH_DIGITS
        or b"expect" in given
        or b"transfer-encoding" in given
    ):
        return None
    return PlainHeaders(found.headers, int(length), connection == b"keep-alive")


class _Found:
    """What the parser tells."""

    def __init__(self) -> None:
        self.headers: list[tuple[bytes, bytes]] = []

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers.append((name.lower(), value))


class PlainCycle:
    """A plain request under way, as far as uvicorn asks for it."""

    more_body = disconnected = response_complete = False
    message_event = asyncio.Event()

    def __init__(self, keep_alive: bool) -> None:
        self.keep_alive = keep_alive


def run(work: Coroutine[asyncio.Future[Any], None, None], _: object = None) -> None:
    """Run `work` up to where it waits for a future, and then on. That takes half the time of a task.

    So `work` must await nothing that needs a task, such as `asyncio.timeout`.
    """
    try:
        awaited = work.send(None)
    except StopIteration:
        return
    awaited.add_done_callback(partial(run, work))
