"""Running coroutines so that none is left behind by an error or a signal."""

import asyncio
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from types import FrameType
from typing import Any

from retinue.lab.windows_loop import new_proactor_loop, new_selector_loop
from retinue.plumbing import processes
from retinue.plumbing.platforms import IS_WINDOWS


def run_here[T](experiment: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that starts or changes servers.

    Each termination signal cancels it, so that it cleans up. Then this raises `KeyboardInterrupt`.
    """
    for number in processes.TERMINATION_SIGNALS:
        if number != signal.SIGINT and signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, lambda *_: signal.raise_signal(signal.SIGINT))
    with asyncio.Runner(loop_factory=new_proactor_loop if IS_WINDOWS else _new_posix_loop) as runner:
        loop = runner.get_loop()
        task = loop.create_task(experiment)
        with _cancelling_on_sigint(task):
            return loop.run_until_complete(task)


def run_client[T](client: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that opens only a few connections, and has nothing to clean up."""
    with asyncio.Runner(loop_factory=new_selector_loop if IS_WINDOWS else None) as runner:
        return runner.run(client)


def _new_posix_loop() -> asyncio.AbstractEventLoop:
    import uvloop  # Windows has none

    processes.raise_open_file_limit()
    return uvloop.new_event_loop()


@contextmanager
def _cancelling_on_sigint(task: asyncio.Task[Any]) -> Iterator[None]:
    """Let the first two Ctrl-Cs cancel the task. A third one is raised at once, in case the event loop is blocked.

    asyncio would raise the second one. That may drop the wake-up of a task, for which asyncio then waits forever, or
    leave a request to stop in the loop, which then fails to close.
    """
    before, count = signal.getsignal(signal.SIGINT), 0

    def cancel(number: int, frame: FrameType | None) -> None:
        nonlocal count
        count += 1
        if count > 2:
            raise KeyboardInterrupt
        task.get_loop().call_soon_threadsafe(task.cancel)

    if callable(before):  # An ignored signal stays ignored.
        signal.signal(signal.SIGINT, cancel)
    try:
        yield
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None
    finally:
        signal.signal(signal.SIGINT, before)
    if count:  # The signal came too late to cancel the task.
        raise KeyboardInterrupt


@contextmanager
def ignoring_sigint() -> Iterator[None]:
    """Ignore Ctrl-C, and the signals that `run_here` treats alike, during a block that takes seconds at most."""
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


async def uninterrupted(clean_up: Callable[[], Awaitable[None]]) -> None:
    """Run a short cleanup to its end with Ctrl-C ignored. If an earlier signal cancels the cleanup, it runs again."""
    with ignoring_sigint():
        try:
            await clean_up()
        except asyncio.CancelledError:
            await uninterrupted(clean_up)
            raise


@asynccontextmanager
async def tasks() -> AsyncIterator[asyncio.TaskGroup]:
    """A task group whose first error cancels the other tasks, and is raised without an `ExceptionGroup` around it."""
    try:
        async with asyncio.TaskGroup() as group:
            yield group
    except ExceptionGroup as errors:
        first = errors.exceptions[0]
    else:
        return
    raise first  # Raised outside the handler, the error keeps its own cause.
