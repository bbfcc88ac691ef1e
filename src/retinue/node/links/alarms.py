"""Alarms: wake the event loop at a deadline, as precisely as the system allows."""

import asyncio
import contextlib
import math
import os
import sys
import time
from collections.abc import Callable
from typing import Protocol

from retinue.plumbing import clock


class Alarm(Protocol):
    """Calls a function once for each deadline. The call may be early, so the function must check the time."""

    def set(self, at_s: float) -> None:
        """Replace the deadline, in seconds of `clock.node_s`."""

    def close(self) -> None:
        """Cancel the alarm and release its resources."""


def new_alarm(loop: asyncio.AbstractEventLoop, wake: Callable[[], None]) -> Alarm:
    """The most precise alarm that this system has."""
    if sys.platform == "linux" and hasattr(os, "timerfd_create"):
        return _TimerfdAlarm(loop, wake)
    return _LoopAlarm(loop, wake)


if sys.platform == "linux":

    class _TimerfdAlarm:
        """A Linux timerfd, which is about 0.1 ms late."""

        def __init__(self, loop: asyncio.AbstractEventLoop, wake: Callable[[], None]) -> None:
            self._loop = loop
            self._wake = wake
            self._fd = os.timerfd_create(time.CLOCK_MONOTONIC, flags=os.TFD_NONBLOCK)
            loop.add_reader(self._fd, self._expired)

        def set(self, at_s: float) -> None:
            # The delay is rounded up to a nanosecond, because a delay of 0 would disarm the timer.
            os.timerfd_settime_ns(self._fd, initial=max(0, int((at_s - clock.node_s()) * 1e9)) + 1)

        def close(self) -> None:
            self._loop.remove_reader(self._fd)
            os.close(self._fd)

        def _expired(self) -> None:
            with contextlib.suppress(BlockingIOError):
                os.read(self._fd, 8)
            self._wake()


class _LoopAlarm:
    """The event loop's own timer. uvloop counts whole milliseconds, and can be more than one early or late."""

    def __init__(self, loop: asyncio.AbstractEventLoop, wake: Callable[[], None]) -> None:
        self._loop = loop
        self._wake = wake
        self._handle: asyncio.TimerHandle | None = None

    def set(self, at_s: float) -> None:
        self.close()
        # Rounded up: uvloop would round the last half millisecond down to nothing, and the loop would spin.
        delay_ms = max(0, math.ceil((at_s - clock.node_s()) * 1000))
        self._handle = self._loop.call_later(delay_ms / 1000, self._wake)

    def close(self) -> None:
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None
