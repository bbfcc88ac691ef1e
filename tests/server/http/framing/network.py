"""A client and its socket on virtual time, so that a test decides when each packet arrives and is read."""

import asyncio
from contextlib import suppress
from typing import NamedTuple

from tests.fuzz.packets import splits

TICK_S = 0.001
QUIET_S = 2.0
"""Longer than any handler or reader of these tests takes, and shorter than the server's timeouts."""


class Pace(NamedTuple):
    """How a client sends and reads."""

    pause_s: float = 0.0
    """Between two packets. Without one, the next packet arrives in the next iteration of the loop."""
    waits: bool = True
    """Whether the client waits for its responses before it half-closes."""
    window_bytes: int | None = None
    """What the socket holds before the server must pause. `None` is a client that reads everything at once."""


PACES = [Pace(pause, waits, window) for pause in (0, TICK_S) for waits in (True, False) for window in (None, 0, 300)]


def deliveries(data, rng):
    """The packets and the pace of a few clients that send `data`."""
    return [(packets, rng.choice(PACES)) for packets in splits(data)]


async def converse(protocol, packets, pace):
    """Send the packets, and half-close. Return all that the client has received, and the part before the half-close."""
    failures = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: failures.append(context))
    transport = Transport(protocol, pace.window_bytes)
    for packet in packets:
        if await transport.takes_input():
            protocol.data_received(packet)
            await asyncio.sleep(pace.pause_s)
    if pace.waits:
        await transport.fall_silent()
    early = bytes(transport.received)
    if await transport.takes_input() and not protocol.eof_received():
        transport.close()
    await transport.fall_silent()
    assert failures == []
    assert transport.is_lost, "the connection stays open after the half-close"
    return bytes(transport.received), early


class Transport(asyncio.Transport):
    """The server's end of the socket."""

    def __init__(self, protocol, window_bytes):
        super().__init__({"peername": ("127.0.0.1", 1), "sockname": ("127.0.0.1", 2)})
        self.received, self.is_lost = bytearray(), False
        self._protocol, self._window_bytes, self._loop = protocol, window_bytes, asyncio.get_running_loop()
        self._unread, self._reading = bytearray(), asyncio.Event()
        self._is_closing = self._is_full = self._sent_eof = False
        self._reading.set()
        protocol.connection_made(self)

    async def takes_input(self):
        """Wait while reading is paused, and say whether the socket is still open."""
        if not self._reading.is_set():
            with suppress(TimeoutError):
                await asyncio.wait_for(self._reading.wait(), 30 * QUIET_S)
            assert self._reading.is_set(), "the server does not resume reading"
        return not self._is_closing

    async def fall_silent(self):
        size = None
        while size != len(self.received):
            size = len(self.received)
            await asyncio.sleep(QUIET_S)

    def write(self, data):
        assert not self._sent_eof
        if self._is_closing or not data:
            return
        if self._window_bytes is None:
            self.received += data
            return
        if not self._unread:
            self._loop.call_later(TICK_S, self._read_some)
        self._unread += data
        if len(self._unread) > self._window_bytes and not self._is_full:
            self._is_full = True
            self._protocol.pause_writing()

    def _read_some(self):
        size = len(self._unread) // 2 + 100
        self.received += self._unread[:size]
        del self._unread[:size]
        if self._unread:
            self._loop.call_later(TICK_S, self._read_some)
        elif self._is_closing:
            self._loop.call_soon(self._lose)
        if self._is_full and len(self._unread) <= self._window_bytes and not self.is_lost:
            self._is_full = False
            self._protocol.resume_writing()

    def _lose(self):
        if not self.is_lost:
            self.is_lost = True
            self._protocol.connection_lost(None)

    def close(self):
        self._is_closing = True
        self._reading.set()
        if not self._unread:
            self._loop.call_soon(self._lose)

    def abort(self):
        self._unread.clear()
        self.close()

    def is_closing(self):
        return self._is_closing

    def get_write_buffer_size(self):
        return len(self._unread)

    def can_write_eof(self):
        return True

    def write_eof(self):
        self._sent_eof = True

    def pause_reading(self):
        if not self._is_closing:
            self._reading.clear()

    def resume_reading(self):
        self._reading.set()
