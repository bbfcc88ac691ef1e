"""ASGI on a connection of `retinue.server.http`, for the dashboard's Starlette application."""

from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import unquote

from starlette.requests import ClientDisconnect

from retinue.server.http.streams import ResponseWriter

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message

    from retinue.server.http.connection import HttpConnection
    from retinue.server.http.request_reader import Head


async def serve_asgi(app: ASGIApp, connection: HttpConnection, head: Head) -> None:
    """Let `app` respond to a request. If it leaves the response incomplete, the connection closes."""
    scope = {
        "type": "http",
        "asgi": {"version": "3.0", "spec_version": "2.4"},
        "http_version": head.version,
        "method": head.method,
        "path": unquote(head.path),
        "raw_path": head.path.encode(),
        "root_path": "",
        "query_string": head.query,
        "headers": list(head.headers.items()),
    }
    exchange = _Exchange(connection, head)
    with suppress(ClientDisconnect):  # Starlette's streams turn `ClientLeft` into this.
        await app(scope, exchange.receive, exchange.send)
    if connection.is_responding:
        connection.close()


class _Exchange:
    """The messages of one request and its response."""

    def __init__(self, connection: HttpConnection, head: Head) -> None:
        self._connection = connection
        self._writer = ResponseWriter(connection, head)
        self._has_received = False

    async def receive(self) -> Message:
        """Return the next part of the body, or else wait for the client to leave. Raises as `HttpConnection.read`."""
        connection, reader = self._connection, self._connection.reader
        if self._has_received and not reader.in_body:
            await connection.wait_closed()
            return {"type": "http.disconnect"}
        self._has_received = True
        body = await connection.read() if reader.in_body else b""
        return {"type": "http.request", "body": body, "more_body": reader.in_body}

    async def send(self, message: Message) -> None:
        """Send the head or a part of the body. Raises `ClientLeft`."""
        if message["type"] == "http.response.start":
            headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in message["headers"]}
            await self._writer.begin(message["status"], headers)
            return
        await self._writer.send(message.get("body", b""))
        if not message.get("more_body"):
            self._writer.end()
