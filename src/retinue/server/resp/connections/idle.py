"""Idle connections that outlast their server and its event loop, for the reset of a cluster between two tests.

A pool does not always notice that one of its connections was closed: that of `redis.asyncio` fails the next command.
"""

import asyncio
import os
import socket
from dataclasses import dataclass
from typing import TYPE_CHECKING

from retinue.plumbing.tls.layer import TlsLayer
from retinue.server.resp.connections.connection import RespConnection
from retinue.server.resp.protocol.replies import CommandError

if TYPE_CHECKING:
    from retinue.server.resp.server import RespServer


@dataclass(frozen=True)
class IdleConnection:
    """The socket and the state of an idle client, which a stopping Redis server hands to its replacement."""

    socket: socket.socket
    tls: TlsLayer | None
    token: bytes
    protocol: int
    database: int
    name: str
    library: dict[str, str]

    async def attach(self, server: RespServer) -> None:
        """Let another server serve this connection. If that server does not know the token, the socket is closed."""
        connection = server.new_connection()
        if self.tls is not None:
            self.tls.set_protocol(connection)
        connection.protocol = connection.negotiated_protocol = self.protocol
        connection.view, connection.name, connection.library = server.views[self.database], self.name, self.library
        try:
            if self.token:
                connection.authenticate(b"default", self.token)
        except CommandError:
            self.socket.close()
            return
        await server.loop.connect_accepted_socket(lambda: self.tls or connection, self.socket)


def detach_idle(server: RespServer) -> list[IdleConnection]:
    """Detach from a server, and return, the connections that have no request and no state that depends on its data."""
    return [_detach(connection) for connection in list(server.connections.values()) if _is_idle(connection)]


def _is_idle(client: RespConnection) -> bool:
    if client.proxied or client.psync_replica or client.subscriptions:
        return False
    if client.transaction.begun or client.transaction.is_watching:
        return False
    return not (client.has_request or client.buffered_bytes or client.closing or client.transport.is_closing())


def _detach(client: RespConnection) -> IdleConnection:
    tls = client.transport if isinstance(client.transport, TlsLayer) else None
    transport = client.transport if tls is None else tls.socket_transport
    idle = IdleConnection(
        socket.socket(fileno=os.dup(transport.get_extra_info("socket").fileno())),
        tls,
        client.token,
        client.negotiated_protocol,
        client.view.database.number,
        client.name,
        client.library,
    )
    transport.set_protocol(asyncio.Protocol())
    transport.abort()
    client.connection_lost(None)
    return idle
