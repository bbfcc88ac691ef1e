"""Waiting with a timeout, in ways that an exception or a signal handler cannot leave half done."""

import asyncio
import threading
from collections.abc import Callable
from functools import partial

from retinue.client.interruptions import suppress_own


class Wakeup:
    """Ends the current or the next wait of one thread or task.

    Any thread or signal handler may call `set`. `threading.Event.set` takes a mutex, and so can deadlock in a signal
    handler.
    """

    def __init__(self) -> None:
        self._signal = threading.Lock()
        """A lock that is unlocked while a wakeup is pending."""
        self._signal.acquire()
        self._wake_task: Callable[[], object] | None = None

    def set(self) -> None:
        """Wake the waiter."""
        with suppress_own(RuntimeError):  # A wakeup is pending already, or the waiter's loop is closed.
            self._signal.release()
            if (wake_task := self._wake_task) is not None:
                wake_task()

    def wait(self, timeout_s: float) -> bool:
        """Block until a wakeup, and return whether one came before the timeout."""
        return self._signal.acquire(timeout=timeout_s)

    async def wait_async(self, timeout_s: float) -> None:
        """Wait in the running event loop until a wakeup or the timeout."""
        woken = asyncio.Event()
        self._wake_task = partial(asyncio.get_running_loop().call_soon_threadsafe, woken.set)
        if not self.wait(0):
            await wait_for_event(woken, timeout_s)
            self.wait(0)
        self._wake_task = None


async def wait_for_event(event: asyncio.Event, timeout_s: float) -> None:
    """Wait until the event is set, and set it at the timeout. Unlike `asyncio.timeout`, it never cancels the task."""
    timer = asyncio.get_running_loop().call_later(timeout_s, event.set)
    try:
        await event.wait()
    finally:
        timer.cancel()
