"""The event loop on virtual time: it never sleeps, never hangs, and runs a world in the right order."""

import asyncio
import signal
from collections.abc import AsyncIterator, Callable, Coroutine

import pytest

from retinue.lab.simulator.virtual_time import VirtualLoop, VirtualTime, run_virtually


def enter_world() -> VirtualTime:
    """Create a world, and attach the running loop to it."""
    world = VirtualTime(1)
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    loop.enter(world)
    return world


def test_a_hundred_days_take_no_time() -> None:
    async def main() -> float:
        await asyncio.sleep(100 * 86_400)
        return asyncio.get_running_loop().time()

    assert run_virtually(main()) == pytest.approx(100 * 86_400)


def test_a_sleep_without_end_is_an_error() -> None:
    with pytest.raises(RuntimeError, match="sleeps forever"):
        run_virtually(asyncio.sleep(1e9))


def test_tasks_and_the_world_take_turns_in_order_of_time() -> None:
    seen: list[tuple[float, str]] = []

    def note(what: str) -> None:
        seen.append((round(asyncio.get_running_loop().time(), 6), what))

    async def main() -> None:
        await asyncio.sleep(2)
        world = enter_world()
        for due_ms in (100, 250, 251, 400):
            world.after(due_ms, note, f"world {due_ms}")
        woken = asyncio.get_running_loop().create_future()
        world.after(250, woken.set_result, None)
        asyncio.get_running_loop().call_later(0.3, note, "timer 300")
        await woken
        note("woken")
        await asyncio.sleep(0.2)
        note("slept")

    run_virtually(main())
    assert seen == [
        (2.1, "world 100"),
        (2.25, "world 250"),
        (2.25, "woken"),
        (2.251, "world 251"),
        (2.3, "timer 300"),
        (2.4, "world 400"),
        (2.45, "slept"),
    ]


def test_the_clock_continues_after_a_world_is_left() -> None:
    async def main() -> float:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        for _ in range(3):
            enter_world()
            await asyncio.sleep(1)
            loop.leave()
            await asyncio.sleep(1)
        return loop.time()

    assert run_virtually(main()) == pytest.approx(6)


async def enter_twice() -> None:
    enter_world()
    enter_world()


async def wait_for_nothing() -> None:
    await asyncio.get_running_loop().create_future()


async def wait_in_a_ticking_world() -> None:
    world = enter_world()

    def tick() -> None:
        world.after(10_000, tick)

    tick()
    await wait_for_nothing()


@pytest.mark.parametrize(
    ("main", "error"),
    [
        (enter_twice, "leave that one first"),
        (wait_for_nothing, "deadlock"),
        (wait_in_a_ticking_world, "woken none of them"),
    ],
)
def test_a_loop_that_cannot_make_progress_is_an_error(
    main: Callable[[], Coroutine[None, None, None]], error: str
) -> None:
    with pytest.raises(RuntimeError, match=error):
        run_virtually(main())


def test_what_is_left_over_is_cancelled_and_closed() -> None:
    ended: list[str] = []

    async def leftover() -> None:
        try:
            await asyncio.sleep(1000)
        finally:
            ended.append("task")

    async def numbers() -> AsyncIterator[int]:
        try:
            yield 0
        finally:
            ended.append("generator")

    async def main() -> int:
        running = asyncio.create_task(leftover())
        iterator = numbers()
        await asyncio.sleep(0)
        assert not running.done()
        return await anext(iterator)

    assert run_virtually(main()) == 0
    assert sorted(ended) == ["generator", "task"]


@pytest.mark.parametrize("from_the_world", [False, True])
def test_an_interrupt_cancels_the_main_task(from_the_world: bool) -> None:
    cancelled: list[float] = []

    async def main() -> None:
        world = enter_world()
        if from_the_world:
            world.after(500, signal.raise_signal, signal.SIGINT)
        else:
            asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGINT)
        try:
            await asyncio.sleep(1000)
        except asyncio.CancelledError:
            cancelled.append(asyncio.get_running_loop().time())
            raise

    with pytest.raises(KeyboardInterrupt):
        run_virtually(main())
    assert len(cancelled) == 1
    assert cancelled[0] <= 0.5
