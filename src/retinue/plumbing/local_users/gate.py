"""The gate of a port: it gives the connections of admitted users to the server, and refuses the others."""

import asyncio
import select
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import ClassVar, cast

from retinue.plumbing.local_users import sockets
from retinue.plumbing.local_users.users import Users

REFUSAL = "This port is private: connect as the user who runs it. Its log says how to admit other users."
LINGER_S = 1.0
LINGERING_LIMIT = 32
"""This many refused connections may wait for their error. Further ones are closed at once."""
WAITING_LIMIT = 512
"""This many accepted connections may wait for the event loop. Further ones stay in the kernel's backlog."""
_RETRY_S = 0.01

Factory = Callable[[], asyncio.Protocol]
Wrap = Callable[[asyncio.Protocol], asyncio.Protocol]


def without_tls(protocol: asyncio.Protocol) -> asyncio.Protocol:
    """The `Wrap` of a port that is not encrypted."""
    return protocol


@dataclass(frozen=True)
class PortProtocols:
    """The protocols that a port gives to its admitted and its refused connections."""

    serve: Factory
    refusal: bytes
    """The response to a user who is not admitted."""
    tls: Wrap = without_tls

    def admitted(self) -> asyncio.Protocol:
        """The protocol of a connection that is served."""
        return self.tls(self.serve())

    def refused(self) -> asyncio.Protocol:
        """The protocol of a refused connection, which only sends the refusal."""
        return self.tls(_Refused(self.refusal))


async def listen(
    users: Users | None, protocols: PortProtocols, hosts: str | Sequence[str], port: int, backlog: int = 100
) -> asyncio.Server | Gate:
    """Open a port for `users`, or for everyone. Raises `OSError`."""
    if users is None:
        return await asyncio.get_running_loop().create_server(protocols.admitted, hosts, port, backlog=backlog)
    names = [hosts] if isinstance(hosts, str) else hosts
    return Gate(users, protocols, [socket.create_server((name, port), backlog=backlog) for name in names])


class Gate:
    """Serves listening sockets like an `asyncio.Server`, and closes them at its end.

    A thread accepts the connections and looks up their users. A busy event loop would come too late for a client that
    sends and closes.
    """

    def __init__(self, users: Users, protocols: PortProtocols, listeners: Sequence[socket.socket]) -> None:
        self.sockets = listeners
        self._users, self._protocols = users, protocols
        self._loop = asyncio.get_running_loop()
        self._sock_diag = sockets.open_sock_diag()
        """The socket for queries to the kernel. It stays open, because a connection may take the last file descriptor.
        """
        self._waiting: deque[tuple[int, int | None]] = deque()
        """The descriptor of each accepted connection, with its user if that is known."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_closed = False
        for listener in listeners:
            listener.setblocking(False)
        self._thread = threading.Thread(target=self._accept_until_closed, name="gate", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop listening. Connections that already have a protocol stay open."""
        self._is_closed = True
        for listener in self.sockets:
            with suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)  # This wakes the thread.
        self._thread.join()
        self._sock_diag.close()
        for listener in self.sockets:
            listener.close()
        self._take_waiting()

    async def wait_closed(self) -> None:
        """Wait until each accepted connection has a protocol, or is closed."""
        await asyncio.gather(*self._tasks)

    def _accept_until_closed(self) -> None:
        poller = select.poll()
        addresses = {listener: listener.getsockname() for listener in self.sockets}
        for listener in self.sockets:
            poller.register(listener, select.POLLIN)
        while poller.poll() and not self._is_closed:
            drained = [self._accept_all(listener, address) for listener, address in addresses.items()]
            self._loop.call_soon_threadsafe(self._take_waiting)
            if not all(drained):
                time.sleep(_RETRY_S)

    def _accept_all(self, listener: socket.socket, address: sockets.Address) -> bool:
        """Accept the waiting connections and look up their users. Returns false if some are left in the backlog."""
        while len(self._waiting) < WAITING_LIMIT:
            try:
                descriptor, client = sockets.accept(listener)
            except OSError as error:  # The file descriptors may have run out.
                return isinstance(error, BlockingIOError)
            self._waiting.append((descriptor, self._users.user_of(self._sock_diag, client, address)))
        return False

    def _take_waiting(self) -> None:
        while self._waiting:
            descriptor, uid = self._waiting.popleft()
            task = self._loop.create_task(self._serve(socket.socket(fileno=descriptor), uid))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _serve(self, connection: socket.socket, uid: int | None) -> None:
        if self._is_closed:
            connection.close()
            return
        is_admitted = (uid is None and sockets.is_from_outside(connection)) or self._users.admits(uid)
        factory = self._protocols.admitted if is_admitted else self._protocols.refused
        connection.setblocking(False)
        with suppress(OSError):  # The client has left.
            await self._loop.connect_accepted_socket(factory, connection)


class _Refused(asyncio.Protocol):
    """The protocol of a refused connection, which sends the refusal in response to the first input.

    Closing a connection with unread input would reset it, and the client could lose the refusal.
    """

    lingering: ClassVar[int] = 0
    """The number of refused connections that are still open, on all ports of this process."""

    def __init__(self, refusal: bytes) -> None:
        self._refusal = refusal

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        _Refused.lingering += 1
        may_linger = self._refusal and _Refused.lingering <= LINGERING_LIMIT
        self._timer = asyncio.get_running_loop().call_later(LINGER_S if may_linger else 0, self._transport.abort)

    def data_received(self, data: bytes) -> None:
        refusal, self._refusal = self._refusal, b""
        if refusal:
            self._transport.write(refusal)
            self._transport.write_eof()

    def connection_lost(self, exc: Exception | None) -> None:
        _Refused.lingering -= 1
        self._timer.cancel()
