"""Responses in parts whose clients leave."""

import asyncio
import socket
import struct
from types import SimpleNamespace

import pytest

from retinue.plumbing.settings import Settings
from retinue.server.http.responses import EVENTS, LINES
from retinue.server.http.routes import HttpRoute
from retinue.server.http.server import HttpServer
from retinue.server.http.streams import StreamResponse
from retinue.tokens import Role
from tests.server.http.sockets import accepted
from tests.serving import wait_until


@pytest.mark.parametrize(("media_type", "end"), [(EVENTS, asyncio.CancelledError), (LINES, GeneratorExit)])
def test_an_endless_response_is_cancelled_and_another_ends_at_its_next_part(host, alone, media_type, end):
    """Cancelling would interrupt the cleanup of a response, such as the closing of one of the dashboard's files."""
    ends = []

    async def chunks(connection):
        try:
            yield b"first"
            await connection.wait_closed()
            yield b"second"
        except BaseException as error:
            ends.append(type(error))
            raise

    async def handler(request):
        return StreamResponse(chunks(request.connection), media_type)

    server = HttpServer(alone.node, Settings(port=0), (HttpRoute("GET", "/parts", Role.READ, handler, str),))
    host.run(server.start())
    try:
        with accepted(SimpleNamespace(http=server)) as (raw, _):
            raw.sendall(b"GET /parts HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert raw.recv(12) == b"HTTP/1.1 200"
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        wait_until(lambda: server.app.metrics.in_flight == 0)
        assert ends == [end]
    finally:
        host.run(server.stop())
