"""Turns: asyncio tasks that become ready together, such as watchers, share a part of each loop iteration.

This is for work that must stay in its own asyncio task, because it ends in a write to a client. Other work is a
sliced task (`tasks.py`).
"""

import asyncio
from collections import OrderedDict

from retinue.plumbing import clock


class Turns:
    """Lets tasks continue in the order of their arrival, for `slice_s` of each iteration, and at least one of them."""

    def __init__(self, slice_s: float) -> None:
        self._slice_s = slice_s
        self._ends_s: float | None = None
        self._waiting: OrderedDict[object, None] = OrderedDict()

    async def wait(self) -> None:
        """Return when it is the caller's turn. The turn lasts until the caller is next suspended."""
        ticket = object()
        self._waiting[ticket] = None
        try:
            while next(iter(self._waiting)) is not ticket or not self._has_time():  # noqa: ASYNC110 - once an iteration
                await asyncio.sleep(0)
        finally:
            del self._waiting[ticket]

    def _has_time(self) -> bool:
        if self._ends_s is not None:
            return clock.node_s() < self._ends_s
        self._ends_s = clock.node_s() + self._slice_s
        asyncio.get_running_loop().call_soon(self._end_slice)
        return True

    def _end_slice(self) -> None:
        self._ends_s = None
