"""Nodes whose timers a test fires early. A timeout can then be so long that no stall of the machine reaches it."""

from __future__ import annotations

import asyncio
import select
import socket

import uvloop

from tests.serving import Host

TURNS = 10
"""Iterations in which a loop accepts a connection, reads its request and starts the handler."""


class _Loop(uvloop.Loop):
    """The loop of nodes, with a clock that can jump. uvloop's own timers would not follow a jump."""

    def __init__(self):
        super().__init__()
        self._ahead_s = 0.0
        self._armed = {}

    def time(self):
        return super().time() + self._ahead_s

    def call_later(self, delay, callback, *args, context=None):
        timer = asyncio.TimerHandle(self.time() + delay, callback, args, self, context)
        self._arm(timer, delay)
        return timer

    def jump(self, seconds):
        self._ahead_s += seconds
        for timer, real in sorted(self._armed.values(), key=lambda armed: armed[0].when()):
            real.cancel()
            self._arm(timer, timer.when() - self.time())

    def _arm(self, timer, delay):
        self._armed[id(timer)] = timer, super().call_later(delay, self._fire, timer)

    def _fire(self, timer):
        del self._armed[id(timer)]
        timer._run()

    def _timer_handle_cancelled(self, timer):
        if armed := self._armed.pop(id(timer), None):
            armed[1].cancel()


class FastForwardHost(Host):
    """A host whose event loop a test moves forward in time. `time.monotonic` is not affected."""

    def __init__(self) -> None:
        super().__init__(_Loop())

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
