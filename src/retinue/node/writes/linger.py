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
"""How the wait for the clients of the last entry to write again grows with their number.

Each client adds `REFILL_PER_CLIENT_S` to `REFILL_S`, up to a total of `REFILL_MAX_S`.
"""


class Timer(Protocol):
    """A handle of a scheduled callback."""

    def cancel(self) -> None:
        """Cancel the callback."""


class Linger:
    """Decides how long queued writes wait for further ones, so that they share the next entry.

    `on_end` is called when the wait is over.
    """

    def __init__(self, call_later: Callable[[float, Callable[[], None]], Timer], on_end: Callable[[], None]) -> None:
        self._call_later = call_later
        self._on_end = on_end
        self._timer: Timer | None = None
        self.behind: object = None
        """The earlier entry for whose result and clients new writes wait; `None` if they need not wait."""
        self.enough = 0
        """How many clients with a queued write end the wait early; 0 while the entry `behind` is in flight."""

    def follow(self, entry: object) -> None:
        """Make new writes wait for the result of this entry, and cancel the timer of any earlier wait."""
        if self._timer is not None:
            self._timer.cancel()
        self.behind, self.enough, self._timer = entry, 0, None

    def begin(self) -> None:
        """Begin the wait of a newly queued write: end it at once if no entry is ahead, else have a timer end it."""
        if self.behind is None:
            self._on_end()
        elif self._timer is None:
            self._timer = self._call_later(IN_FLIGHT_S, self.end)

    def finished(self, clients: int, waiting: int) -> None:
        """Note that the entry `behind` has its result, and wait for its `clients` to write again.

        `waiting` is the number of other clients whose writes were queued before that result.
        """
        if clients > 1:
            self.follow(self.behind)
            self.enough = waiting + clients - 1
            self._timer = self._call_later(min(REFILL_S + clients * REFILL_PER_CLIENT_S, REFILL_MAX_S), self.end)
        else:
            self.end()

    def end(self) -> None:
        """Stop waiting for further writes, so that the queued ones are proposed."""
        self.follow(None)
        self._on_end()
