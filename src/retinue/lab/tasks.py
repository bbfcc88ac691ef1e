"""Running coroutines so that none is left behind by an error or a signal."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any, TypeVar

from retinue.cluster import processes

T = TypeVar("T")


def run_here(experiment: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that starts nodes or servers. Ctrl-C, SIGTERM and SIGHUP cancel it, so that it stops them."""
    import uvloop  # Windows has none

    processes.raise_open_file_limit()
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, lambda *_: signal.raise_signal(signal.SIGINT))
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(experiment)


@contextmanager
def ignoring_sigint() -> Iterator[None]:
    """Ignore Ctrl-C, and the signals that `run_here` treats alike, during a block that takes seconds at most."""
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


async def uninterrupted(clean_up: Callable[[], Awaitable[None]]) -> None:
    """Finish a short cleanup in spite of signals. It runs again if one that came just before it cancels it."""
    with ignoring_sigint():
        try:
            await clean_up()
        except asyncio.CancelledError:
            await clean_up()
            raise


@asynccontextmanager
async def tasks() -> AsyncIterator[asyncio.TaskGroup]:
    """Tasks that end with the block. The first error cancels the others and is raised unwrapped."""
    try:
        async with asyncio.TaskGroup() as group:
            yield group
    except ExceptionGroup as errors:
        first = errors.exceptions[0]
    else:
        return
    raise first  # Raised outside the handler, the error keeps its own cause.
