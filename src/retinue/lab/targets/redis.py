"""A client of the Redis protocol, as far as measuring needs one."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Self, cast

import hiredis

from retinue.client.exchange import reason_of, tls_context
from retinue.errors import ClusterError


class RedisConnection(asyncio.Protocol):
    """One connection. Any number of requests may be under way on it: they are answered in order."""

    def __init__(self) -> None:
        self._reader = hiredis.Reader()
        self._waiting: deque[asyncio.Future[object]] = deque()
        self._transport: asyncio.Transport | None = None
        self._fault = "The connection broke before the answer came."

    @classmethod
    async def dial(cls, host: str, port: int, token: str = "", *, tls: bool = False) -> Self:
        """A new connection, with this token unless it is empty. Raises `ClusterError`."""
        context = tls_context() if tls else None
        try:
            _, connection = await asyncio.get_running_loop().create_connection(cls, host, port, ssl=context)
        except OSError as error:
            raise ClusterError(
                f"No server speaks the Redis protocol at {host}:{port} ({reason_of(error)}): start it, or give another "
                "address."
            ) from None
        if token:
            try:
                await connection.ask("AUTH", token)
            except BaseException:
                connection.close()
                raise
        return connection

    async def ask(self, *words: str) -> object:
        """The reply to one command. Raises `ClusterError` for an error, and when the connection breaks."""
        return _checked(await self._send(hiredis.pack_command(words), 1)[0])  # type: ignore[arg-type]

    async def ask_at_once(self, *commands: tuple[str, ...]) -> list[object]:
        """The replies to commands that go out in one packet. Raises what `ask` raises."""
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
        """Hang up."""
        if self._transport is not None:
            self._transport.abort()

    # --- what asyncio calls ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """The server has accepted the connection."""
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        """Some replies, the last maybe in part."""
        self._reader.feed(data)
        try:
            while (reply := self._reader.gets()) is not False:
                waiting = self._waiting.popleft()
                if not waiting.done():
                    waiting.set_result(reply)
        except (hiredis.ProtocolError, IndexError):  # the latter for a reply that nobody has asked for
            self._fault = "The server does not speak the Redis protocol."
            self.close()

    def connection_lost(self, error: Exception | None) -> None:
        """The server, or `close`, ended the connection: nothing under way is answered any more."""
        self._transport = None
        while self._waiting:
            waiting = self._waiting.popleft()
            if not waiting.done():
                waiting.set_exception(ClusterError(self._fault))


def _checked(reply: object) -> object:
    if isinstance(reply, hiredis.ReplyError):
        raise ClusterError(str(reply))
    return reply


async def info(connection: RedisConnection, *section: str) -> dict[str, str]:
    """What `INFO` tells. Raises `ClusterError`."""
    reply = await connection.ask("INFO", *section)
    text = reply.decode(errors="replace") if isinstance(reply, bytes) else ""
    return dict(line.split(":", 1) for line in text.splitlines() if ":" in line)
