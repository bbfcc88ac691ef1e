"""Load generation: `closed_loop` clients wait for each response, `open_loop` starts requests on a schedule.

Times come from the target's clock, so both work on virtual time. Neither leaves a task running when it returns, fails
or is cancelled.
"""

import asyncio
import itertools
import random
import uuid
from collections.abc import Awaitable, Callable, Iterable, Iterator

from retinue.lab.targets.contract import Target
from retinue.lab.tasks import tasks

IN_FLIGHT_LIMIT = 800


def new_key_prefix(target: Target) -> str:
    """A key prefix that no earlier run used. On virtual time it is constant, so equal seeds give equal names."""
    return f"{target.key_prefix}lab-{'simulated' if target.virtual else uuid.uuid4().hex[:8]}-"


async def closed_loop[T](requests: Iterable[T], clients: int, send: Callable[[T], Awaitable[object]]) -> None:
    """Call `send` with each of the requests, from this many concurrent clients, each with one request in flight."""
    waiting = iter(requests)

    async def client() -> None:
        for request in waiting:
            await send(request)

    async with tasks() as group:
        for _ in range(clients):
            group.create_task(client())


async def open_loop[T](
    target: Target,
    requests: Iterable[T],
    rate_per_s: float,
    send: Callable[[T, float], Awaitable[object]],
    *,
    poisson_seed: int | None = None,
    in_flight_limit: int = IN_FLIGHT_LIMIT,
) -> None:
    """`send` the requests at a fixed rate, or as a Poisson process with `poisson_seed`, regardless of responses.

    `send` also gets the scheduled start in ms. Latency counts from there, so it includes queueing (no coordinated
    omission). At `in_flight_limit` the next request waits for a free slot. Event loops wake up to about a millisecond
    late; all starts are computed from the first, so this error does not accumulate.
    """
    slots = asyncio.Semaphore(in_flight_limit)

    async def send_one(request: T, intended_ms: float) -> None:
        try:
            await send(request, intended_ms)
        finally:
            slots.release()

    first_ms = target.now_ms()
    async with tasks() as group:
        for request, start_ms in zip(requests, _starts_ms(rate_per_s, poisson_seed), strict=False):
            await asyncio.sleep(max(0.0, first_ms + start_ms - target.now_ms()) / 1000)
            await slots.acquire()
            group.create_task(send_one(request, first_ms + start_ms))


def _starts_ms(rate_per_s: float, poisson_seed: int | None) -> Iterator[float]:
    """The scheduled starts, in ms after the first."""
    gap_ms = 1000 / rate_per_s
    if poisson_seed is None:
        return (number * gap_ms for number in itertools.count())
    rng = random.Random(f"{poisson_seed}/starts")
    return itertools.accumulate((rng.expovariate(1 / gap_ms) for _ in itertools.count()), initial=0.0)
