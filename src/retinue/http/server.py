"""The HTTP door of a node: listening sockets, and uvicorn behind them."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import uvicorn

from retinue.errors import SettingsError
from retinue.http.app import HttpApp
from retinue.http.connection import HttpConnection
from retinue.http.routes import ROUTES, HttpRoute
from retinue.settings import join_address

if TYPE_CHECKING:
    from retinue.node.node import Node
    from retinue.settings import Settings

BACKLOG = 2048
STOP_GRACE_S = 5

# `localhost` may resolve to an IPv6 address where IPv6 is switched off.
_ADDRESS_NOT_HERE = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)


class _Server(uvicorn.Server):
    """uvicorn's server, without its signal handlers, and with an accept loop of its own.

    uvloop accepts one connection in each turn of the event loop. On a busy node a turn can take 100 ms, so the last of
    300 clients that connect together would wait for half a minute. This server accepts all waiting clients at once.
    """

    _listeners: Sequence[socket.socket] = ()

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets)
        # uvloop watches each file descriptor only once, hence the copies.
        self._listeners = [listener.dup() for listener in sockets or ()]
        for listener in self._listeners:
            asyncio.get_running_loop().add_reader(listener, self._accept_all, listener)

    def _accept_all(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        # If no file can be opened, uvloop's own accept refuses the clients.
        with contextlib.suppress(OSError):
            while True:
                client, _ = listener.accept()
                client.setblocking(False)
                task = loop.create_task(self._serve_client(client))
                self.server_state.tasks.add(task)
                task.add_done_callback(self.server_state.tasks.discard)

    async def _serve_client(self, client: socket.socket) -> None:
        def connection() -> HttpConnection:
            return HttpConnection(self.config, self.server_state, self.lifespan.state)

        await asyncio.get_running_loop().connect_accepted_socket(connection, client)

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        for listener in self._listeners:
            asyncio.get_running_loop().remove_reader(listener)
            listener.close()
        await super().shutdown(sockets)


class HttpServer:
    """Listens for clients of `node`, in the event loop that the node lives in.

    Raises `SettingsError` for a token file or peer secret that cannot be used.
    """

    def __init__(self, node: Node, settings: Settings, routes: tuple[HttpRoute, ...] = ROUTES) -> None:
        self.app = HttpApp(node, settings, routes)
        self.registry = self.app.registry
        self._host = settings.host
        self._serving: asyncio.Task[None] | None = None
        self._server = _Server(
            uvicorn.Config(
                self.app,
                interface="asgi3",
                http=HttpConnection,
                ws="none",
                lifespan="off",
                # The application logs its own faults.
                log_config=None,
                log_level="critical",
                access_log=False,
                proxy_headers=False,
                server_header=False,
                # Browsers must not take a value for a web page, and proxies must not cache it.
                headers=[("x-content-type-options", "nosniff"), ("cache-control", "no-store")],
                timeout_keep_alive=settings.idle_timeout_s,  # type: ignore[arg-type]  # uvicorn takes fractions too
                timeout_graceful_shutdown=STOP_GRACE_S,
            )
        )

    @property
    def port(self) -> int:
        """Where it listens; the real port once `start` is done."""
        return self.app.port

    @property
    def url(self) -> str:
        """Where this door is reached from this machine."""
        return f"http://{join_address(self._host, self.port)}"

    @property
    def connections(self) -> set[HttpConnection]:
        """The connections that are open."""
        return self.app.limits.open

    async def start(self) -> None:
        """Listen. Raises `SettingsError` if the port is taken or the address belongs to another machine."""
        listeners = _listen(self._host, self.port)
        self.app.port = listeners[0].getsockname()[1]
        self._serving = asyncio.create_task(self._server.serve(listeners))

    async def stop(self) -> None:
        """Accept no more connections, give running requests `STOP_GRACE_S` to finish, then close what is left."""
        self.app.feed.stop()
        self._server.should_exit = True
        if self._serving is not None:
            await self._serving
        for connection in list(self.app.limits.open):
            connection.transport.abort()


def _listen(host: str, port: int) -> list[socket.socket]:
    """A socket for each address that `host` stands for and this machine has, all with the same port."""
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except OSError as error:
        raise SettingsError(f"host={host} is not an address: {error.strerror}. Choose another one.") from None
    listeners: list[socket.socket] = []
    failed: OSError | None = None
    for family, *_, address in found:
        # With port 0 the first socket takes a free one, and the others follow it.
        wanted_port = listeners[0].getsockname()[1] if listeners else port
        try:
            wanted = (address[0], wanted_port, *address[2:])
            listeners.append(socket.create_server(wanted, family=family, backlog=BACKLOG))
        except OSError as error:
            failed = error
            if error.errno not in _ADDRESS_NOT_HERE:
                break
    if failed is not None and (not listeners or failed.errno not in _ADDRESS_NOT_HERE):
        for opened in listeners:
            opened.close()
        reason = os.strerror(failed.errno or 0)
        raise SettingsError(f"port={port} on {host} cannot be used: {reason}. Choose another one.") from None
    return listeners
