"""The limit on the time that the probes of one solution take. No verdict depends on the time that is left."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

LIMIT_S = 600.0
"""The time limit for all probes of one solution. Each probe has timeouts too; this ends a check that hits them all."""


class TimeLimit:
    """Ends a block after `limit_s`, without an error. The clock stands still while nodes start."""

    def __init__(self, limit_s: float = LIMIT_S) -> None:
        self.limit_s = limit_s
        self.is_spent = False
        self._timeout: asyncio.Timeout | None = None

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the block under the time limit. If the limit is reached, the block is cancelled and `is_spent` is set."""
        timeout = self._timeout = asyncio.timeout(self.limit_s)
        try:
            async with timeout:
                yield
        except TimeoutError:
            if not timeout.expired():
                raise
            self.is_spent = True
        finally:
            self._timeout = None

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """Stop the clock during the block, so that its time does not count towards the limit."""
        timeout, loop = self._timeout, asyncio.get_running_loop()
        if timeout is None or (ends_s := timeout.when()) is None:
            yield
            return
        left_s = ends_s - loop.time()
        timeout.reschedule(None)
        try:
            yield
        finally:
            timeout.reschedule(loop.time() + left_s)
