"""Running coroutines so that none is left behind by an error or a signal."""

from __future__ import annotations

import asyncio
import itertools
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from types import FrameType
from typing import Any, TypeVar

from retinue.cluster import processes
from retinue.lab.windows_loop import new_proactor_loop, new_selector_loop
from retinue.platforms import IS_WINDOWS

T = TypeVar("T")


def run_here(experiment: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that starts or changes servers. Each termination signal cancels it, so that it cleans up."""
    for number in processes.TERMINATION_SIGNALS:
        if number != signal.SIGINT and signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, lambda *_: signal.raise_signal(signal.SIGINT))
    with asyncio.Runner(loop_factory=new_proactor_loop if IS_WINDOWS else _new_posix_loop) as runner:
        return runner.run(_interrupted_between_callbacks(experiment))


def run_client(client: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that opens only a few connections, and has nothing to clean up."""
    with asyncio.Runner(loop_factory=new_selector_loop if IS_WINDOWS else None) as runner:
        return runner.run(client)


def _new_posix_loop() -> asyncio.AbstractEventLoop:
    import uvloop  # Windows has none

    processes.raise_open_file_limit()
    return uvloop.new_event_loop()


async def _interrupted_between_callbacks(experiment: Coroutine[Any, Any, T]) -> T:
    """A second Ctrl-C that is raised at any line may drop the wake-up of a task, for which asyncio then waits forever.

    So the first two are handled by the event loop. A third one is raised at once, in case the loop is blocked.
    """
    loop, handler, count = asyncio.get_running_loop(), signal.getsignal(signal.SIGINT), itertools.count(1)
    if not callable(handler):
        return await experiment

    def defer(number: int, frame: FrameType | None) -> None:
        if next(count) > 2:
            raise KeyboardInterrupt
        loop.call_soon_threadsafe(handler, number, frame)

    signal.signal(signal.SIGINT, defer)
    try:
        return await experiment
    finally:
        signal.signal(signal.SIGINT, handler)


@contextmanager
def ignoring_sigint() -> Iterator[None]:
    """Ignore Ctrl-C, and the signals that `run_here` treats alike, during a block that takes seconds at most."""
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


async def uninterrupted(clean_up: Callable[[], Awaitable[None]]) -> None:
    """Finish a short cleanup in spite of signals. It runs again whenever one that came before it cancels it."""
    with ignoring_sigint():
        try:
            await clean_up()
        except asyncio.CancelledError:
            await uninterrupted(clean_up)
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
