"""An HTTP port, of a node or of the dashboard: its accept loop and its shutdown."""

import asyncio
import contextlib
import socket
from collections.abc import Sequence
from functools import partial

from retinue.errors import NOT_WRITTEN, Forbidden
from retinue.plumbing.local_users.gate import REFUSAL, Gate, PortProtocols, Wrap, without_tls
from retinue.plumbing.local_users.users import Users
from retinue.server.http.connection import HttpConnection
from retinue.server.http.connections import Connections
from retinue.server.http.responses import last_response

BACKLOG = 2048
STOP_POLL_S = 0.01


class HttpPort:
    """Accepts `connections`, for a node or the dashboard. `tls` wraps the protocol of each one.

    uvloop accepts one connection per loop iteration. On a busy node an iteration can take 100 ms, so the last of 300
    simultaneous clients would wait half a minute. So the port accepts all pending connections at once.

    With `users`, a `Gate` accepts the connections, and admits only those users.
    """

    def __init__(self, connections: Connections, users: Users | None, tls: Wrap = without_tls) -> None:
        self.stopping = asyncio.Event()
        self._connections, self._users = connections, users
        refusal = last_response(Forbidden(REFUSAL, outcome=NOT_WRITTEN))
        self._protocols = PortProtocols(partial(HttpConnection, connections), refusal, tls)
        self._accepting: set[asyncio.Task[object]] = set()

    async def serve(self, listeners: Sequence[socket.socket], grace_s: float) -> None:
        """Serve until `stopping`. Then give running requests `grace_s` to finish, and close what is left."""
        connections, loop = self._connections, asyncio.get_running_loop()
        async with contextlib.AsyncExitStack() as stack:
            if self._users is not None:
                gate = Gate(self._users, self._protocols, listeners)
                stack.push_async_callback(gate.wait_closed)
                stack.callback(gate.close)
            else:
                for listener in listeners:
                    server = await loop.create_server(self._protocols.admitted, sock=listener, backlog=BACKLOG)
                    stack.callback(server.close)
                    duplicate = stack.enter_context(listener.dup())  # uvloop watches each file descriptor only once.
                    loop.add_reader(duplicate, self._accept_all, duplicate)
                    stack.callback(loop.remove_reader, duplicate)
            while not self.stopping.is_set():
                connections.refresh_date()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self.stopping.wait(), 1)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                while connections.open or connections.orphans or self._accepting:
                    for connection in list(connections.open):
                        connection.shutdown()
                    await asyncio.sleep(STOP_POLL_S)
        self.abort_connections()
        await asyncio.sleep(0)  # Their requests become orphans.
        for task in connections.orphans:
            task.cancel()
        await asyncio.gather(*connections.orphans, return_exceptions=True)

    def abort_connections(self) -> None:
        """Close all connections at once, without a response."""
        for connection in list(self._connections.open):
            connection.transport.abort()

    def _accept_all(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        # If file descriptors run out, uvloop's own accept rejects the clients.
        with contextlib.suppress(OSError):
            while True:
                client, _ = listener.accept()
                client.setblocking(False)
                task = loop.create_task(loop.connect_accepted_socket(self._protocols.admitted, client))
                self._accepting.add(task)
                task.add_done_callback(self._accepting.discard)
