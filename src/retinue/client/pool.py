"""The asyncio transport: HTTP/1.1 on asyncio protocols, light enough to measure with.

The laboratory measures with `Servers(token).at(url).ask("PUT", "/kv/color", {"value": "blue"})`: one request, one raw
outcome, and no write is tried again. `Response.ended_s` is taken when the last byte is parsed; the client adds a
fraction of a millisecond to the server's own time. `NotSent` says that the server has never seen the request,
`ResponseLost` that a write may have happened.

A `ServerConnection` has one request under way at a time; a `Pool` keeps those to one server and opens as many as are
needed; `Pools` has a pool for each address.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import cast
from weakref import WeakSet

import httptools

from retinue.client.exchange import (
    EVENTS,
    IDLE_LIMIT_S,
    Address,
    NotSent,
    Request,
    Response,
    ResponseLost,
    encoded,
    parse_address,
    reason_of,
    tls_context,
)
from retinue.client.watching import SILENCE_S
from retinue.tokens import checked

CONNECT_TIMEOUT_S = 5.0
DEFAULT_TIMEOUT_S = 30.0
ANSWER_LIMIT_BYTES = 256 << 20
UNREAD_BYTES = 1 << 20
"""How much of a stream waits for its reader, about, before the server has to wait."""


class ServerConnection(asyncio.Protocol):
    """One connection to a server, dialled whenever there is none. `headers` go with every request."""

    def __init__(self, address: Address, headers: Mapping[str, str] | None = None) -> None:
        self.address = address
        self.used_s = 0.0
        fixed = {"Host": address.authority, **(headers or {})}
        self._head = "".join(f"\r\n{name}: {text}" for name, text in fixed.items())
        self._transport: asyncio.Transport | None = None
        self._answer: asyncio.Future[Response] | None = None
        self._parser: httptools.HttpResponseParser | None = None
        self._keeps_alive = False
        self._begin_message()

    @property
    def connected(self) -> bool:
        """Whether a request can be sent without dialling."""
        return self._transport is not None and not self._transport.is_closing()

    async def send(self, request: Request) -> Response:
        """Send one request and wait for the answer. Raises `NotSent` and `ResponseLost`.

        When this call is cancelled, the connection is closed.
        """
        assert self._answer is None, "one request at a time"
        keep = False
        try:
            data = self._encode(request)
            transport = await self._dial(request.timeout_s)
            reply = await self._exchange(transport, data, request.timeout_s)
            keep = self._keeps_alive
        finally:
            if not keep:
                self.close()
        self.used_s = reply.ended_s
        return reply

    def close(self) -> None:
        """Hang up."""
        if self._transport is not None:
            self._transport.abort()
            self._transport = None

    def _encode(self, request: Request) -> bytes:
        head = f"{request.method} {self.address.prefix}{request.path} HTTP/1.1{self._head}"
        for name, text in request.headers.items():
            head += f"\r\n{name}: {text}"
        if request.body is None:
            length = "" if request.method in ("GET", "HEAD", "OPTIONS") else "\r\nContent-Length: 0"
            return f"{head}{length}\r\n\r\n".encode("latin-1")
        return f"{head}\r\nContent-Length: {len(request.body)}\r\n\r\n".encode("latin-1") + request.body

    async def _exchange(self, transport: asyncio.Transport, data: bytes, timeout_s: float) -> Response:
        loop = asyncio.get_running_loop()
        self._answer = loop.create_future()
        timer = loop.call_later(timeout_s, self._fail, f"no answer came within {timeout_s:g} s")
        transport.write(data)
        try:
            return await self._answer
        finally:
            timer.cancel()
            self._answer = None

    async def _dial(self, timeout_s: float) -> asyncio.Transport:
        if not self.connected:
            host, port, _, tls = self.address
            context = tls_context() if tls else None
            try:
                async with asyncio.timeout(min(CONNECT_TIMEOUT_S, timeout_s)):
                    await asyncio.get_running_loop().create_connection(lambda: self, host, port, ssl=context)
            except TimeoutError:
                raise NotSent("it did not accept the connection in time") from None
            except (OSError, UnicodeError) as error:
                raise NotSent(reason_of(error)) from None
        if self._transport is None:
            raise NotSent("it hung up at once")
        return self._transport

    def _fail(self, why: str) -> None:
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(ResponseLost(why, begun=self._begun))
        self.close()

    # --- what asyncio and the parser call ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """The server has accepted the connection."""
        self._transport = cast(asyncio.Transport, transport)
        self._parser = httptools.HttpResponseParser(self)
        self._begin_message()

    def data_received(self, data: bytes) -> None:
        """Part of an answer."""
        assert self._parser is not None
        if self._answer is None:
            self.close()  # an answer without a request
            return
        self._begun = True
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade):
            self._fail("what it answered is not HTTP")

    def on_header(self, name: bytes, value: bytes) -> None:
        """One header of an answer."""
        self._headers[name.decode("latin-1").lower()] = value.decode("latin-1")

    def on_headers_complete(self) -> None:
        """All headers of an answer."""
        self._headers_complete = True

    def on_body(self, body: bytes) -> None:
        """Part of the body of an answer."""
        self._body.append(body)
        self._body_bytes += len(body)
        if self._body_bytes > ANSWER_LIMIT_BYTES:
            self._fail(f"its answer is longer than {ANSWER_LIMIT_BYTES >> 20} MiB")

    def on_message_complete(self) -> None:
        """One answer is complete; those below 200 only announce one."""
        assert self._parser is not None
        status = self._parser.get_status_code()
        if status >= 200:
            self._keeps_alive = self._parser.should_keep_alive()
            self._complete(status)
        self._begin_message()

    def connection_lost(self, error: Exception | None) -> None:
        """The server, or `close`, ended the connection."""
        self._transport = None
        self._keeps_alive = False
        if self._headers_complete and self._ends_with_the_connection() and self._parser is not None:
            self._complete(self._parser.get_status_code())
        self._fail(
            f"the connection broke ({reason_of(error)})" if error else "it closed the connection without an answer"
        )

    def _ends_with_the_connection(self) -> bool:
        return not self._headers.keys() & {"content-length", "transfer-encoding"}

    def _complete(self, status: int) -> None:
        if self._answer is not None and not self._answer.done():
            body = self._body[0] if len(self._body) == 1 else b"".join(self._body)
            self._answer.set_result(Response(status, self._headers, body, time.perf_counter()))

    def _begin_message(self) -> None:
        self._headers: dict[str, str] = {}
        self._body: list[bytes] = []
        self._body_bytes = 0
        self._headers_complete = False
        self._begun = False


class _EventConnection(ServerConnection):
    """A connection for one answer that may have no end: then `ask` returns when it begins, and `read` goes on."""

    def __init__(self, address: Address, headers: Mapping[str, str]) -> None:
        super().__init__(address, headers)
        self._is_stream = False
        self._unread = bytearray()
        self._news = asyncio.Event()

    async def read(self) -> bytes:
        """What has come since; nothing once the node has ended the answer or is silent."""
        if not self._unread and self.connected:
            self._news.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(SILENCE_S):
                    await self._news.wait()
        piece = bytes(self._unread)
        self._unread.clear()
        if self._transport is not None:
            self._transport.resume_reading()
        return piece

    def close(self) -> None:
        super().close()
        self._news.set()

    def data_received(self, data: bytes) -> None:
        if not self._is_stream:
            super().data_received(data)
            return
        assert self._parser is not None
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError:
            self.close()

    def on_headers_complete(self) -> None:
        super().on_headers_complete()
        assert self._parser is not None
        self._is_stream = self._headers.get("content-type", "").startswith(EVENTS)
        if self._is_stream:
            self._keeps_alive = True
            self._complete(self._parser.get_status_code())

    def on_body(self, body: bytes) -> None:
        if not self._is_stream:
            super().on_body(body)
            return
        self._unread += body
        self._news.set()
        if len(self._unread) > UNREAD_BYTES and self._transport is not None:
            self._transport.pause_reading()

    def on_message_complete(self) -> None:
        super().on_message_complete()
        if self._is_stream:
            self.close()

    def connection_lost(self, error: Exception | None) -> None:
        super().connection_lost(error)
        self._news.set()


class AsyncEventStream:
    """The answer to a watch, which has no end, on a connection of its own. Other requests go by `servers`."""

    def __init__(self, servers: Pools) -> None:
        self._servers = servers
        self._connection: _EventConnection | None = None

    async def send(self, request: Request) -> Response:
        """As `Pools.send`; where the answer is a stream, `read` goes on."""
        if request.headers.get("Accept") != EVENTS:
            return await self._servers.send(request)
        self.close()
        connection = self._connection = self._servers.at(request.address).stream()
        response = await connection.send(request)
        if self._servers.closed:  # It happened while the connection was being opened.
            connection.close()
        return response

    async def read(self) -> bytes:
        """What comes next; nothing once the node has ended the answer or is silent, or the client is closed."""
        assert self._connection is not None, "a stream has begun"
        piece = await self._connection.read()
        return b"" if self._servers.closed else piece

    def close(self) -> None:
        """Hang up."""
        if self._connection is not None:
            self._connection.close()


class Pool:
    """The connections to one server: as many as there are requests under way, the ones used last used first."""

    def __init__(self, address: Address, headers: Mapping[str, str] | None = None) -> None:
        self.address = address
        self._headers = dict(headers or {})
        self._idle: deque[ServerConnection] = deque()
        self._streams: WeakSet[_EventConnection] = WeakSet()
        self._closed = False

    @property
    def url(self) -> str:
        """The address of the server."""
        return self.address.url

    async def request(
        self,
        method: str,
        path: str,
        body: object = None,
        headers: Mapping[str, str] | None = None,
        timeout_s: float = DEFAULT_TIMEOUT_S,
    ) -> Response:
        """Send a request, whose `body` is bytes or becomes JSON. Returns and raises what `send` does."""
        content, declared = encoded(body)
        request = Request(
            address=self.address,
            method=method,
            path=path,
            body=content,
            headers={**(headers or {}), **declared},
            timeout_s=timeout_s,
        )
        return await self.send(request)

    ask = request
    """Deprecated alias."""

    async def send(self, request: Request) -> Response:
        """As `ServerConnection.send`; a GET is sent again where the server closed an idle connection meanwhile."""
        connection = self._take()
        reused = connection.connected
        try:
            reply = await connection.send(request)
        except ResponseLost as lost:
            if not reused or lost.begun or request.method != "GET":
                raise
            connection = ServerConnection(self.address, self._headers)
            reply = await connection.send(request)
        if self._closed:
            connection.close()
        elif connection.connected:
            self._idle.append(connection)
        return reply

    def stream(self) -> _EventConnection:
        """A connection of its own, for an answer without an end."""
        connection = _EventConnection(self.address, self._headers)
        self._streams.add(connection)
        return connection

    def close(self) -> None:
        """Hang up on all connections; those in use as soon as they have their answer."""
        self._closed = True
        while self._idle:
            self._idle.pop().close()
        for connection in list(self._streams):
            connection.close()

    def _take(self) -> ServerConnection:
        oldest_s = time.perf_counter() - IDLE_LIMIT_S
        while self._idle and self._idle[0].used_s < oldest_s:
            self._idle.popleft().close()
        while self._idle:
            connection = self._idle.pop()
            if connection.connected:
                return connection
            connection.close()
        return ServerConnection(self.address, self._headers)


class Pools:
    """The servers that one client talks to, each with its pool. `token` is presented to all of them.

    `named`: the addresses that the user gave. Raises `SettingsError` for a token that no header can carry.
    """

    def __init__(self, token: str = "", named: Sequence[str] = ()) -> None:
        self.closed = False
        self._headers = {"Authorization": f"Bearer {checked(token)}"} if token else {}
        self._named = {parse_address(url) for url in named}
        self._pools: dict[Address, Pool] = {}

    def at(self, url: str | Address) -> Pool:
        """The connections to the server at an address. Raises `SettingsError` for text that is no address."""
        address = parse_address(url) if isinstance(url, str) else url
        if address not in self._pools:
            self._pools[address] = Pool(address, self._headers)
            if self.closed:
                self._pools[address].close()
        return self._pools[address]

    async def send(self, request: Request) -> Response:
        """Send a request to its server, and wait for the answer. Raises `NotSent` and `ResponseLost`."""
        return await self.at(request.address).send(request)

    def may_learn_token(self, url: str) -> bool:
        """Whether there is no token, or the user has named this address: a node could name any other."""
        return not self._headers or parse_address(url) in self._named

    def close(self) -> None:
        """Hang up on all of them."""
        self.closed = True
        for pool in self._pools.values():
            pool.close()
