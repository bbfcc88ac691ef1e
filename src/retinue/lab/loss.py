"""What becomes of an acknowledged write when the primary dies: on another engine, and on a cluster of ours.

One of three replicas has the write when it is acknowledged: it is near the primary, and the others are far away. Then
the primary is killed, and with it the copies that are on their way. It depends on the next primary who finds the write.
"""

from __future__ import annotations

import asyncio
import enum
import importlib
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import msgspec

from retinue.core.events import Outcome
from retinue.errors import ClusterError, NoQuorum, SettingsError
from retinue.lab.experiments.contract import simulate_network
from retinue.lab.options import ENGINES, PROMOTING, Delivery, ExperimentSettings
from retinue.lab.results import Table, table
from retinue.lab.targets.contract import Action, Target
from retinue.lab.targets.retinue import local_cluster
from retinue.lab.targets.servers import PromotingTarget
from retinue.lab.tasks import tasks

DISTANCES_MS = (0.0, 2000.0, 4000.0)
"""Of the replicas. The far ones are so far away that no copy arrives before the primary is killed."""

PATIENCE_MS, POLL_S = 30_000.0, 0.01

KEY, BEFORE, ACKNOWLEDGED = "lab-loss", "before", "acknowledged"


class Heir(enum.StrEnum):
    """Which replica takes over."""

    SLOWEST = "the slowest replica"
    MOST_ADVANCED = "the most advanced replica"
    WITHOUT_IT = "another replica, while the most advanced is down"


class Fate(enum.StrEnum):
    """What becomes of the write. `REFUSED`: no node takes over, because the write could be lost."""

    KEPT = "kept"
    LOST = "lost"
    REFUSED = "take-over refused"


class Losses(msgspec.Struct, frozen=True, kw_only=True):
    """What became of the write on the `engine` and on retinue, and what retinue said when it refused."""

    engine: str
    on_engine: dict[Heir, Fate]
    on_retinue: dict[Heir, Fate]
    refusal: str


async def lose(engine: str, parent: Path) -> Losses:
    """Start both clusters, their data below `parent`, and see. Raises `SettingsError` and `ClusterError`."""
    if engine not in PROMOTING:
        why = "it elects its leader itself, and none that lacks a write" if engine in ENGINES else "it is not known"
        raise SettingsError(f"--on={engine} is not possible: {why}. Choose one of {', '.join(PROMOTING)}.")
    module = importlib.import_module(f"retinue.lab.targets.{engine}")
    settings = ExperimentSettings(followers=len(DISTANCES_MS), distances_ms=DISTANCES_MS)
    in_order = msgspec.structs.replace(settings, delivery=Delivery.IN_ORDER)
    async with tasks() as group:
        theirs = group.create_task(_on_engine(module.cluster(in_order, parent), in_order))
        ours = group.create_task(_on_retinue(settings, parent))
    name, on_engine = theirs.result()
    on_retinue, refusal = ours.result()
    return Losses(engine=name, on_engine=on_engine, on_retinue=on_retinue, refusal=refusal)


async def _acknowledge(target: Target, settings: ExperimentSettings) -> None:
    """Give all replicas a value, then write a second value, which only the nearest has when it is acknowledged."""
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
    """What a node has, as soon as it has anything. It may have been started a moment ago."""
    deadline_ms = target.now_ms() + PATIENCE_MS
    while (seen := await target.read(node, KEY)).cell is None:
        if target.now_ms() > deadline_ms:
            raise ClusterError(f"{node} has nothing after {PATIENCE_MS / 1000:g} s: {seen.detail or 'no value'}")
        await asyncio.sleep(POLL_S)
    return seen.cell.value


async def _fate_at(target: Target, node: str) -> Fate:
    return Fate.KEPT if await _value_at(target, node) == ACKNOWLEDGED else Fate.LOST


async def _on_engine(
    started: AbstractAsyncContextManager[PromotingTarget], settings: ExperimentSettings
) -> tuple[str, dict[Heir, Fate]]:
    """Each replica takes over in turn, and knows nothing of the others."""
    fates = {}
    async with started as target:
        primary, near, far, farthest = target.nodes
        await _acknowledge(target, settings)
        await target.kill(primary)
        for heir, node in ((Heir.SLOWEST, farthest), (Heir.MOST_ADVANCED, near), (Heir.WITHOUT_IT, far)):
            if heir is Heir.WITHOUT_IT:
                await target.kill(near)
            await target.promote(node)
            fates[heir] = await _fate_at(target, node)
        return target.engine, fates


async def _on_retinue(settings: ExperimentSettings, parent: Path) -> tuple[dict[Heir, Fate], str]:
    """The most advanced follower is down at first, because a take-over gives the write to all others."""
    fates, refusal = {}, ""
    async with local_cluster(ExperimentSettings(followers=settings.followers), parent, write_quorum=1) as target:
        leader, near, far, farthest = target.nodes
        await _acknowledge(target, settings)
        await target.do(Action.KILL, leader)
        await target.do(Action.KILL, near)
        try:
            await target.do(Action.PROMOTE, far)
            fates[Heir.WITHOUT_IT] = await _fate_at(target, far)
        except NoQuorum as error:
            fates[Heir.WITHOUT_IT], refusal = Fate.REFUSED, error.detail
        await target.do(Action.START, near)
        await _value_at(target, near)
        for heir, node in ((Heir.SLOWEST, farthest), (Heir.MOST_ADVANCED, near)):
            await target.do(Action.PROMOTE, node)
            fates[heir] = await _fate_at(target, node)
    return fates, refusal


def table_of(losses: Losses) -> Table:
    """A row for each replica that may take over."""
    rows = [
        {"then takes over": heir, losses.engine: losses.on_engine[heir], "retinue": losses.on_retinue[heir]}
        for heir in Heir
    ]
    return table("The primary dies when 1 of 3 replicas has confirmed a write. What becomes of it?", rows)


def lesson_of(losses: Losses) -> list[str]:
    """What the table shows, a sentence a line."""
    lines = [f"{losses.engine} lets any replica take over as it is. An acknowledged write can be lost by that choice."]
    lines.append("retinue asks so many nodes first that one of them has the write, and copies it to the new leader.")
    return [*lines, f"Where too few answer, it refuses: {losses.refusal}"] if losses.refusal else lines
