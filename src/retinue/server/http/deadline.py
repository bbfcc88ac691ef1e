"""The deadline of a connection, which each request moves."""

import asyncio
from collections.abc import Callable


class Deadline:
    """Calls a function when its time has passed.

    Each request sets a deadline, and almost none expires. So an earlier timer is left running, and checks the current
    deadline when it fires.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.on_expiry: Callable[[], None] | None = None
        """The function to call. Setting it to `None` lifts the deadline."""
        self._loop = loop
        self._timer: asyncio.TimerHandle | None = None
        self._due_s = self._timer_due_s = 0.0

    def set(self, seconds: float, on_expiry: Callable[[], None]) -> None:
        """Replace the deadline by one in `seconds`."""
        self._due_s, self.on_expiry = self._loop.time() + seconds, on_expiry
        if self._timer is None or self._timer_due_s > self._due_s:
            self._stop_timer()
            self._timer_due_s = self._due_s
            self._timer = self._loop.call_at(self._due_s, self._check)

    def cancel(self) -> None:
        """Lift the deadline, and release the timer."""
        self.on_expiry = None
        self._stop_timer()

    def _check(self) -> None:
        self._timer = None
        if self.on_expiry is not None:
            left_s = self._due_s - self._loop.time()
            if left_s > 0:
                self.set(left_s, self.on_expiry)
            else:
                self.on_expiry()

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
