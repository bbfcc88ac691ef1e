"""Closed and open loops, on a simulated cluster: on virtual time every start and every wait is exact."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from itertools import pairwise

import pytest

from retinue.cluster.local.faults import Action
from retinue.errors import ClusterError, SettingsError
from retinue.lab.loads import closed_loop, open_loop
from retinue.lab.options import NetworkConditions
from retinue.lab.settling import GRACE_MS, ReplicaDumps, replicas_after
from retinue.lab.simulator.virtual_time import run_virtually
from retinue.lab.targets.contract import Target, Written
from retinue.lab.targets.simulated import SimulatedTarget
from tests.lab.simulating import on_target

Load = Callable[[Target, Iterable[int], Callable[[int], Awaitable[None]]], Awaitable[None]]

DELAYED = NetworkConditions(max_delay_ms=100)
SLOW = NetworkConditions(delay_distribution="fixed", max_delay_ms=100)


def closed(clients: int) -> Load:
    return lambda _, requests, send: closed_loop(requests, clients, send)


def opened(rate_per_s: float, **options: int) -> Load:
    return lambda target, requests, send: open_loop(
        target, requests, rate_per_s, lambda number, _: send(number), **options
    )


def loaded(load: Load, network: NetworkConditions = DELAYED, writes: int = 60) -> list[Written]:
    """The results of a load's writes on three simulated nodes, in order of completion."""
    results: list[Written] = []

    async def run(target: Target) -> None:
        async def send(number: int) -> None:
            results.append(await target.write(f"key{number % 10}", str(number)))

        await load(target, range(writes), send)

    on_target(run, network, followers=2)
    return results


@pytest.mark.parametrize("clients", [1, 7, 100])
def test_a_closed_loop_has_as_many_writes_in_flight_as_clients(clients: int) -> None:
    results = loaded(closed(clients))
    assert len(results) == 60
    steps = sorted([(written.begun_ms, 1) for written in results] + [(written.ended_ms, -1) for written in results])
    assert max(sum(step for _, step in steps[: count + 1]) for count in range(120)) == min(clients, 60)


def test_each_client_continues_as_soon_as_it_has_its_response() -> None:
    for before, after in pairwise(loaded(closed(1))):
        assert after.begun_ms == before.ended_ms


def test_an_open_loop_keeps_its_rate_however_slow_the_responses() -> None:
    results = loaded(opened(250), SLOW)
    starts = [written.begun_ms for written in results]
    assert [start - starts[0] for start in starts] == pytest.approx([4.0 * number for number in range(60)])
    assert all(100 < written.latency_ms < 110 for written in results)


def test_an_open_loop_passes_the_scheduled_start_when_a_write_waits_for_a_slot() -> None:
    waited_ms = []

    async def run(target: Target) -> None:
        async def send(_: int, intended_ms: float) -> None:
            waited_ms.append(target.now_ms() - intended_ms)
            await asyncio.sleep(0.1)

        await open_loop(target, range(20), 100, send, in_flight_limit=2)

    on_target(run)
    # Two at a time of 100 ms each, while ten arrive in 100 ms: each pair waits 80 ms more than the one before.
    assert waited_ms[-1] == pytest.approx(9 * 80)


def test_poisson_starts_repeat_with_their_seed() -> None:
    def gaps(seed: int) -> list[float]:
        starts = sorted(
            written.begun_ms for written in loaded(opened(100, poisson_seed=seed), NetworkConditions(), 400)
        )
        return [round(after - before, 6) for before, after in pairwise(starts)]

    assert gaps(1) == gaps(1) != gaps(2)
    # Exponential with mean 10 ms: the mean of 399 gaps lies within four standard errors of 0.5 ms.
    assert sum(gaps(1)) / 399 == pytest.approx(10, abs=2)
    assert min(gaps(1)) < 1 < 30 < max(gaps(1))


@pytest.mark.parametrize("load", [closed(5), opened(1000)], ids=["closed", "open"])
def test_a_loop_that_is_cancelled_or_fails_leaves_nothing_running(load: Load) -> None:
    async def send(number: int) -> None:
        await asyncio.sleep(number)
        raise SettingsError("There is nothing more to write.")

    async def run() -> None:
        async with SimulatedTarget(2, 1, SLOW) as target:
            before = asyncio.all_tasks()
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(load(target, range(1, 9), send), 0.15)
            assert asyncio.all_tasks() == before
            with pytest.raises(SettingsError, match="nothing more"):
                await load(target, range(9), send)
            assert asyncio.all_tasks() == before

    run_virtually(run())


# --- the replicas after a load ---


def test_replicas_that_still_differ_in_the_last_snapshot_get_more_time() -> None:
    async def scenario(target: SimulatedTarget) -> list[ReplicaDumps]:
        await target.write("other", "value")
        written = await target.write("key", "value")
        return [snapshot async for snapshot in replicas_after(target, {"key"}, written.ended_ms, (0, 10))]

    at_once, late = on_target(scenario, NetworkConditions(max_delay_ms=4000), write_quorum=1)
    assert (at_once.offset_ms, at_once.equal) == (0, False)
    assert (late.offset_ms, late.equal) == (10 + GRACE_MS, True)
    assert late.leading.keys() == {"key"}
    assert all(responded_ms >= late.requested_ms for _, responded_ms in late.followers.values())


def test_a_failed_snapshot_leaves_nothing_running() -> None:
    async def scenario(target: SimulatedTarget) -> None:
        await target.do(Action.KILL, target.nodes[1])
        await target.do(Action.PAUSE, target.nodes[2])
        before = asyncio.all_tasks()
        with pytest.raises(ClusterError, match=target.nodes[1]):
            await anext(replicas_after(target, {"key"}, target.now_ms(), (0,)))
        assert asyncio.all_tasks() == before

    on_target(scenario)
