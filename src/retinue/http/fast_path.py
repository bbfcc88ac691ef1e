"""The HTTP fast path: a `GET` or `PUT` of `/kv/{key}` that has arrived whole bypasses uvicorn.

uvicorn's request cycle and its task would cost more than the handler. Every other request goes through uvicorn.

Rules for all code that `get_key` and `put_key` reach, `Node.read` and `Node.write` included. It runs **without a task**
here (`run`), so it:

* may await futures, and coroutines that await only futures, such as `asyncio.sleep` with a delay above 0;
* must not use `asyncio.sleep(0)`, `asyncio.timeout`, `asyncio.wait_for`, `asyncio.TaskGroup` or context variables;
* is never cancelled, and must return a response with a complete body, not a stream.

Code that needs a task gets a `FastPathError`: the request ends with status 500, and the log names this rule.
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


class FastPathError(RuntimeError):
    """A handler on the fast path has used something that needs a task."""

    def __init__(self) -> None:
        super().__init__("the HTTP fast path runs handlers without a task: await only futures (see http/fast_path.py)")


def explained(error: Exception) -> Exception:
    """A handler's exception as it is logged: asyncio's complaint about a missing task becomes a `FastPathError`."""
    if type(error) is not RuntimeError or "task" not in str(error) or asyncio.current_task() is not None:
        return error
    explanation = FastPathError()
    explanation.__cause__ = error
    return explanation


def run(work: Coroutine[asyncio.Future[Any] | None, None, None], _: object = None) -> None:
    """Run `work` until it awaits a future, and resume it when that is done. This costs half as much as a task."""
    try:
        awaited = work.send(None)
        while awaited is None:  # A bare yield, which asks a task to reschedule itself.
            awaited = work.throw(FastPathError())
    except StopIteration:
        return
    awaited.add_done_callback(partial(run, work))
