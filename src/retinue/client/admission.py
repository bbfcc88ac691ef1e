"""Backpressure for `AsyncClient`: a limit on the operations in flight, and so on its connections."""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable

from retinue.errors import RetinueError, Unreachable
from retinue.plumbing.clock import now_s


class ConcurrencyLimit:
    """Lets `limit` operations run at a time, and queues the others in order.

    Time in the queue does not count against an operation's timeout, so on a healthy cluster any number of them succeed.
    On a failed cluster, a long queue would need one timeout for every `limit` operations to drain. So an operation is
    refused if its last `timeout_s` in the queue saw nothing but cluster failures.
    """

    def __init__(self, limit: int, timeout_s: float) -> None:
        self._limit = limit
        self._running: set[object] = set()
        self._queued: OrderedDict[object, asyncio.Future[None]] = OrderedDict()
        self._timeout_s = timeout_s
        self._progress_s = 0.0
        self._failure = ""

    async def run[T](self, operation: Callable[..., Awaitable[T]], *arguments: object) -> T:
        """Run an operation when it is its turn."""
        ticket = object()
        try:
            try:
                if len(self._running) < self._limit:
                    self._running.add(ticket)
                else:
                    await self._wait(ticket)
                return await self._observe(operation(*arguments))
            finally:
                self._leave(ticket)
        except BaseException:
            self._leave(ticket)  # The exception may have interrupted the `_leave` above.
            raise

    async def _wait(self, ticket: object) -> None:
        queued_s = now_s()
        admitted = self._queued[ticket] = asyncio.get_running_loop().create_future()
        await admitted
        if self._failure and now_s() - max(queued_s, self._progress_s) > self._timeout_s:
            raise Unreachable(
                f"The request was not sent, because earlier requests have failed for {self._timeout_s:g} s. The last "
                f"error was: {self._failure}"
            )

    async def _observe[T](self, operation: Awaitable[T]) -> T:
        try:
            result = await operation
        except RetinueError as error:
            if error.status >= 500:
                self._failure = error.detail
            else:
                self._failure, self._progress_s = "", now_s()
            raise
        self._failure, self._progress_s = "", now_s()
        return result

    def _leave(self, ticket: object) -> None:
        """Remove an operation, running or queued, and admit the next ones.

        If an exception interrupts this at any line, a second call completes the work.
        """
        self._running.discard(ticket)
        self._queued.pop(ticket, None)
        while self._queued and len(self._running) < self._limit:
            following, admitted = next(iter(self._queued.items()))
            if not admitted.done():
                admitted.set_result(None)
            self._running.add(following)
            del self._queued[following]
