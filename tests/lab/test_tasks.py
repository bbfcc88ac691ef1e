"""Signals end an experiment, wherever they arrive."""

import asyncio
import signal
from contextlib import asynccontextmanager

import pytest

from retinue.lab.tasks import run_here, uninterrupted


@pytest.fixture(autouse=True)
def _restored_handlers():
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.parametrize(("count", "wanted"), [(1, ["woken", "ended"]), (2, ["woken", "ended"]), (3, ["ended"])])
def test_only_a_third_signal_interrupts_a_callback_of_the_event_loop(count, wanted):
    steps = []

    def wake():
        for _ in range(count):
            signal.raise_signal(signal.SIGINT)
        steps.append("woken")

    async def experiment():
        asyncio.get_running_loop().call_soon(wake)
        try:
            await asyncio.sleep(60)
        finally:
            steps.append("ended")

    with pytest.raises(KeyboardInterrupt):
        run_here(experiment())
    assert steps == wanted
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


@pytest.mark.parametrize("count", [1, 2])
def test_a_cleanup_ends_in_spite_of_signals_that_came_just_before_it(count):
    steps = []

    async def clean_up():
        await asyncio.sleep(0.01)
        steps.append("cleaned up")

    async def experiment():
        for _ in range(count):
            signal.raise_signal(signal.SIGINT)
        await uninterrupted(clean_up)

    with pytest.raises(KeyboardInterrupt):
        run_here(experiment())
    assert steps == ["cleaned up"]


@pytest.mark.parametrize("iterations_left", range(3))
def test_a_second_signal_at_the_end_of_the_cleanup_is_an_ordinary_interrupt(iterations_left):
    @asynccontextmanager
    async def servers():
        try:
            yield
        finally:
            signal.raise_signal(signal.SIGINT)
            for _ in range(iterations_left):
                await asyncio.sleep(0)

    context = servers()  # A generator that is still referenced makes the closing of the loop take several iterations.

    async def experiment():
        async with context:
            signal.raise_signal(signal.SIGINT)
            await asyncio.sleep(60)

    with pytest.raises(KeyboardInterrupt):
        run_here(experiment())


def test_a_signal_in_the_last_step_is_not_lost():
    async def experiment():
        signal.raise_signal(signal.SIGINT)

    with pytest.raises(KeyboardInterrupt):
        run_here(experiment())
