"""Load generator: writes at the rate that the page has set.

The writes paint one picture after another, so that a lagging replica shows spots of the previous one.
"""

import asyncio
import random
import time
from collections.abc import Callable
from contextlib import suppress

from retinue.dashboard.pictures import PICTURES
from retinue.dashboard.writes import Writes
from retinue.errors import RetinueError
from retinue.server.feed.canvas import PAINTED

MAX_RATE = 1000
MAX_IN_FLIGHT = 900
"""The limit of writes in flight. Each uses a connection, and a node accepts 1000 by default."""

TIMEOUT_S = 5.0
"""The timeout of a write. A node responds within 4 s, unless it hangs."""

PICTURE_S = 14.0
PAUSE_S = 0.1
KEYS = tuple(PAINTED)


class LoadGenerator:
    """Generates load: `rate` writes a second, which paint the pictures."""

    def __init__(self, writes: Writes) -> None:
        self.rate = 0.0
        self._writes = writes
        self._shades = [-1] * len(KEYS)
        """The shade last written to each key.

        It starts as -1, so that the background is painted too: other keys may be shown in those cells.
        """

    async def run(self, watched: Callable[[], bool]) -> None:
        """Write until cancelled; pause while there are no viewers."""
        due_s = time.monotonic()
        async with asyncio.TaskGroup() as in_flight:
            while True:
                now_s = time.monotonic()
                if self.rate <= 0 or not watched():
                    due_s = now_s + PAUSE_S
                while due_s <= now_s and self.rate > 0:
                    # A busy machine skips writes that are more than a tenth of a second overdue.
                    due_s = max(due_s, now_s - PAUSE_S) + random.uniform(0.7, 1.3) / self.rate  # noqa: S311 - a load
                    if self._writes.in_flight < MAX_IN_FLIGHT:
                        in_flight.create_task(self._paint())
                await asyncio.sleep(min(PAUSE_S, due_s - now_s))

    async def paint_picture(self) -> None:
        """Write all canvas keys in one batch, so that they show a whole picture. Raises the errors of a write.

        It is the picture that precedes the current one in `PICTURES`.
        """
        picture = PICTURES[(_picture_number() - 1) % len(PICTURES)]
        writes = [{"key": key, "value": shade} for key, shade in zip(KEYS, picture, strict=True)]
        (await self._writes.send("POST", "/batch", {"writes": writes})).checked()
        self._shades = list(picture)

    async def _paint(self) -> None:
        """Write a key whose shade differs from the current picture, or any key if none does."""
        picture = PICTURES[_picture_number() % len(PICTURES)]
        wrong = [cell for cell, shade in enumerate(picture) if self._shades[cell] != shade]
        cell = random.choice(wrong or range(len(picture)))  # noqa: S311 - a load
        before, self._shades[cell] = self._shades[cell], picture[cell]
        written = False
        with suppress(RetinueError):
            response = await self._writes.send(
                "PUT", f"/kv/{KEYS[cell]}", {"value": picture[cell]}, timeout_s=TIMEOUT_S
            )
            written = response.status == 200
        if not written:
            self._shades[cell] = before


def _picture_number() -> int:
    return int(time.time() / PICTURE_S)
