"""Helpers that run scenarios and experiments on a simulated cluster."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import numpy as np

from retinue.lab.experiments.contract import Experiment, Run
from retinue.lab.options import NetworkConditions
from retinue.lab.results import Plot, RunSummary
from retinue.lab.simulator.virtual_time import run_virtually
from retinue.lab.targets.contract import Target, Written
from retinue.lab.targets.opening import Where, open_target
from retinue.lab.targets.simulated import SimulatedTarget

FOLLOWERS = 5
NO_DELAYS = NetworkConditions()


def on_target[T](
    scenario: Callable[[SimulatedTarget], Awaitable[T]],
    network: NetworkConditions = NO_DELAYS,
    *,
    seed: int = 1,
    followers: int = FOLLOWERS,
    write_quorum: int | None = None,
) -> T:
    """Run a scenario on a new simulated cluster."""

    async def main() -> T:
        async with SimulatedTarget(followers, seed, network, write_quorum=write_quorum) as target:
            return await scenario(target)

    return run_virtually(main())


async def write_all(target: Target, writes: int, concurrency: int = 10) -> list[Written]:
    """Write to ten keys in a closed loop, `writes` times in all."""
    numbers = iter(range(writes))
    results: list[Written] = []

    async def client() -> None:
        for number in numbers:
            results.append(await target.write(f"key{number % 10}", f"value {number}"))  # noqa: PERF401

    async with asyncio.TaskGroup() as clients:
        for _ in range(concurrency):
            clients.create_task(client())
    return results


def run_simulated[SettingsT, SampleT](experiment: Experiment[SettingsT, SampleT], settings: SettingsT) -> list[SampleT]:
    """The samples of a run, whose progress must never go back."""
    shares: list[float] = []
    run: Run[SampleT] = Run(lambda share, _: shares.append(share))

    async def main() -> None:
        async with open_target(Where(simulated=True), settings) as target:
            await experiment.measure(target, settings, run)

    run_virtually(main())
    assert shares == sorted(shares)
    assert 0 < shares[-1] <= 1.0001
    return run.samples


def drawn(plot: Plot, name: str) -> list[float]:
    """The y values of one series in the first panel of a plot."""
    [line] = [line for line in plot.figure.axes[0].lines if line.get_label() == name]
    return [float(height) for height in np.asarray(line.get_ydata())]


def rows_of(summary: RunSummary, number: int = 0) -> list[dict[str, Any]]:
    """The rows of the first table, or of another one, by column."""
    table = summary.tables[number]
    return [dict(zip(table.columns, row, strict=True)) for row in table.rows]


def answers_of(summary: RunSummary) -> list[str]:
    """The first sentence of each analysis, without its full stop."""
    return [analysis.text.partition(". ")[0].removesuffix(".") for analysis in summary.analyses]
