"""Nodes on a clock that a test can advance, and that leaves out the stalls of the machine.

All timeouts of these nodes follow that clock. TTLs and the nodes of other hosts keep the real time. A jump does not
end a simulated delay early, because a timer of the kernel delivers delayed entries.
"""

import asyncio
import select
import socket
import threading
import time

import uvloop

from retinue.plumbing import clock
from tests.serving import Host

TURNS = 10
"""Iterations in which a loop accepts a connection, reads its request and starts the handler."""

STALL_S = 0.05
"""The clock advances by at most this between two readings, unless a test makes it jump."""

_EARLY_S = 0.002
"""uvloop counts whole milliseconds, so its timers can be early by this much."""


class _Loop(uvloop.Loop):
    """The loop of nodes, with a clock of its own. uvloop's timers would not follow that clock."""

    def __init__(self):
        super().__init__()
        self.speed = 1.0
        self._now_s = self._read_at_s = time.monotonic()
        self._armed = {}
        self.call_soon(self._keep_reading)

    def time(self):
        before_s, self._read_at_s = self._read_at_s, time.monotonic()
        self._now_s += min((self._read_at_s - before_s) * self.speed, STALL_S)
        return self._now_s

    def _keep_reading(self):
        """Keep an idle loop from looking like a stalled one."""
        self.call_later(STALL_S / 2, self._keep_reading)

    def call_later(self, delay, callback, *args, context=None):
        timer = asyncio.TimerHandle(self.time() + delay, callback, args, self, context)
        self._arm(timer, delay)
        return timer

    def jump(self, seconds):
        self._now_s += seconds
        for timer, real in sorted(self._armed.values(), key=lambda armed: armed[0].when()):
            real.cancel()
            self._arm(timer, timer.when() - self.time())

    def _arm(self, timer, delay):
        self._armed[id(timer)] = timer, super().call_later(delay / self.speed, self._fire, timer)

    def _fire(self, timer):
        if (left_s := timer.when() - self.time()) > _EARLY_S:
            self._arm(timer, left_s)
        else:
            del self._armed[id(timer)]
            timer._run()

    def _timer_handle_cancelled(self, timer):
        if armed := self._armed.pop(id(timer), None):
            armed[1].cancel()


_clocks = {}
"""The clock of each open host, by its thread."""


def _by_thread(real):
    return lambda: _clocks.get(threading.get_ident(), real)()


class FastForwardHost(Host):
    """A host whose clock a test advances. All the time of a step counts as its CPU time."""

    def __init__(self) -> None:
        super().__init__(_Loop())
        _clocks[self._thread.ident] = self._loop.time
        clock.node_s, clock.cpu_s = _by_thread(clock.now_s), _by_thread(time.thread_time)

    def close(self) -> None:
        try:
            super().close()
        finally:
            del _clocks[self._thread.ident]
            if not _clocks:
                clock.node_s, clock.cpu_s = clock.now_s, time.thread_time

    def speed_up(self, factor: float) -> None:
        """Let the clock run so many times as fast as the real one. Unlike a jump, this also shortens a long step."""
        self._loop.speed = factor
        self.pass_time(0)

    def pass_time(self, seconds: float) -> None:
        """Let the nodes handle what has arrived, advance the clock, and run the timers that are due then."""

        async def take_turns() -> None:
            for _ in range(TURNS):
                await asyncio.sleep(0)

        async def jump() -> None:
            await take_turns()
            self._loop.jump(seconds)
            await take_turns()

        self.run(jump())


def is_silent(raw: socket.socket) -> bool:
    """Whether the peer has neither sent anything nor closed the connection."""
    return not select.select([raw], [], [], 0)[0]
