"""Polling for a condition, instead of sleeps that a busy machine would miss; and a decorator for async tests."""

import asyncio
import functools
import inspect
import time
from collections.abc import Callable, Coroutine

import uvloop

WAIT_TIMEOUT_S = 20.0

PRACTICE_START_S = 90.0
"""The six practice nodes begin in new interpreters, and need 5 s of CPU time, for which other tests compete."""


def wait_until(
    condition: Callable[[], object],
    what: str = "the condition",
    timeout_s: float = WAIT_TIMEOUT_S,
    poll_s: float = 0.01,
) -> float:
    """Poll until `condition` is true, and return the seconds taken. Fails the test on timeout."""
    started_s = time.monotonic()
    while not condition():
        assert time.monotonic() - started_s < timeout_s, f"not within {timeout_s:g} s: {what}"
        time.sleep(poll_s)
    return time.monotonic() - started_s


async def until(
    condition: Callable[[], object], what: str = "the condition", timeout_s: float = WAIT_TIMEOUT_S
) -> None:
    """Like `wait_until`, without blocking the event loop. `condition` may be a coroutine function."""
    deadline_s = time.monotonic() + timeout_s
    while not (await holds if inspect.isawaitable(holds := condition()) else holds):
        assert time.monotonic() < deadline_s, f"not within {timeout_s:g} s: {what}"
        await asyncio.sleep(0.003)


def in_loop[**Parameters](test: Callable[Parameters, Coroutine[object, object, None]]) -> Callable[Parameters, None]:
    """Turn a coroutine into a test that runs on its own uvloop, as nodes do."""

    @functools.wraps(test)
    def run(*args: Parameters.args, **kwargs: Parameters.kwargs) -> None:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(test(*args, **kwargs))

    return run
