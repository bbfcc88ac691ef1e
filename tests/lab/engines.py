"""Servers of other engines for tests, with replicas at chosen distances."""

import math
import socket
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager

import pytest

from retinue.lab.advice.quorums import advise
from retinue.lab.targets.engines.programs import ProgramMissing
from retinue.node.links.network import LinkPatch, Network, NetworkPatch

FEWEST_TURNS, IN_A_TURN, TIMEOUT_S = 3, 3, 40

NOISE_MS = 15
"""The error that a prediction may have. The replicas of the tests are farther apart than that."""


@asynccontextmanager
async def started[T](engine: AbstractAsyncContextManager[T]) -> AsyncIterator[T]:
    """Start these servers or this target. Skips the test if the engine is unavailable."""
    async with AsyncExitStack() as stack:
        try:
            running = await stack.enter_async_context(engine)
        except ProgramMissing as error:
            pytest.skip(error.detail)
        yield running


def listens(port: int) -> bool:
    """Whether a server accepts connections. A probe that binds the port could take it from a server that starts."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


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

    A busy machine only ever adds latency. So probes and writes take turns, and the fastest turn of each counts. Turns
    go on until the errors are within `NOISE_MS`, or `TIMEOUT_S` has passed.
    """
    predicted_ms, real_ms = dict.fromkeys(quorums, math.inf), dict.fromkeys(quorums, math.inf)
    deadline_s, turns = time.monotonic() + TIMEOUT_S, 0
    while True:
        rows = {row.quorum: row for row in (await advise(url, IN_A_TURN)).quorums}
        for k in quorums:
            predicted_ms[k] = min(predicted_ms[k], rows[k].p50_ms)
            real_ms[k] = min(real_ms[k], statistics.median(await writes_ms(k, IN_A_TURN)))
        errors, turns = [abs(predicted_ms[k] - real_ms[k]) for k in quorums], turns + 1
        if turns >= FEWEST_TURNS and (max(errors) <= NOISE_MS or time.monotonic() > deadline_s):
            return errors
