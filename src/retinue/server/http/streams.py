"""Responses that are sent in parts: listings, backups and server-sent events."""

from collections.abc import AsyncGenerator, Mapping
from contextlib import AbstractContextManager, aclosing, nullcontext
from typing import TYPE_CHECKING, final

from retinue.errors import BadRequest, RetinueError
from retinue.server.http.responses import EVENTS, WITHOUT_BODY, Response, encode_json

if TYPE_CHECKING:
    from retinue.server.http.connection import HttpConnection
    from retinue.server.http.request_reader import Head
    from retinue.server.http.requests import NodeRequest


class ResponseWriter:
    """Frames the response to the request `head`: in chunks, unless it has a length, no body, or HTTP/1.0.

    `begin` and `send` raise `ClientLeft`.
    """

    def __init__(self, connection: HttpConnection, head: Head) -> None:
        self._connection, self._head = connection, head
        self.has_body = self._is_chunked = False

    async def begin(self, status: int, headers: Mapping[str, str]) -> None:
        """Send the head."""
        self.has_body = self._head.method != "HEAD" and status not in WITHOUT_BODY
        self._is_chunked = self.has_body and "content-length" not in headers and self._head.version == "1.1"
        if self._is_chunked:
            headers = {**headers, "transfer-encoding": "chunked"}
        self._connection.is_endless = self.has_body and headers.get("content-type", "").startswith(EVENTS)
        await self._connection.send_part(self._connection.encode_head(status, headers))

    async def send(self, data: bytes) -> None:
        """Send a part of the body."""
        if data and self.has_body:  # An empty chunk would end the body.
            await self._connection.send_part(b"%x\r\n%b\r\n" % (len(data), data) if self._is_chunked else data)

    def end(self) -> None:
        """End the response."""
        self._connection.send_last(b"0\r\n\r\n" if self._is_chunked else b"")


@final
class StreamResponse(Response):
    """A response whose body is generated while it is sent. The context manager `during` is held meanwhile."""

    def __init__(
        self, chunks: AsyncGenerator[bytes], media_type: str, during: AbstractContextManager[None] | None = None
    ) -> None:
        super().__init__(media_type=media_type)
        del self.headers["content-length"]
        self._chunks, self._during = chunks, during or nullcontext()

    async def send(self, writer: ResponseWriter) -> None:
        """Send the response. Raises `ClientLeft`."""
        with self._during:
            await writer.begin(self.status, self.headers)
            if writer.has_body:
                async with aclosing(self._chunks):
                    async for chunk in self._chunks:
                        await writer.send(chunk)
        writer.end()


async def streamed(request: NodeRequest, chunks: AsyncGenerator[bytes], media_type: str) -> Response:
    """Build a streaming response.

    HTTP/1.0 has no chunked encoding, so there the whole body is buffered and counts against `max_pending_bytes`.
    """
    if request.head.version == "1.1" or request.method == "HEAD":
        return StreamResponse(chunks, media_type)
    buffered = []
    async for chunk in chunks:
        request.hold(len(chunk))
        buffered.append(chunk)
    return Response(b"".join(buffered), media_type=media_type)


def event_stream(request: NodeRequest, events: AsyncGenerator[bytes], during: AbstractContextManager[None]) -> Response:
    """Build a stream of server-sent events. Raises `BadRequest` for HTTP/1.0, which has no chunked encoding."""
    if request.head.version == "1.0":
        raise BadRequest("Events need HTTP/1.1: for nginx, set proxy_http_version 1.1.")
    response = StreamResponse(events, EVENTS, during)
    response.headers["x-accel-buffering"] = "no"  # nginx would otherwise buffer the events.
    return response


def error_event(error: RetinueError) -> bytes:
    """Encode the error event that ends a stream."""
    return b"event: error\ndata: %b\n\n" % encode_json(error.problem())
