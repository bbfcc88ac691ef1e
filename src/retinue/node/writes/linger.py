"""Linger time for write batching: how long writes wait for each other to share a log entry.

An entry costs the cluster about as much as 25 writes in it. So there are two rules:

1. With no entry in flight, a write is proposed at the end of this loop iteration. A single client sees no delay.
2. Otherwise writes wait for the result of that entry, and then until all but one of its clients have written again.
   Without the second wait, continuously writing clients split into small groups that alternate.
"""

from collections.abc import Callable
from typing import Protocol

IN_FLIGHT_S = 0.005
"""The longest that a write waits for the result of the entry in flight."""

REFILL_S = 0.001
"""How long, after the result of an entry, a write waits for the clients of that entry to write again."""

REFILL_PER_CLIENT_S, REFILL_MAX_S = 20e-6, 0.005
"""What each client of the last entry adds to `REFILL_S`, and the cap on the total."""


class Timer(Protocol):
    """A handle of a scheduled callback."""

    def cancel(self) -> None:
        """Cancel the callback."""


class Linger:
    """The linger timer of the next entry. `on_end` is called when the wait is over."""

    def __init__(self, call_later: Callable[[float, Callable[[], None]], Timer], on_end: Callable[[], None]) -> None:
        self._call_later = call_later
        self._on_end = on_end
        self._timer: Timer | None = None
        self.behind: object = None
        """The entry that new writes wait behind; `None` if they need not wait."""
        self.enough = 0
        """This number of waiting clients ends the wait; 0 while the entry is in flight."""

    def follow(self, entry: object) -> None:
        """Let new writes wait behind this entry, and stop the timer."""
        if self._timer is not None:
            self._timer.cancel()
        self.behind, self.enough, self._timer = entry, 0, None

    def begin(self) -> None:
        """Ensure that the wait of a newly queued write ends."""
        if self.behind is None:
            self._on_end()
        elif self._timer is None:
            self._timer = self._call_later(IN_FLIGHT_S, self.end)

    def finished(self, clients: int, waiting: int) -> None:
        """Wait for the `clients` of the entry `behind`, which has its result, to write again.

        `waiting` is the number of other clients whose writes were queued before that result.
        """
        if clients > 1:
            self.follow(self.behind)
            self.enough = waiting + clients - 1
            self._timer = self._call_later(min(REFILL_S + clients * REFILL_PER_CLIENT_S, REFILL_MAX_S), self.end)
        else:
            self.end()

    def end(self) -> None:
        """End the wait, so that the queued writes are proposed."""
        self.follow(None)
        self._on_end()
