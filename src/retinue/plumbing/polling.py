"""Polling: waiting for a state that no event announces, in a thread or in an event loop."""

import math
import time
from collections.abc import Callable
from typing import Self

from retinue.plumbing import clock


class Polls:
    """The turns of a loop that polls, for `for` or `async for`. Each turn gets the seconds since the polls began.

    The first turn comes at once, and each later one after a pause of `interval_s`. The loop ends after the first turn
    that finishes beyond `timeout_s`, so its `else` handles the timeout. With `shortest_s`, the pauses begin that short
    and grow with the time waited, so that a state which comes soon is noticed soon.
    """

    def __init__(
        self,
        interval_s: float,
        timeout_s: float = math.inf,
        *,
        shortest_s: float | None = None,
        now_s: Callable[[], float] | None = None,
    ) -> None:
        self._interval_s, self._timeout_s = interval_s, timeout_s
        self._shortest_s = shortest_s or interval_s
        self._now_s = now_s or clock.node_s
        self._began_s = self._now_s()
        self._has_polled = False

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> float:
        if self._has_polled:
            if self._is_over():
                raise StopIteration
            time.sleep(self._pause_s())
        self._has_polled = True
        return self._waited_s()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> float:
        import asyncio  # At the top, it would slow the start of the programs that have no event loop.

        if self._has_polled:
            if self._is_over():
                raise StopAsyncIteration
            await asyncio.sleep(self._pause_s())
        self._has_polled = True
        return self._waited_s()

    async def until(self, condition: Callable[[], object]) -> bool:
        """Poll a condition in an event loop until it holds. Returns false on a timeout."""
        async for _ in self:
            if condition():
                return True
        return False

    def _waited_s(self) -> float:
        return self._now_s() - self._began_s

    def _is_over(self) -> bool:
        return self._waited_s() >= self._timeout_s

    def _pause_s(self) -> float:
        return min(max(self._waited_s() / 8, self._shortest_s), self._interval_s)
