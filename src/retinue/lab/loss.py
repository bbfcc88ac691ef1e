"""`retinue lab loss`: whether an acknowledged write survives a failover, on another engine and on retinue.

One of three replicas has the write when it is acknowledged: it is near the primary, and the others are far away. The
primary is then killed, along with its entries in flight. Whether the write survives depends on the next primary.
"""

import enum
import importlib
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import msgspec

from retinue.cluster.local.faults import Action
from retinue.core.events import Outcome
from retinue.errors import ClusterError, NoQuorum, SettingsError
from retinue.lab.experiments.contract import simulate_network
from retinue.lab.options import ENGINES, PROMOTING, Delivery, ExperimentSettings
from retinue.lab.results import ResultTable, table
from retinue.lab.targets.contract import Target
from retinue.lab.targets.engines.servers import PromotingTarget
from retinue.lab.targets.retinue import local_cluster
from retinue.lab.tasks import tasks

DISTANCES_MS = (0.0, 2000.0, 4000.0)
"""The simulated delay of each replica. The far ones are so long that no entry arrives before the primary is killed."""

TIMEOUT_MS, POLL_S = 30_000.0, 0.01

KEY, BEFORE, ACKNOWLEDGED = "lab-loss", "before", "acknowledged"


class Successor(enum.StrEnum):
    """The replica that is promoted."""

    SLOWEST = "the slowest replica"
    MOST_ADVANCED = "the most advanced replica"
    WITHOUT_IT = "another replica, while the most advanced is down"


class Fate(enum.StrEnum):
    """What becomes of the acknowledged write in a failover."""

    KEPT = "kept"
    LOST = "lost"
    REFUSED = "take-over refused"
    """No node takes over from the failed leader, because the acknowledged write could be lost."""


class Losses(msgspec.Struct, frozen=True, kw_only=True):
    """The outcomes on `engine` and on retinue, and retinue's error message if it refused a take-over."""

    engine: str
    on_engine: dict[Successor, Fate]
    on_retinue: dict[Successor, Fate]
    refusal: str


async def lose(engine: str, parent: Path) -> Losses:
    """Run the scenario on both clusters, with their data below `parent`. Raises `SettingsError` and `ClusterError`."""
    if engine not in PROMOTING:
        why = "it elects its own leader, and never one that lacks a write" if engine in ENGINES else "it is not known"
        raise SettingsError(f"--on={engine} is not possible: {why}. Choose one of {', '.join(PROMOTING)}.")
    module = importlib.import_module(f"retinue.lab.targets.engines.{engine}")
    settings = ExperimentSettings(followers=len(DISTANCES_MS), distances_ms=DISTANCES_MS)
    in_order = msgspec.structs.replace(settings, delivery=Delivery.IN_ORDER)
    async with tasks() as group:
        engine_task = group.create_task(_on_engine(module.cluster(in_order, parent), in_order))
        retinue_task = group.create_task(_on_retinue(settings, parent))
    name, on_engine = engine_task.result()
    on_retinue, refusal = retinue_task.result()
    return Losses(engine=name, on_engine=on_engine, on_retinue=on_retinue, refusal=refusal)


async def _acknowledge(target: Target, settings: ExperimentSettings) -> None:
    """Make the write whose survival is tested: only the nearest replica has it when it is acknowledged.

    Before that, an older value is replicated to all nodes.
    """
    await _write(target, BEFORE)
    for node in target.nodes[1:]:
        await _value_at(target, node)
    await simulate_network(target, settings)
    await _write(target, ACKNOWLEDGED)


async def _write(target: Target, value: str) -> None:
    written = await target.write(KEY, value, 1)
    if written.outcome is not Outcome.COMMITTED:
        raise ClusterError(f"The write was not acknowledged: {written.detail}")


async def _value_at(target: Target, node: str) -> str:
    """Wait until a node has a value, and return it. The node may have just started."""
    async for _ in target.polls(POLL_S, TIMEOUT_MS):
        if (seen := await target.read(node, KEY)).cell is not None:
            return seen.cell.value
    raise ClusterError(f"{node} has nothing after {TIMEOUT_MS / 1000:g} s: {seen.detail or 'no value'}")


async def _fate_at(target: Target, node: str) -> Fate:
    return Fate.KEPT if await _value_at(target, node) == ACKNOWLEDGED else Fate.LOST


async def _on_engine(
    started: AbstractAsyncContextManager[PromotingTarget], settings: ExperimentSettings
) -> tuple[str, dict[Successor, Fate]]:
    """Run the scenario on another engine, and promote each replica in turn. Returns the engine's name and the fates."""
    fates = {}
    async with started as target:
        primary, near, far, farthest = target.nodes
        await _acknowledge(target, settings)
        await target.kill(primary)
        for successor, node in (
            (Successor.SLOWEST, farthest),
            (Successor.MOST_ADVANCED, near),
            (Successor.WITHOUT_IT, far),
        ):
            if successor is Successor.WITHOUT_IT:
                await target.kill(near)
            await target.promote(node)
            fates[successor] = await _fate_at(target, node)
        return target.engine, fates


async def _on_retinue(settings: ExperimentSettings, parent: Path) -> tuple[dict[Successor, Fate], str]:
    """Run the failovers on retinue. Returns the write's fate under each successor, and any refused take-over's error.

    The case in which the most advanced follower is down comes first, because a take-over replicates the write to all
    nodes.
    """
    fates, refusal = {}, ""
    async with local_cluster(ExperimentSettings(followers=settings.followers), parent, write_quorum=1) as target:
        leader, near, far, farthest = target.nodes
        await _acknowledge(target, settings)
        await target.do(Action.KILL, leader)
        await target.do(Action.KILL, near)
        try:
            await target.do(Action.PROMOTE, far)
            fates[Successor.WITHOUT_IT] = await _fate_at(target, far)
        except NoQuorum as error:
            fates[Successor.WITHOUT_IT], refusal = Fate.REFUSED, error.detail
        await target.do(Action.START, near)
        await _value_at(target, near)
        for successor, node in ((Successor.SLOWEST, farthest), (Successor.MOST_ADVANCED, near)):
            await target.do(Action.PROMOTE, node)
            fates[successor] = await _fate_at(target, node)
    return fates, refusal


def table_of(losses: Losses) -> ResultTable:
    """The table of the write's fates, with one row for each replica that may be promoted."""
    rows = [
        {
            "then takes over": successor,
            losses.engine: losses.on_engine[successor],
            "retinue": losses.on_retinue[successor],
        }
        for successor in Successor
    ]
    return table("The primary dies when 1 of 3 replicas has confirmed a write. What becomes of it?", rows)


def lesson_of(losses: Losses) -> list[str]:
    """The explanation of the table, one sentence per line."""
    lines = [f"{losses.engine} promotes any replica as it is. That choice can lose an acknowledged write."]
    lines.append("retinue first contacts enough nodes that one has the write, and replicates it to the new leader.")
    return [*lines, f"If too few respond, it refuses: {losses.refusal}"] if losses.refusal else lines
