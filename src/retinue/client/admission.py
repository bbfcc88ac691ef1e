"""A bound on the operations that an `AsyncClient` has in flight, and so on its connections."""

from __future__ import annotations

import asyncio
import time
from types import TracebackType

from retinue.errors import RetinueError, Unreachable


class Admission:
    """Lets `limit` operations run at a time; the others wait in order.

    Waiting does not count against an operation's timeout, so any number of them succeed on a cluster that works. When
    it does not, a long queue would take one timeout for every `limit` operations to fail. So an operation is refused if
    only failures of the cluster have happened in its last `timeout_s` of waiting.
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
                f"The request was not sent, because those before it have failed for {self._timeout_s:g} s. The last "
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
