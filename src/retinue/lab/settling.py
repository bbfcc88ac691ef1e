"""What the nodes have after a load: at chosen moments, or when nothing changes any more."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from retinue.checking.checks import Judgement
from retinue.checking.history import Operation
from retinue.checking.replicas import Cell, Dump, Settled, compare
from retinue.errors import RetinueError
from retinue.lab.results import NO, UNDECIDED, YES, answer_to
from retinue.lab.targets.contract import Target
from retinue.lab.tasks import tasks

POLL_S = 0.1
PATIENCE_MS = 5000.0
"""If replicas differ when every copy should have arrived, they are compared once more after this time."""


class Snapshot(NamedTuple):
    """What all nodes had under the keys of a load, `moment_ms` after its last acknowledgement.

    The nodes were asked at `asked_ms`. `followers`: what each of them had, and when it had answered.
    """

    moment_ms: float
    asked_ms: float
    leading: Dump
    followers: dict[str, tuple[Dump, float]]

    @property
    def equal(self) -> bool:
        """Whether no follower differed from the leader."""
        return not any(compare(self.leading, dump) for dump, _ in self.followers.values())


async def replicas_after(
    target: Target, keys: Collection[str], ended_ms: float, moments_ms: Sequence[float]
) -> AsyncIterator[Snapshot]:
    """Look at all nodes at these moments after `ended_ms`. If they differ at the last one, it is put off once."""
    for moment_ms in moments_ms:
        snapshot = await _snapshot(target, keys, ended_ms, moment_ms)
        if moment_ms == moments_ms[-1] and not snapshot.equal:
            snapshot = await _snapshot(target, keys, ended_ms, moment_ms + PATIENCE_MS)
        yield snapshot


async def _snapshot(target: Target, keys: Collection[str], ended_ms: float, moment_ms: float) -> Snapshot:
    async def dump(node: str) -> tuple[Dump, float]:
        cells = await target.dump(node)  # a running cluster may hold other keys, too
        return {key: cell for key, cell in cells.items() if key in keys}, target.now_ms()

    await asyncio.sleep(max(0.0, ended_ms + moment_ms - target.now_ms()) / 1000)
    asked_ms = target.now_ms()
    # The leader is asked for at the same time, because asking first would delay the comparison.
    async with tasks() as group:
        dumps = {node: group.create_task(dump(node)) for node in target.nodes}
        leader = await target.leader()
    followers = {node: dumped.result() for node, dumped in dumps.items()}
    leading, _ = followers.pop(leader or target.nodes[0])
    return Snapshot(moment_ms, asked_ms, leading, followers)


class Watch:
    """Looks at all nodes again and again, and remembers each change of each key: what replicas went through.

    `changes[node][key]`: the cells that the node had one after another, `None` for an absent key.
    """

    def __init__(self, target: Target, prefix: str = "") -> None:
        self.dumps: dict[str, Dump] = {}
        self.silent: dict[str, str] = {}
        self.changes: dict[str, dict[str, list[Cell | None]]] = {node: {} for node in target.nodes}
        self.changed_ms = target.now_ms()
        self._target = target
        self._prefix = prefix

    async def look(self) -> None:
        """Ask every node once."""
        looked = await asyncio.gather(*(self._look_at(node) for node in self._target.nodes))
        if any(looked):
            self.changed_ms = self._target.now_ms()

    async def _look_at(self, node: str) -> bool:
        """Ask one node; whether it has something else than before."""
        try:
            everything = await self._target.dump(node)
        except RetinueError as error:
            spoke = node not in self.silent
            self.silent[node] = error.detail
            self.dumps.pop(node, None)
            return spoke
        self.silent.pop(node, None)
        dump = {key: cell for key, cell in everything.items() if key.startswith(self._prefix)}
        before, self.dumps[node] = self.dumps.get(node), dump
        if before == dump:
            return False
        changes = self.changes[node]
        for key in {*dump, *changes}:
            seen = changes.setdefault(key, [])
            if not seen or seen[-1] != dump.get(key):
                seen.append(dump.get(key))
        return True

    def settled(self, leader: str, waited_ms: float) -> Settled:
        """What was seen last, compared with the leader."""
        first = self.dumps.get(leader)
        others = [] if first is None else [node for node in self.changes if node in self.dumps and node != leader]
        return Settled(
            leader=leader,
            dumps={node: self.dumps[node] for node in self.changes if node in self.dumps},
            differences={node: compare(first or {}, self.dumps[node]) for node in others},
            waited_ms=waited_ms,
            quiet_ms=self._target.now_ms() - self.changed_ms,
            silent=dict(self.silent),
        )


async def settle(target: Target, watch: Watch, *, timeout_ms: float, quiet_ms: float = float("inf")) -> Settled:
    """Look until all nodes hold the same, until nothing has changed for `quiet_ms`, or until the time is over."""
    begun_ms = watch.changed_ms = target.now_ms()
    while True:
        await watch.look()
        settled = watch.settled(await leader_of(target), target.now_ms() - begun_ms)
        if settled.equal or settled.quiet_ms >= quiet_ms or settled.waited_ms >= timeout_ms:
            return settled
        await asyncio.sleep(POLL_S)


async def leader_of(target: Target) -> str:
    """The node that leads; the first one where no node says so."""
    with suppress(RetinueError):  # a node that does not answer shows as silent
        return await target.leader() or target.nodes[0]
    return target.nodes[0]


KEPT, LINEARIZABLE, EQUAL = "acknowledged_writes_kept", "linearizable", "replicas_equal"


def answers_on(settled: Settled, history: Iterable[Operation], judgement: Judgement) -> dict[str, str]:
    """Whether all replicas are equal, every acknowledged write is kept, and one order explains the history."""
    differ = any(settled.differences.values())
    known = settled.leader in settled.dumps and any(op.is_write and op.ok for op in history)
    return {
        EQUAL: NO if differ else YES if settled.equal else UNDECIDED,
        KEPT: NO if judgement.lost else YES if known else UNDECIDED,
        LINEARIZABLE: answer_to(judgement.linearizable),
    }
