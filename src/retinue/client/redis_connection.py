"""The Redis client of retinue's own tools, on hiredis. It sends only the commands that it is given, and never retries.

redis-py takes at least twice the CPU time for a request, which would distort the laboratory's measurements.
"""

import asyncio
import socket
import ssl
from collections import deque
from collections.abc import Sequence
from typing import Any, Self, cast

import hiredis

from retinue.client.exchange import reason_of, tls_context
from retinue.errors import ClusterError
from retinue.plumbing import resolver

_RECEIVE_BYTES = 1 << 16
_INCOMPLETE = object()
_MALFORMED = hiredis.ProtocolError, MemoryError, TypeError  # the last two: an absurd count, an array as a map's key


class ErrorReply(str):
    """The text of an error that a server has sent as a reply."""


def _new_reader() -> hiredis.Reader:
    return hiredis.Reader(replyError=ErrorReply, notEnoughData=_INCOMPLETE)  # type: ignore[arg-type]


def exchange(sock: socket.socket, commands: Sequence[Sequence[bytes]]) -> list[Any]:
    """Send a pipeline on a blocking socket, and return its replies, each of which may be an `ErrorReply`.

    Raises `OSError`, and `ValueError` if the server does not speak the protocol.
    """
    sock.sendall(b"".join(hiredis.pack_command(tuple(command)) for command in commands))  # type: ignore[arg-type]
    reader, replies = _new_reader(), list[Any]()
    try:
        while len(replies) < len(commands):
            if (reply := reader.gets()) is not _INCOMPLETE:
                replies.append(reply)
            elif data := sock.recv(_RECEIVE_BYTES):
                reader.feed(data)
            else:
                raise ConnectionError(0, "it has closed the connection")
    except _MALFORMED:
        raise ValueError from None
    return replies


class RedisConnection(asyncio.Protocol):
    """An asyncio connection to a Redis server. Any number of commands may be in flight; replies arrive in order."""

    def __init__(self) -> None:
        self._reader = _new_reader()
        self._waiting: deque[asyncio.Future[object]] = deque()
        self._transport: asyncio.Transport | None = None
        self._fault = "The connection closed before the reply arrived."

    @classmethod
    async def dial(
        cls, host: str, port: int, token: str = "", *, tls: bool | ssl.SSLContext = False, name: str | None = None
    ) -> Self:
        """Connect, and authenticate with `token` unless it is empty. Raises `ClusterError`.

        The server's certificate must be for `name`, by default for `host`.
        """
        context = tls_context() if tls is True else tls or None
        try:
            _, connection = await resolver.connect(cls, host, port, context, name or "")
        except OSError as error:
            raise ClusterError(
                f"No server speaks the Redis protocol at {host}:{port} ({reason_of(error)}): start it, or give another "
                "address."
            ) from None
        if token:
            try:
                await connection.execute("AUTH", token)
            except BaseException:
                connection.close()
                raise
        return connection

    async def execute(self, *words: str) -> object:
        """Send one command and return its reply. Raises `ClusterError` for an error reply or a broken connection."""
        return _checked(await self._send(hiredis.pack_command(words), 1)[0])  # type: ignore[arg-type]

    async def execute_many(self, *commands: tuple[str, ...]) -> list[object]:
        """Pipeline commands in one packet and return their replies. Raises `ClusterError` if one fails."""
        packed = b"".join(hiredis.pack_command(command) for command in commands)  # type: ignore[arg-type]
        return [_checked(found) for found in await asyncio.gather(*self._send(packed, len(commands)))]

    def _send(self, packed: bytes, commands: int) -> list[asyncio.Future[object]]:
        if self._transport is None:
            raise ClusterError("The connection is closed.")
        loop = asyncio.get_running_loop()
        replies: list[asyncio.Future[object]] = [loop.create_future() for _ in range(commands)]
        self._waiting += replies
        self._transport.write(packed)
        return replies

    def close(self) -> None:
        """Close the connection."""
        if self._transport is not None:
            self._transport.abort()

    # --- asyncio callbacks ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport of the new connection."""
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        """Parse replies; the last may be incomplete."""
        self._reader.feed(data)
        try:
            while (reply := self._reader.gets()) is not _INCOMPLETE:
                waiting = self._waiting.popleft()
                if not waiting.done():
                    waiting.set_result(reply)
        except (*_MALFORMED, IndexError):  # IndexError: an unsolicited reply
            self._fault = "The server does not speak the Redis protocol."
            self.close()

    def connection_lost(self, error: Exception | None) -> None:
        """Fail all commands in flight."""
        self._transport = None
        while self._waiting:
            waiting = self._waiting.popleft()
            if not waiting.done():
                waiting.set_exception(ClusterError(self._fault))


def _checked(reply: object) -> object:
    if isinstance(reply, ErrorReply):
        raise ClusterError(str(reply))
    return reply


async def info(connection: RedisConnection, *section: str) -> dict[str, str]:
    """The fields of the server's reply to `INFO`. Raises `ClusterError`."""
    reply = await connection.execute("INFO", *section)
    text = reply.decode(errors="replace") if isinstance(reply, bytes) else ""
    return dict(line.split(":", 1) for line in text.splitlines() if ":" in line)
