"""The lingering close, which delivers the last replies to a client that is still sending.

TCP resets a connection if input is unread at the close, or arrives after it. A reset drops the output that the kernel
still holds. So a socket outlasts its transport: it ends its output, and discards input until the client's machine has
acknowledged that output.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import socket
import termios
from contextlib import suppress

LINGER_S, POLL_S = 5.0, 0.01
LINGERING_LIMIT = 32
"""Each lingering socket takes a file descriptor. Further sockets only end their output before they close."""

_READ_BYTES = 1 << 20


class LingeringSockets:
    """Closes the connections of one server."""

    def __init__(self) -> None:
        self._closing: set[asyncio.Transport] = set()
        self._sockets: dict[asyncio.Task[None], socket.socket] = {}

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
            has_output = _has_unacknowledged_output(raw)  # After the shutdown, the FIN would count.
            raw.shutdown(socket.SHUT_WR)
            if has_output and len(self._sockets) < LINGERING_LIMIT:
                kept = socket.socket(fileno=raw.detach())
                task = asyncio.create_task(_discard_input(kept))
                self._sockets[task] = kept
                task.add_done_callback(lambda done: self._sockets.pop(done).close())

    async def wait_closed(self) -> None:
        """Wait for the sockets that linger now."""
        if self._sockets:
            await asyncio.wait(self._sockets)

    def abort(self) -> None:
        """Close the sockets at once."""
        self._closing.clear()
        for task, raw in self._sockets.items():
            task.cancel()
            raw.close()


async def _discard_input(raw: socket.socket) -> None:
    with suppress(OSError):  # The client has reset the connection, or the time is over.
        raw.setblocking(False)
        async with asyncio.timeout(LINGER_S):
            while _has_unacknowledged_output(raw):
                with suppress(BlockingIOError):
                    if not raw.recv(_READ_BYTES):
                        return
                await asyncio.sleep(POLL_S)


def _has_unacknowledged_output(raw: socket.socket) -> bool:
    """Only Linux tells. Elsewhere, no socket lingers."""
    try:
        return any(fcntl.ioctl(raw, termios.TIOCOUTQ, bytes(4)))
    except OSError:
        return False
