"""Per-event-loop resources: a connection works only in the loop and the process that opened it."""

import asyncio
import os
from collections.abc import AsyncGenerator, Callable
from typing import Protocol

from retinue.client.interruptions import suppress_own


class _Closable(Protocol):
    def close(self) -> None: ...


class PerLoop[Resource: _Closable]:
    """Creates a resource for each event loop on first use, and closes it when that loop shuts down.

    A forked child never closes what it inherits: it shares the loop's epoll instance with the parent, so closing a
    transport would unregister the parent's socket.
    """

    def __init__(self, create: Callable[[], Resource]) -> None:
        self._create = create
        self.closed = False
        self._entries: dict[tuple[int, asyncio.AbstractEventLoop], tuple[Resource, AsyncGenerator[None]]] = {}

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle this object without its resources. The copy is open, even if the original is closed."""
        return PerLoop, (self._create,)

    async def get(self) -> Resource:
        """The resource of the running loop."""
        key = os.getpid(), asyncio.get_running_loop()
        if (entry := self._entries.get(key)) is not None:
            return entry[0]
        for pid, loop in self._entries.copy():
            if pid == key[0] and loop.is_closed():
                self._entries.pop((pid, loop), None)
        resource = self._create()
        finalizer = _close_at_shutdown(resource)
        await anext(finalizer)
        self._entries[key] = resource, finalizer
        if self.closed:
            resource.close()
        return resource

    def close(self) -> None:
        """Close all resources, each in its own loop. Those created later are closed immediately."""
        self.closed = True
        running = asyncio.get_running_loop()
        for (pid, loop), (resource, _) in self._entries.copy().items():
            if pid != os.getpid():
                continue
            if loop is running:
                resource.close()
            else:
                with suppress_own(RuntimeError):  # That loop is closed.
                    loop.call_soon_threadsafe(resource.close)


async def _close_at_shutdown(resource: _Closable) -> AsyncGenerator[None]:
    """Close `resource` when the running loop shuts down.

    A loop has no shutdown callbacks, but `asyncio.run` closes suspended generators while the loop still runs.
    """
    pid = os.getpid()
    try:
        yield
    finally:
        if pid == os.getpid():
            resource.close()
