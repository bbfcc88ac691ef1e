"""Backpressure for `AsyncClient`: a limit on the operations in flight, and so on its connections."""

from __future__ import annotations

import asyncio
import time
from types import TracebackType

from retinue.errors import RetinueError, Unreachable


class Admission:
    """Lets `limit` operations run at a time, and queues the others in order.

    Time in the queue does not count against an operation's timeout, so on a healthy cluster any number of them succeed.
    On a failed cluster, a long queue would need one timeout for every `limit` operations to drain. So an operation is
    refused if its last `timeout_s` in the queue saw nothing but cluster failures.
    """

    def __init__(self, limit: int, timeout_s: float) -> None:
        self._slots = asyncio.Semaphore(limit)
        self._timeout_s = timeout_s
        self._progress_s = 0.0
        self._failure = ""

    async def __aenter__(self) -> None:
        if not self._slots.locked():
            await self._slots.acquire()
            return
        queued_s = time.monotonic()
        await self._slots.acquire()
        if self._failure and time.monotonic() - max(queued_s, self._progress_s) > self._timeout_s:
            self._slots.release()
            raise Unreachable(
                f"The request was not sent, because earlier requests have failed for {self._timeout_s:g} s. The last "
                f"error was: {self._failure}"
            )

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if isinstance(error, RetinueError) and error.status >= 500:
            self._failure = error.detail
        elif error is None or isinstance(error, RetinueError):
            self._failure, self._progress_s = "", time.monotonic()
        self._slots.release()
