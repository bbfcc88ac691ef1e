"""The replication probe of `retinue check` and `retinue lab faults`: a workload that exposes incorrect replication.

* Keys written once: a follower that permanently lacks one never received it. They also show whether a difference on
  other keys can be blamed on lost sends.
* Keys written by several clients at once: without ordering, the last arrival wins.
* Keys deleted while a put is in flight: without tombstones, the put resurrects the key.
* Keys deleted long after their put: they show whether deletes are sent at all.
"""

import asyncio
import enum
import itertools
import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from statistics import median

from retinue.lab.histories.history import OperationKind, by_key
from retinue.lab.histories.recording import RecordingClient
from retinue.lab.histories.replicas import Difference, KnownWrites, NodeFacts, Settled, known_from, node_facts
from retinue.lab.loads import closed_loop
from retinue.lab.observed import Observed
from retinue.lab.settling import POLL_S, KeyPoller, settle
from retinue.lab.targets.contract import Target
from retinue.lab.tasks import tasks

CONCURRENCY = 12
"""The number of writes in flight. Keys that are written once get all of it, which exposes sends lost under load."""
FEWEST_IN_FLIGHT = 2
RACERS = 4
LATE_DELETES = 4
FEWEST_KEYS = 3
"""How many keys must show a replication defect before it is reported.

A single send may be lost to a timeout on a busy machine.
"""
FEWEST_RACED_KEYS = 12
"""How many keys get concurrent writes, however slow the machine is, if the leader is known to lose sends.

With lost sends, only some of those keys can prove that writes were applied in the wrong order.
"""
GAP_S = 0.01
"""The pause between a put and the delete that overlaps it: long enough for them to arrive in order."""


class KeyKind(enum.StrEnum):
    """What a `ReplicationProbe` does to a key. The member's value is part of the key's name."""

    ONCE = "once"
    RACED = "raced"
    RACED_DELETE = "gone"
    """A key that is deleted while a put of it is in flight."""
    LATE_DELETE = "late"
    """A key that is deleted when no put of it is in flight."""


class ReplicationProbe:
    """The workload that exposes incorrect replication: `keys` keys of each `KeyKind`, `concurrency` writes in flight.

    The keys of one kind are written together, in a phase. With a `phase_ms`, a phase begins no further key after that
    time, and fewer writes are in flight after slow ones.
    """

    def __init__(
        self,
        target: Target,
        observed: Observed,
        prefix: str,
        keys: int,
        phase_ms: float = math.inf,
        concurrency: int = CONCURRENCY,
    ) -> None:
        self.keys: dict[KeyKind, list[str]] = {kind: [] for kind in KeyKind}
        self.watch = KeyPoller(target, prefix)
        self._target = target
        self._observed = observed
        self._prefix = prefix
        self._count = keys
        self._phase_ms = phase_ms
        self._concurrency = max(concurrency, FEWEST_IN_FLIGHT)
        self._clients = itertools.count(1)
        self._is_writing = False
        self.racers = min(RACERS, self._concurrency)
        self.fewest_raced = FEWEST_KEYS
        """The minimum number of keys that get concurrent puts, and of keys that are deleted during a put.

        So many are written even after `phase_ms` has passed.
        """

    def client(self) -> RecordingClient:
        """A new client, whose values are unique."""
        return self._observed.client(f"{self._prefix}c{next(self._clients)}")

    # --- the workload ---

    async def write(
        self,
        progress: Callable[[float, str], None],
        *,
        may_lose: bool = True,
        with_deletes: bool = True,
        loses: bool = False,
    ) -> None:
        """Run the workload, with one phase for each kind of key.

        If the leader may lose sends (`may_lose`) or writes fail, a stale value does not prove that writes were applied
        in the wrong order; only a value that is seen to be replaced does. In that case the keys that last got
        concurrent writes are polled during the workload. `loses` says that lost sends have been seen already.
        """
        deletes = with_deletes and self._target.deletes
        self.watch.keys, self._is_writing = [], True
        async with tasks() as watcher:
            watcher.create_task(self._keep_watching(may_lose))
            progress(0.0, "keys that are written once")
            if deletes:
                await self._phase(KeyKind.LATE_DELETE, min(self._count, LATE_DELETES), self._put)
            await self._phase(KeyKind.ONCE, self._count, self._put)
            progress(0.3, "keys that are overwritten concurrently")
            fewest = FEWEST_RACED_KEYS if loses else self.fewest_raced
            await self._phase(KeyKind.RACED, self._count, self._race, self.racers, fewest)
            if deletes:
                progress(0.6, "keys that are deleted concurrently")
                await self._phase(KeyKind.RACED_DELETE, self._count, self._put_and_delete, 1, self.fewest_raced)
                keys = self.watch.keys = self.keys[KeyKind.LATE_DELETE]
                await self.watch.poll()
                await closed_loop(keys, self._concurrency, lambda key: self.client().delete(key))
            progress(0.9, "more keys that are written once")
            await self._phase(KeyKind.ONCE, min(self._count, CONCURRENCY), self._put)
            self._is_writing = False

    async def _phase(
        self,
        kind: KeyKind,
        count: int,
        write: Callable[[str], Awaitable[object]],
        width: int = 1,
        fewest: int = FEWEST_KEYS,
    ) -> None:
        """Run one phase of the workload: call `write` for up to `count` new keys of one kind.

        `width` is the number of writes in flight for each key. At least `fewest` keys are written, even if that takes
        longer than `phase_ms`.
        """
        keys, clients = self.keys[kind], max(self._concurrency // width, 1)
        ends_ms, attempts = self._target.now_ms() + self._phase_ms, len(self._observed.attempts)

        def names() -> Iterator[str]:
            for number in range(count):
                if number >= max(clients, fewest) and self._target.now_ms() > ends_ms:
                    return
                keys.append(f"{self._prefix}{kind}{len(keys)}")
                if kind in (KeyKind.RACED, KeyKind.RACED_DELETE):
                    self.watch.keys = keys[-max(clients, 2 * CONCURRENCY // RACERS) :]
                yield keys[-1]

        await closed_loop(names(), clients, write)
        slowest_ms = max(each.ended_ms - each.begun_ms for each in self._observed.attempts[attempts:])
        if kind is KeyKind.ONCE and slowest_ms > self._phase_ms:
            self._concurrency = max(int(self._concurrency * self._phase_ms / slowest_ms), FEWEST_IN_FLIGHT)

    async def _keep_watching(self, may_lose: bool) -> None:
        while self._is_writing:
            if may_lose or self.slowest_once_ms > self._phase_ms or not all(op.ok for op in self._observed.history):
                await self.watch.poll()
            await asyncio.sleep(POLL_S)

    async def _put(self, key: str) -> None:
        await self.client().put(key)

    async def _race(self, key: str) -> None:
        await closed_loop([key] * self.racers, self.racers, self._put)

    async def _put_and_delete(self, key: str) -> None:
        await self._put(key)
        async with tasks() as group:
            group.create_task(self._put(key))
            await asyncio.sleep(GAP_S)
            await self.client().delete(key)

    async def settle(self, timeout_ms: float, quiet_ms: float) -> Settled:
        """Poll every key of the history until the nodes agree, or nothing has changed for `quiet_ms`."""
        self.watch.keys = [*dict.fromkeys(op.key for op in self._observed.history)]
        return await settle(self._target, self.watch, timeout_ms=timeout_ms, quiet_ms=quiet_ms)

    # --- the evidence ---

    @property
    def slowest_once_ms(self) -> float:
        """The highest latency among the writes of the keys that are written once."""
        writes = (op for op in self._observed.history if op.key in self.keys[KeyKind.ONCE])
        return max(((op.completed_ms or math.inf) - op.invoked_ms for op in writes), default=0.0)

    @property
    def race_ms(self) -> float:
        """The median time that the concurrent writes of one key took together, up to the last acknowledgement."""
        return self._until_response_ms(max)

    @property
    def first_racer_ms(self) -> float:
        """The median time until the first of the racing writes of a key was acknowledged."""
        return self._until_response_ms(min)

    def _until_response_ms(self, pick: Callable[[Iterable[float]], float]) -> float:
        ended = by_key(op for op in self._observed.history if op.key in self.keys[KeyKind.RACED] and op.ok)
        times = [pick(op.completed_ms or 0 for op in ops) - min(op.invoked_ms for op in ops) for ops in ended.values()]
        return median(times) if times else 0.0

    def acknowledged(self, kind: KeyKind) -> list[str]:
        """The keys of this kind whose writes were all acknowledged."""
        failed = {op.key for op in self._observed.history if not op.ok}
        return [key for key in self.keys[kind] if key not in failed]

    def differences(self, settled: Settled, kind: KeyKind) -> dict[str, list[Difference]]:
        """Each follower's differences from the leader on keys of this kind.

        Those that a failed write may explain are left out.
        """
        history = self._observed.history
        failed = [key for key in self.keys[KeyKind.ONCE] if key not in self.acknowledged(KeyKind.ONCE)]
        failed = [key for key in failed if key in settled.dumps.get(settled.leader, {})]
        # A server with a short timeout fails writes on a busy machine, and may replicate them all the same.
        failures_replicate = bool(failed) and all(copies(settled, key) == len(settled.differences) for key in failed)
        values = {op.value for op in history if op.kind is OperationKind.PUT and (op.ok or failures_replicate)}
        keys = self.keys[kind] if kind is KeyKind.RACED else self.acknowledged(kind)

        def counts(node: str, each: Difference) -> bool:
            cells = [cell for cell in (each.leader, each.node) if cell is not None]
            is_complete = kind is not KeyKind.RACED or len(cells) == 2
            had_final = each.leader is not None and each.leader in self.watch.changes[node].get(each.key, ())
            return each.key in keys and is_complete and (had_final or all(cell.value in values for cell in cells))

        return {node: [each for each in found if counts(node, each)] for node, found in settled.differences.items()}

    def facts(
        self, settled: Settled, quorum: int, differences: Mapping[str, Sequence[Difference]] | None = None
    ) -> list[NodeFacts]:
        """Count each follower's differences from the leader by type, for a diagnosis.

        `differences` selects those to count, by default all in `settled`. `quorum` is the write quorum, 0 if unknown.
        """
        known = self._known(settled, quorum)
        chosen = settled.differences if differences is None else differences
        return [node_facts(node, found, known, self.watch.changes[node]) for node, found in chosen.items()]

    def _known(self, settled: Settled, quorum: int) -> KnownWrites:
        """What the history proves about the writes, including the keys whose differences lost sends cannot explain."""
        known = known_from(self._observed.history, settled)
        once = [copies(settled, key) for key in self.acknowledged(KeyKind.ONCE)]
        late = [copies(settled, key) for key in self.acknowledged(KeyKind.LATE_DELETE)]
        raced = _keys_of(self.differences(settled, KeyKind.RACED))
        undeleted = _keys_of(self.differences(settled, KeyKind.RACED_DELETE)) - {*settled.dumps.get(settled.leader, {})}
        confirmed: set[str] = set()
        if once and min(once) == len(settled.differences):
            confirmed = raced | undeleted if late and min(late) == min(once) else raced
        elif once:
            # One less than the fewest copies of any write, because sends in flight at the quorum add to those.
            fewest = min(*once, quorum or min(once)) - 1
            deletes_arrive = late and min(late) >= min(once) and self._saw_a_late_delete()
            suspects = raced | undeleted if deletes_arrive else raced
            confirmed = {key for key in suspects if copies(settled, key) < fewest}
        return known._replace(confirmed=confirmed, deleted_once=self.keys[KeyKind.RACED_DELETE])

    def _saw_a_late_delete(self) -> bool:
        """Whether a follower was seen to apply a delete that no put overlapped, so deletes are replicated."""
        followers = [changes for node, changes in self.watch.changes.items() if node != self._observed.leader]
        histories = (changes.get(key, []) for changes in followers for key in self.keys[KeyKind.LATE_DELETE])
        return any(any(cells) and cells[-1] is None for cells in histories)


def copies(settled: Settled, key: str) -> int:
    """The number of followers that agree with the leader on a key."""
    return sum(all(each.key != key for each in found) for found in settled.differences.values())


def _keys_of(differences: Mapping[str, Collection[Difference]]) -> set[str]:
    return {each.key for found in differences.values() for each in found}
