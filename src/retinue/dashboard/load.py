"""Writes that the dashboard sends by itself, at the rate that its page asks for.

They paint one picture after the other, so that a copy that is behind shows as spots of the last one.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable
from contextlib import suppress

from retinue.dashboard.pictures import PICTURES
from retinue.dashboard.writes import Writes
from retinue.errors import RetinueError
from retinue.live.canvas import PAINTED

MOST_A_SECOND = 1000
MOST_UNDER_WAY = 900
"""A node takes 1000 connections by default, and each write under way has one."""

TIMEOUT_S = 5.0
"""A node answers after 4 s at the latest, if it does not hang."""

PICTURE_S = 14.0
REST_S = 0.1
KEYS = tuple(PAINTED)


class Load:
    """Writes `rate` times a second."""

    def __init__(self, writes: Writes) -> None:
        self.rate = 0.0
        self._writes = writes
        self._shades = [0] * len(KEYS)
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self, watched: Callable[[], bool]) -> None:
        """Write until this is cancelled, and rest while nobody has `watched`."""
        due_s = time.monotonic()
        while True:
            now_s = time.monotonic()
            if self.rate <= 0 or not watched():
                due_s = now_s + REST_S
            while due_s <= now_s and self.rate > 0:
                # What a busy machine has not managed within a tenth of a second is left out.
                due_s = max(due_s, now_s - REST_S) + random.uniform(0.7, 1.3) / self.rate  # noqa: S311 - a load
                if self._writes.under_way < MOST_UNDER_WAY:
                    task = asyncio.create_task(self._paint())
                    self._tasks.add(task)
                    task.add_done_callback(self._tasks.discard)
            await asyncio.sleep(min(REST_S, due_s - now_s))

    async def _paint(self) -> None:
        """Write a key whose shade differs from the picture of this moment, or any if none does."""
        picture = PICTURES[int(time.time() / PICTURE_S) % len(PICTURES)]
        wrong = [place for place, shade in enumerate(picture) if self._shades[place] != shade]
        place = random.choice(wrong or range(len(picture)))  # noqa: S311 - a load
        before, self._shades[place] = self._shades[place], picture[place]
        written = False
        with suppress(RetinueError):
            answer = await self._writes.send(
                "PUT", f"/kv/{KEYS[place]}", {"value": picture[place]}, timeout_s=TIMEOUT_S
            )
            written = answer.status == 200
        if not written:
            self._shades[place] = before
