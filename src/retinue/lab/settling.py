"""Replica snapshots after a load: at chosen times, or once the nodes have settled."""

import asyncio
from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from retinue.errors import ClusterError, RetinueError
from retinue.lab.histories.checks import CheckResult
from retinue.lab.histories.history import Operation
from retinue.lab.histories.replicas import Cell, Dump, Settled, compare
from retinue.lab.results import NO, UNDECIDED, YES, answer_to
from retinue.lab.targets.contract import Target
from retinue.lab.tasks import tasks

POLL_S = 0.1
GRACE_MS = 5000.0
"""If replicas differ when every entry should have arrived, they are compared once more after this time."""


class ReplicaDumps(NamedTuple):
    """The dumps of all nodes at one time, with the keys that a workload has written."""

    offset_ms: float
    """The scheduled time of the dumps, relative to the last acknowledgement."""
    requested_ms: float
    """When the dumps were requested."""
    leading: Dump
    followers: dict[str, tuple[Dump, float]]
    """Each follower's dump, and when it responded."""

    @property
    def equal(self) -> bool:
        """Whether no follower differed from the leader."""
        return not any(compare(self.leading, dump) for dump, _ in self.followers.values())


async def replicas_after(
    target: Target, keys: Collection[str], ended_ms: float, offsets_ms: Sequence[float]
) -> AsyncIterator[ReplicaDumps]:
    """Snapshot all nodes at these offsets after `ended_ms`. The last one is retried once, later, if they differ."""
    for offset_ms in offsets_ms:
        snapshot = await _snapshot(target, keys, ended_ms, offset_ms)
        if offset_ms == offsets_ms[-1] and not snapshot.equal:
            snapshot = await _snapshot(target, keys, ended_ms, offset_ms + GRACE_MS)
        yield snapshot


async def _snapshot(target: Target, keys: Collection[str], ended_ms: float, offset_ms: float) -> ReplicaDumps:
    async def dump(node: str) -> tuple[Dump, float]:
        cells = await target.dump(node)  # a running cluster may hold other keys, too
        return {key: cell for key, cell in cells.items() if key in keys}, target.now_ms()

    await asyncio.sleep(max(0.0, ended_ms + offset_ms - target.now_ms()) / 1000)
    requested_ms = target.now_ms()
    # Look up the leader concurrently, because doing it first would delay the comparison.
    async with tasks() as group:
        dumps = {node: group.create_task(dump(node)) for node in target.nodes}
        leader = await target.leader()
    followers = {node: dumped.result() for node, dumped in dumps.items()}
    leading, _ = followers.pop(leader or target.nodes[0])
    return ReplicaDumps(offset_ms, requested_ms, leading, followers)


class KeyPoller:
    """Polls the keys that begin with `prefix` on all nodes, and records their changes."""

    def __init__(self, target: Target, prefix: str = "") -> None:
        self.dumps: dict[str, Dump] = {}
        self.silent: dict[str, str] = {}
        self.changes: dict[str, dict[str, list[Cell | None]]] = {node: {} for node in target.nodes}
        """`changes[node][key]`: the successive cells on that node, `None` for an absent key."""
        self.changed_ms = target.now_ms()
        self.keys: Collection[str] | None = None
        """The keys that a poll reads, one by one; the others keep their last cell. `None`: a poll takes dumps."""
        self.recorded: Collection[str] | None = None
        """The keys whose changes are recorded in `changes`; `None` for all. It must be `None` while `keys` is set."""
        self._target = target
        self._prefix = prefix

    async def poll(self) -> None:
        """Read every node once."""
        changed = await asyncio.gather(*(self._poll_node(node) for node in self._target.nodes))
        if any(changed):
            self.changed_ms = self._target.now_ms()

    async def _poll_node(self, node: str) -> bool:
        """Read one node; return whether it changed."""
        try:
            everything = await (self._target.dump(node) if self.keys is None else self._read(node, [*self.keys]))
        except RetinueError as error:
            was_reachable = node not in self.silent
            self.silent[node] = error.detail
            self.dumps.pop(node, None)
            return was_reachable
        self.silent.pop(node, None)
        dump = {key: cell for key, cell in everything.items() if key.startswith(self._prefix)}
        before, self.dumps[node] = self.dumps.get(node), dump
        if before == dump:
            return False
        changes = self.changes[node]
        for key in {*dump, *changes} if self.recorded is None else self.recorded:
            seen = changes.setdefault(key, [])
            if not seen or seen[-1] != dump.get(key):
                seen.append(dump.get(key))
        return True

    async def _read(self, node: str, keys: Sequence[str]) -> dict[str, Cell]:
        read: dict[str, Cell | None] = {}
        for key in keys:
            seen = await self._target.read(node, key)
            if not seen.responded:
                raise ClusterError(f"{node} did not return the key {key}: {seen.detail}")
            read[key] = seen.cell
        # Only now take the other keys' last cells: a concurrent poll may have recorded newer ones meanwhile.
        cells = {key: changes[-1] for key, changes in self.changes[node].items()} | read
        return {key: cell for key, cell in cells.items() if cell is not None}

    def settled(self, leader: str, waited_ms: float) -> Settled:
        """The latest dumps, compared with the leader's. Nothing is compared if `leader` is empty."""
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


async def settle(target: Target, watch: KeyPoller, *, timeout_ms: float, quiet_ms: float = float("inf")) -> Settled:
    """Poll until all nodes are equal, nothing has changed for `quiet_ms`, or the timeout expires."""
    begun_ms = watch.changed_ms = target.now_ms()
    async for _ in target.polls(POLL_S):
        await watch.poll()
        settled = watch.settled(await leader_of(target), target.now_ms() - begun_ms)
        if settled.equal or settled.quiet_ms >= quiet_ms or settled.waited_ms >= timeout_ms:
            break
    return settled


async def leader_of(target: Target) -> str:
    """The name of the target's current leader, or of its first node if none claims to lead."""
    with suppress(RetinueError):  # an unresponsive node is reported in `Settled.silent`
        return await target.leader() or target.nodes[0]
    return target.nodes[0]


async def proven_leader(target: Target, key: str, candidates: Collection[str]) -> str | None:
    """The node that claims to lead, unless one of the other `candidates` for leadership may have replaced it.

    A strong read of `key` rules that out. It needs a quorum, so it is not demanded of the only candidate.
    """
    with suppress(RetinueError):
        leader = await target.leader()
        if leader and ({*candidates} == {leader} or (await target.read(leader, key, level="strong")).responded):
            return leader
    return None


KEPT, LINEARIZABLE, EQUAL = "acknowledged_writes_kept", "linearizable", "replicas_equal"


def verdicts_on(settled: Settled, history: Iterable[Operation], judgement: CheckResult) -> dict[str, str]:
    """Whether all replicas are equal, every acknowledged write is kept, and the history is linearizable."""
    differ = any(settled.differences.values())
    known = settled.leader in settled.dumps and any(op.is_write and op.ok for op in history)
    return {
        EQUAL: NO if differ else YES if settled.equal else UNDECIDED,
        KEPT: NO if judgement.lost else YES if known else UNDECIDED,
        LINEARIZABLE: answer_to(judgement.linearizable),
    }
