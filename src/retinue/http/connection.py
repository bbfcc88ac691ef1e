"""One client connection: uvicorn's HTTP/1.1 protocol, with limits against slow, huge and many clients.

uvicorn parses everything as it arrives, waits for the rest without a deadline, and drops the body of a request that
offers another protocol (`Upgrade: h2c`, which Java's client sends). So this class buffers what arrives, and feeds
uvicorn one request at a time: a complete head without that offer, then the body, and the next request after the answer.
Plain requests do not need uvicorn at all (`fast_path.py`).

* A head (request line and headers) may take `HEADER_LIMIT_BYTES` (else 431), and `header_timeout_s` from its first byte
  (else 408).
* A client that sends requests ahead is not read from while more than `HEADER_LIMIT_BYTES` of them wait.
* Above `max_connections`, 32 more are accepted, on which only health checks are answered. Any further one is dropped.
* Answers that clients have not read yet may take `unread_limit_bytes` over all connections. Above that, the connection
  that has waited longest for its client is closed.

The application has the deadlines of bodies and answers.
"""

from __future__ import annotations

import re
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, cast

from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.httptools_impl import STATUS_LINE, HttpToolsProtocol

from retinue.errors import BadRequest, HeadersTooLarge, RequestTimeout, RetinueError
from retinue.http.fast_path import FIRST_LINE, HEAD_BYTES, PlainCycle, plain_headers, run
from retinue.http.requests import NodeRequest
from retinue.http.responses import problem

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Iterator

    from starlette.responses import Response
    from uvicorn import Config
    from uvicorn.server import ServerState

    from retinue.http.app import HttpApp
    from retinue.settings import Settings

HEADER_LIMIT_BYTES = 16_384
RESERVE_CONNECTIONS = 32
LINGER_S = 1.0
BODY_PATIENCE_S = 0.005

_EMPTY_LINE = b"\r\n\r\n"
_OFFER = re.compile(rb"(?i)\r\nupgrade:")


class ConnectionLimits:
    """What all connections of a node share. `unread` has those that wait for their client to read, oldest first."""

    def __init__(self, settings: Settings) -> None:
        self.max_connections = settings.max_connections
        self.header_timeout_s = settings.header_timeout_s
        self.idle_timeout_s = settings.idle_timeout_s
        self.unread_limit_bytes = settings.max_pending_bytes
        self.open: set[HttpConnection] = set()
        self.unread: dict[HttpConnection, None] = {}

    def wait_for_reader(self, connection: HttpConnection) -> None:
        """Note a client that does not read. If unread answers take too much memory, close those that wait longest."""
        self.unread[connection] = None
        held_bytes = sum(waiting.transport.get_write_buffer_size() for waiting in self.unread)
        for waiting in list(self.unread):
            if held_bytes <= self.unread_limit_bytes or waiting is connection:
                return
            held_bytes -= waiting.transport.get_write_buffer_size()
            del self.unread[waiting]
            waiting.transport.abort()


class _Flow(FlowControl):
    """uvicorn reads on after each body and answer. One read brings thousands of requests, so they would pile up."""

    def __init__(self, transport: asyncio.Transport, waiting: bytearray) -> None:
        super().__init__(transport)
        self._waiting = waiting

    def resume_reading(self) -> None:
        if self.read_paused and len(self._waiting) <= HEADER_LIMIT_BYTES:
            super().resume_reading()


class HttpConnection(HttpToolsProtocol):
    """One connection. The application finds it in `scope["state"]`, and calls `answered` after each request."""

    def __init__(
        self,
        config: Config,
        server_state: ServerState,
        app_state: dict[str, Any],
        _loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        super().__init__(config, server_state, {**app_state, "connection": self}, _loop)
        self.in_reserve = False
        self.broken: RetinueError | None = None
        self._app = cast("HttpApp", config.app)
        self._limits = self._app.limits
        self.content_length: int | None = None
        self._waiting = bytearray()
        self._head_begun = False
        self._body_left = 0
        self._between_chunks = 0
        self._refused = False
        self._ended = False
        self._streams = False
        self._goes_on = False
        self._timer: asyncio.TimerHandle | None = None
        self._due_s = self._look_s = 0.0
        self._then: Callable[[], None] | None = None
        self._read_timer: asyncio.TimerHandle | None = None

    # --- what the transport tells ---

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Accept the connection. Above `max_connections` it is in the reserve."""
        super().connection_made(transport)
        self.flow = _Flow(transport, self._waiting)
        limits = self._limits
        limits.open.add(self)
        self.in_reserve = len(limits.open) > limits.max_connections
        if len(limits.open) > limits.max_connections + RESERVE_CONNECTIONS:
            transport.abort()
        else:
            # The reserve is small, so an idle connection leaves it soon.
            patience_s = limits.header_timeout_s if self.in_reserve else limits.idle_timeout_s
            self._wait_at_most(patience_s, transport.close)

    def data_received(self, data: bytes) -> None:
        """Buffer what arrives, and feed uvicorn what it may parse now."""
        if self._refused:
            return
        is_first = not self._waiting
        self._waiting += data
        if is_first and data.startswith(b"PUT ") and data.endswith(_EMPTY_LINE):
            # Many clients send the body in a packet of its own, which is about to come.
            self._wait_at_most(BODY_PATIENCE_S, self._feed)
        else:
            self._feed()
        if len(self._waiting) > HEADER_LIMIT_BYTES and not self._refused:
            self.flow.pause_reading()

    def eof_received(self) -> bool:  # type: ignore[override]
        """The client sends no more. Stay open until it has the answers to what it has sent."""
        self._ended = True
        self._go_on()
        return not self.is_closing

    def connection_lost(self, exc: Exception | None) -> None:
        """Forget the connection."""
        self._stop_timer()
        self._limits.open.discard(self)
        self.resume_writing()
        super().connection_lost(exc)

    def pause_writing(self) -> None:
        """The client does not read fast enough: close the connection if it stops reading."""
        super().pause_writing()
        self._limits.wait_for_reader(self)
        self._watch_reader(None)

    def _watch_reader(self, unread_before: int | None) -> None:
        """Close the connection if its client has read nothing since the last look."""
        unread = self.transport.get_write_buffer_size()
        if unread == unread_before:
            self.transport.abort()
        else:
            self._read_timer = self.loop.call_later(self._limits.idle_timeout_s, self._watch_reader, unread)

    def resume_writing(self) -> None:
        """The client has read."""
        super().resume_writing()
        self._limits.unread.pop(self, None)
        if self._read_timer is not None:
            self._read_timer.cancel()

    # --- what the application asks and tells ---

    @property
    def is_closing(self) -> bool:
        """Whether the connection is closed, or closes when the client has read what was sent."""
        return self.transport.is_closing()

    @property
    def in_body(self) -> bool:
        """Whether a part of the body of the present request has not arrived yet."""
        return bool(self.cycle) and self.cycle.more_body

    @contextmanager
    def streaming(self) -> Iterator[None]:
        """Mark a response that has no end. The client's EOF then closes the connection, and so ends the stream."""
        self._streams = True
        if self._ended:
            self.transport.close()
        try:
            yield
        finally:
            self._streams = False

    def answered(self) -> None:
        """The present request is answered: go on with the next one, in another turn of the event loop."""
        if not self._goes_on and (self._waiting or self._ended or self.broken is not None):
            self._goes_on = True
            self.loop.call_soon(self._go_on)

    def _go_on(self) -> None:
        """Begin the next request. Close the connection if no answer is due and no request can follow."""
        self._goes_on = False
        self._feed()
        is_over = self._ended or self.broken is not None
        if is_over and not self._goes_on and (self.in_body or self._streams or not self._is_answering):
            self.transport.close()

    # --- one request at a time ---

    @property
    def _is_answering(self) -> bool:
        return bool(self.cycle) and not self.cycle.response_complete

    def _feed(self) -> None:
        """Feed uvicorn what it may parse now. While the next request waits, read no more from the client."""
        while self._waiting and not self._refused and not self.is_closing:
            if self.in_body:
                if not self._feed_body():
                    return
            elif self._is_answering:
                # uvicorn resumes reading after the answer.
                self.flow.pause_reading()
                return
            else:
                try:
                    head = self._next_head()
                except RetinueError as error:
                    self._refuse(error)
                    return
                if head is None:
                    self.flow.resume_reading()
                    return
                if self._begin_plain(head):
                    return
                if b"#" in head.partition(b"\r\n")[0]:
                    self._refuse(BadRequest("The address has a #, which would end it: write %23."))
                    return
                super().data_received(_OFFER.sub(b"\r\nignored:", head))
                self._begin_body()

    def _begin_plain(self, head: bytes) -> bool:
        """Serve a plain request without uvicorn; false if uvicorn must take it."""
        first = FIRST_LINE.match(head)
        if first is None or len(head) > HEAD_BYTES or self.in_reserve or self.flow.write_paused:
            return False
        headers = plain_headers(head[first.end() :])
        if headers is None or headers.content_length > len(self._waiting):
            return False
        length = self.content_length = headers.content_length
        body = bytes(self._waiting[:length])
        del self._waiting[:length]
        if self.timeout_keep_alive_task is not None:
            self.timeout_keep_alive_task.cancel()
        self.cycle = PlainCycle(headers.keep_alive)  # type: ignore[assignment]  # has what uvicorn asks for
        method, path, query = first.groups()
        scope = {
            "http_version": "1.1",
            "method": method.decode(),
            "raw_path": path,
            "query_string": query or b"",
            "headers": headers.given,
            "state": self.app_state,
        }
        run(self._app.serve(NodeRequest(scope, body, self._app), self._answer_plain))
        return True

    async def _answer_plain(self, answer: Response) -> None:
        """Send the answer to a plain request, and wait for the next request."""
        if self.is_closing:
            return
        self.cycle.response_complete = True
        self._write(answer, ends=not self.cycle.keep_alive)
        if self.cycle.keep_alive:
            self.flow.resume_reading()
            self._wait_at_most(self._limits.idle_timeout_s, self.transport.close)
        else:
            self.transport.close()

    def _next_head(self) -> bytes | None:
        """The next head; `None` while it is incomplete. Raises `HeadersTooLarge`, and `BadRequest` for other bytes."""
        waiting = self._waiting
        if waiting[0] in _EMPTY_LINE:  # Empty lines before a request are allowed.
            waiting[:] = waiting.lstrip(b"\r\n")
        found = waiting.find(_EMPTY_LINE)
        end = len(waiting) if found < 0 else found + len(_EMPTY_LINE)
        if end > HEADER_LIMIT_BYTES:
            raise HeadersTooLarge(
                f"The headers are larger than {HEADER_LIMIT_BYTES} bytes: send fewer or shorter ones."
            )
        if found < 0:
            if waiting and (b"\n\n" in waiting or not waiting[:1].isalpha()):
                raise _no_http()
            if waiting and not self._head_begun:
                self._head_begun = True
                self._wait_at_most(self._limits.header_timeout_s, self._give_up)
            return None
        self._then = None
        self._head_begun = False
        head = bytes(waiting[:end])
        del waiting[:end]
        return head

    def _begin_body(self) -> None:
        """Uvicorn has parsed a head: note how long the body is, if there is one."""
        if not self.in_body:
            self.content_length = 0
            return
        length = dict(self.headers).get(b"content-length")
        # Python refuses to convert thousands of digits, even if they are zeros.
        self.content_length = None if length is None else int(length.lstrip(b"0") or b"0")
        self._body_left = self.content_length or 0
        self._between_chunks = 0
        # uvicorn adds the trailers of a chunked body to this list. They are no headers.
        self.headers = []

    def _feed_body(self) -> bool:
        """Feed uvicorn what has arrived of the body, and nothing behind it; false if more must arrive first."""
        waiting = self._waiting
        if self.content_length is not None:
            end = self._body_left
            self._body_left -= min(end, len(waiting))
        else:
            # A chunked body ends with an empty line, so feed uvicorn at most up to the next one.
            found = waiting.find(_EMPTY_LINE)
            end = found + len(_EMPTY_LINE) if found >= 0 else len(waiting) - len(_EMPTY_LINE) + 1
            if end <= 0:
                return False
        part = bytes(waiting[:end])
        del waiting[:end]
        body_bytes = len(self.cycle.body)
        super().data_received(part)
        # uvicorn keeps all trailers, so their length needs a limit.
        self._between_chunks = self._between_chunks + len(part) if len(self.cycle.body) == body_bytes else 0
        if self._between_chunks > HEADER_LIMIT_BYTES:
            self._break_off(HeadersTooLarge(f"The body has more than {HEADER_LIMIT_BYTES} bytes around its chunks."))
        return True

    def send_400_response(self, msg: str) -> None:
        """Uvicorn's parser has found a syntax error."""
        if self.in_body:
            self._break_off(_no_http())
        else:
            self._refuse(_no_http())

    def _give_up(self) -> None:
        self._refuse(RequestTimeout("The request did not arrive in time: send it without pauses."))

    def _break_off(self, error: RetinueError) -> None:
        """The body is invalid: end it here. The application finds the reason in `broken`."""
        self._refused = True
        self.broken = error
        self.on_message_complete()

    def _refuse(self, error: RetinueError) -> None:
        """Answer a bad head without the application, and close when the client has had time to read the answer."""
        self._refused = True
        self._write(problem(error), ends=True)
        if self.transport.can_write_eof():
            self.transport.write_eof()
        self._wait_at_most(LINGER_S, self.transport.abort)

    def _write(self, answer: Response, *, ends: bool) -> None:
        """Send an answer without uvicorn."""
        headers = [*self.server_state.default_headers, *answer.raw_headers]
        if ends:
            headers.append((b"connection", b"close"))
        lines = b"\r\n".join(map(b": ".join, headers))
        self.transport.write(b"".join((STATUS_LINE[answer.status_code], lines, b"\r\n\r\n", answer.body)))

    def _wait_at_most(self, seconds: float, then: Callable[[], None]) -> None:
        """Call `then` after `seconds`, unless `_then` is taken back before.

        Each request sets a deadline, and almost none is reached. So a timer goes on when it is not needed any more, and
        looks at the deadline when it ends.
        """
        self._due_s, self._then = self.loop.time() + seconds, then
        if self._timer is None or self._look_s > self._due_s:
            self._stop_timer()
            self._look_s = self._due_s
            self._timer = self.loop.call_at(self._look_s, self._look_at_deadline)

    def _look_at_deadline(self) -> None:
        self._timer = None
        if self._then is not None:
            left_s = self._due_s - self.loop.time()
            if left_s > 0:
                self._wait_at_most(left_s, self._then)
            else:
                self._then()

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


def _no_http() -> BadRequest:
    return BadRequest("This is not valid HTTP: correct it.")
