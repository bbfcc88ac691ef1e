"""Servers of other engines for tests, with replicas at chosen distances."""

from __future__ import annotations

import statistics
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import TypeVar

import pytest

from retinue.lab.advice import advise
from retinue.lab.targets.programs import ProgramMissing
from retinue.links.network import LinkPatch, Network, NetworkPatch

T = TypeVar("T")

TURNS, IN_A_TURN = 5, 3


@asynccontextmanager
async def started(engine: AbstractAsyncContextManager[T]) -> AsyncIterator[T]:
    """Start these servers or this target. Skips the test if the engine is unavailable."""
    async with AsyncExitStack() as stack:
        try:
            running = await stack.enter_async_context(engine)
        except ProgramMissing as error:
            pytest.skip(error.detail)
        yield running


def at_distances(distances_ms: Sequence[tuple[float, float]]) -> Network:
    """A network with these ranges of delay from the primary to `replica1` and so on."""
    links = {
        f"replica{number}": LinkPatch(min_delay_ms=low_ms, max_delay_ms=high_ms)
        for number, (low_ms, high_ms) in enumerate(distances_ms, 1)
    }
    network = Network(seed=1)
    network.configure(NetworkPatch(links={**links}), links)
    return network


async def errors_ms(
    url: str, quorums: Sequence[int], writes_ms: Callable[[int, int], Awaitable[list[float]]]
) -> list[float]:
    """The error of each quorum's predicted p50 against real writes; `writes_ms` takes a quorum and a count.

    Probes and writes alternate, so that temporary machine load slows both.
    """
    turns = []
    for _ in range(TURNS):
        advice = await advise(url, IN_A_TURN)
        predicted_ms = {row.quorum: row.p50_ms for row in advice.quorums if row.p50_ms is not None}
        turns.append([predicted_ms[k] - statistics.median(await writes_ms(k, IN_A_TURN)) for k in quorums])
    return [abs(statistics.median(of_quorum_ms)) for of_quorum_ms in zip(*turns, strict=True)]
