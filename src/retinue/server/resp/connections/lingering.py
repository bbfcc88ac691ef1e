"""The lingering close, which delivers the last replies to a client that is still sending.

TCP resets a connection if input is unread at the close, or arrives after it. A reset drops the output that the kernel
still holds. So a socket outlasts its transport: it ends its output, and discards input until the client's machine has
acknowledged that output.
"""

import asyncio
import fcntl
import os
import socket
import sys
import termios
from collections.abc import Callable
from contextlib import suppress

from retinue.plumbing import clock

LINGER_S = 30.0

QUIET_S = 1.0
"""The silence after which a stopping server no longer waits for a socket. Without input, no reset can happen."""

_MIN_POLL_S, _MAX_POLL_S = 0.01, 0.5
_READ_BYTES = 1 << 20


class LingeringSockets:
    """Closes the connections of one server, and keeps their sockets until the output is delivered.

    It keeps at most `count_unused()` sockets, the number of file descriptors that connections do not use.
    """

    def __init__(self, count_unused: Callable[[], int]) -> None:
        self._count_unused = count_unused
        self._is_stopping = False
        self._closing: set[asyncio.Transport] = set()
        self._tasks: dict[socket.socket, asyncio.Task[None]] = {}

    def close(self, transport: asyncio.Transport) -> None:
        """Close a transport after its output. Its protocol must call `connection_lost`."""
        if not transport.is_closing():
            self._closing.add(transport)
            transport.close()

    def connection_lost(self, transport: asyncio.Transport) -> None:
        """Take over the socket of a transport that was given to `close`. The event loop is about to close it."""
        if transport not in self._closing:
            return
        self._closing.remove(transport)
        with suppress(OSError), socket.socket(fileno=os.dup(transport.get_extra_info("socket").fileno())) as raw:
            has_output = _unacknowledged_bytes(raw) > 0  # After the shutdown, the FIN would count.
            raw.shutdown(socket.SHUT_WR)
            if has_output and len(self._tasks) < self._count_unused():
                kept = socket.socket(fileno=raw.detach())
                self._tasks[kept] = asyncio.create_task(self._discard_input(kept))
                self._tasks[kept].add_done_callback(lambda _: self._release(kept))

    def make_room(self) -> None:
        """Close the oldest socket if a new connection needs its file descriptor."""
        if self._tasks and len(self._tasks) > self._count_unused():
            self._release(next(iter(self._tasks)))

    async def drain(self) -> None:
        """The server stops: wait until each socket has delivered its output, or is quiet."""
        self._is_stopping = True
        if self._tasks:
            await asyncio.wait(self._tasks.values())

    def abort(self) -> None:
        """Close all sockets at once."""
        self._closing.clear()
        for raw in list(self._tasks):
            self._release(raw)

    def _release(self, raw: socket.socket) -> None:
        if task := self._tasks.pop(raw, None):
            task.cancel()
            raw.close()

    async def _discard_input(self, raw: socket.socket) -> None:
        moved_s, earlier_bytes = clock.node_s(), 0
        with suppress(OSError):  # The client has reset the connection, or the time is over.
            raw.setblocking(False)
            async with asyncio.timeout(LINGER_S):
                while output_bytes := _unacknowledged_bytes(raw):
                    now_s = clock.node_s()
                    if output_bytes != earlier_bytes:
                        moved_s, earlier_bytes = now_s, output_bytes
                    with suppress(BlockingIOError):
                        if not raw.recv(_READ_BYTES):
                            return
                        moved_s = now_s
                    quiet_s = now_s - moved_s
                    if self._is_stopping and quiet_s > QUIET_S:
                        return
                    await asyncio.sleep(min(_MIN_POLL_S + quiet_s / 4, _MAX_POLL_S))


def _unacknowledged_bytes(raw: socket.socket) -> int:
    """The bytes of output that the kernel still holds. Only Linux reports them so; elsewhere no socket lingers."""
    try:
        return int.from_bytes(fcntl.ioctl(raw, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    except OSError:
        return 0
