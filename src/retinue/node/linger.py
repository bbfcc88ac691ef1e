"""How long writes wait for each other, so that they share a log entry.

An entry costs the cluster about as much as 25 writes in it. So there are two rules:

1. A write that finds no entry in flight leaves at the end of this loop iteration. A single client notices nothing.
2. Other writes wait for the result of that entry, and then until its clients have written again, all but one.
   Without the second wait, clients that write all the time fall into small groups that take turns.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

IN_FLIGHT_S = 0.005
"""How long a write waits at most for the result of the entry before it."""

AGAIN_S = 0.001
"""How long it waits after that result, for the clients of that entry to write again."""

AGAIN_EACH_S, AGAIN_MOST_S = 20e-6, 0.005
"""What each of these clients adds to that time, and the limit of the sum."""


class Timer(Protocol):
    """A callback that is due later."""

    def cancel(self) -> None:
        """Do not call it."""


class Linger:
    """The wait of the next entry. `on_end` is called when the wait is over."""

    def __init__(self, call_later: Callable[[float, Callable[[], None]], Timer], on_end: Callable[[], None]) -> None:
        self._call_later = call_later
        self._on_end = on_end
        self._timer: Timer | None = None
        self.behind: object = None
        """The entry that new writes wait behind; `None` if they may leave."""
        self.enough = 0
        """This number of waiting clients ends the wait; 0 while the entry is in flight."""

    def follow(self, entry: object) -> None:
        """Let new writes wait behind this entry."""
        self._stop_timer()
        self.behind, self.enough = entry, 0

    def begin(self) -> None:
        """A write waits: make sure that its wait ends."""
        if self.behind is None:
            self._on_end()
        elif self._timer is None:
            self._timer = self._call_later(IN_FLIGHT_S, self.end)

    def finished(self, clients: int, waiting: int) -> None:
        """The entry `behind` has returned its result to `clients`; `waiting` others had written before."""
        if clients > 1:
            self._stop_timer()
            self.enough = waiting + clients - 1
            self._timer = self._call_later(min(AGAIN_S + clients * AGAIN_EACH_S, AGAIN_MOST_S), self.end)
        else:
            self.end()

    def end(self) -> None:
        """Wait no longer."""
        self.follow(None)
        self._on_end()

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
