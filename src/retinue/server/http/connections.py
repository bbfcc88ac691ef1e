"""What the connections of an HTTP port share: the application, the limits, and the headers of all responses."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from email.utils import formatdate
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from retinue.plumbing.settings import Settings
    from retinue.server.http.connection import HttpConnection
    from retinue.server.http.request_reader import Head

RESERVE_CONNECTIONS = 32

type Serve = Callable[[HttpConnection, Head], Awaitable[None]]
"""An application, which responds to one request of a connection."""


class Connections:
    """The connections of a port. `serve` responds to their requests, and each response has the `headers`."""

    def __init__(
        self, serve: Serve, headers: Mapping[str, str], settings: Settings, unread_limit_bytes: int = 0
    ) -> None:
        self.serve = serve
        self.max_connections = settings.max_connections
        self.header_timeout_s = settings.header_timeout_s
        self.idle_timeout_s = settings.idle_timeout_s
        self.unread_limit_bytes = unread_limit_bytes or settings.max_pending_bytes
        self.open: set[HttpConnection] = set()
        self.unread: dict[HttpConnection, None] = {}
        """The connections that are blocked until their client reads, oldest first."""
        self.orphans: set[asyncio.Task[None]] = set()
        """The requests in flight whose connections are lost."""
        self.on_drop: Callable[[], None] = lambda: None
        """Is called when a connection is dropped, because there are too many."""
        self._headers = headers
        self.refresh_date()

    def refresh_date(self) -> None:
        """Build `header_lines`, the headers of all responses, with the current date."""
        headers = {"date": formatdate(usegmt=True), **self._headers}
        self.header_lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())

    def admit(self, connection: HttpConnection) -> None:
        """Register a new connection. Above `max_connections` it joins a small reserve, and above that it is dropped."""
        self.open.add(connection)
        connection.in_reserve = len(self.open) > self.max_connections
        if len(self.open) > self.max_connections + RESERVE_CONNECTIONS:
            self.on_drop()
            connection.transport.abort()

    def wait_for_reader(self, connection: HttpConnection) -> None:
        """Register a connection that is blocked until its client reads its responses.

        If the unread responses of all such connections take too much memory, close those that are blocked longest.
        """
        self.unread[connection] = None
        held_bytes = sum(blocked.transport.get_write_buffer_size() for blocked in self.unread)
        for blocked in list(self.unread):
            if held_bytes <= self.unread_limit_bytes or blocked is connection:
                return
            held_bytes -= blocked.transport.get_write_buffer_size()
            del self.unread[blocked]
            blocked.transport.abort()
