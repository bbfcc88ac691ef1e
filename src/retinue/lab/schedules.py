"""Fault schedules: timed actions on nodes, fixed before a run by a name or a seed, and their player.

A schedule injects faults, heals all of them by three quarters of its duration, and leaves the last quarter for recovery
under load. It assumes that every promotion succeeds, so check which node leads at the end.

The `faults` experiment and the cluster tests' campaigns play the same schedules, with `SchedulePlayer`.
"""

import asyncio
import random
from collections.abc import AsyncGenerator, Callable, Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from retinue.cluster.local.faults import Action
from retinue.errors import RetinueError
from retinue.lab.targets.contract import Target

HEALED_AT = 0.75
"""The fraction of a schedule after which every node is healthy again."""

PROMOTION_TIMEOUT_S = 2.0
"""Timeout of a promotion, so that one that cannot succeed does not block the schedule.

Faults and repairs have only the target's own timeouts: one that was abandoned could take effect later, unnoticed.
"""

REPAIRS = {Action.KILL: Action.START, Action.PAUSE: Action.RESUME, Action.ISOLATE: Action.HEAL}
"""The action that heals each fault."""

SIGNALS = (Action.KILL, Action.PAUSE, Action.RESUME)
"""The actions that need the node's process."""


class Event(NamedTuple):
    """One action on one node, `at_ms` after the schedule began."""

    at_ms: float
    action: Action
    node: str


class Schedule(msgspec.Struct, frozen=True):
    """Events in time order, to be played at the write quorum `quorum`."""

    name: str
    quorum: int
    duration_ms: float
    events: tuple[Event, ...]


class ScheduleBuilder:
    """Schedule builder. Tracks the faulty nodes, and the leader if every promotion succeeds."""

    def __init__(self, nodes: Sequence[str], quorum: int, duration_ms: float) -> None:
        self.nodes = tuple(nodes)
        self.quorum = quorum
        self.duration_ms = duration_ms
        self.leader = nodes[0]
        self.broken: dict[str, Action] = {}
        self.events: list[Event] = []

    @property
    def followers(self) -> tuple[str, ...]:
        """All nodes except the one that leads when the schedule begins."""
        return self.nodes[1:]

    @property
    def healthy(self) -> list[str]:
        """The nodes without a fault."""
        return [node for node in self.nodes if node not in self.broken]

    @property
    def too_many(self) -> int:
        """The number of followers that must fail for writes to stop."""
        return len(self.followers) - self.quorum + 1

    def do(self, share: float, action: Action, node: str) -> None:
        """Add an event at this fraction of the duration."""
        if action in REPAIRS:
            self.broken[node] = action
        elif action in REPAIRS.values():
            del self.broken[node]
        else:
            self.leader = node
        self.events.append(Event(round(share * self.duration_ms, 1), action, node))

    def heal(self, share: float, node: str) -> None:
        """Heal a node's fault."""
        self.do(share, REPAIRS[self.broken[node]], node)

    def successors(self) -> list[str]:
        """Nodes that could take over now and then commit writes; none if too few nodes are healthy.

        A take-over needs N - k nodes (docs/reference/guarantees.md), and the new leader needs k followers.
        """
        healthy = [node for node in self.healthy if node != self.leader]
        enough = len(self.healthy) >= max(len(self.nodes) - self.quorum, self.quorum + 1)
        return healthy if enough else []

    def finished(self, name: str) -> Schedule:
        """Return the schedule. All faults must be healed."""
        assert not self.broken, f"{name} leaves {self.broken}"
        return Schedule(name, self.quorum, self.duration_ms, tuple(self.events))


# --- by name ---


def _one_follower(draft: ScheduleBuilder) -> None:
    """One follower is killed, and started again on its data."""
    draft.do(0.2, Action.KILL, draft.followers[0])
    draft.heal(0.5, draft.followers[0])


def _quorum_lost(fault: Action, draft: ScheduleBuilder) -> None:
    """Enough followers fail that no write can commit; then all are healed."""
    broken = draft.followers[-draft.too_many :]
    for node in broken:
        draft.do(0.2, fault, node)
    for node in broken:
        draft.heal(0.5, node)


def _leader_killed(draft: ScheduleBuilder) -> None:
    """The leader is killed and restarted; it remains the leader."""
    draft.do(0.2, Action.KILL, draft.leader)
    draft.heal(0.4, draft.leader)


def _leader_replaced(fault: Action, draft: ScheduleBuilder) -> None:
    """The leader fails and a follower is promoted; the old leader returns and may believe that it still leads."""
    draft.do(0.2, fault, draft.nodes[0])
    draft.do(0.3, Action.PROMOTE, draft.followers[0])
    draft.heal(0.6, draft.nodes[0])


def _rolling(draft: ScheduleBuilder) -> None:
    """Rolling restart: every node is killed and restarted in turn, the leader last."""
    step = HEALED_AT / (len(draft.nodes) + 1)
    for number, node in enumerate((*draft.followers, draft.leader), 1):
        draft.do(number * step, Action.KILL, node)
        draft.heal((number + 0.5) * step, node)


NAMED: dict[str, Callable[[ScheduleBuilder], None]] = {
    "one-follower": _one_follower,
    "quorum-lost": partial(_quorum_lost, Action.KILL),
    "paused": partial(_quorum_lost, Action.PAUSE),
    "followers-cut-off": partial(_quorum_lost, Action.ISOLATE),
    "leader-killed": _leader_killed,
    "leader-replaced": partial(_leader_replaced, Action.KILL),
    "leader-paused": partial(_leader_replaced, Action.PAUSE),
    "partition": partial(_leader_replaced, Action.ISOLATE),
    "rolling": _rolling,
}
"""The named schedules."""


def named_schedule(name: str, nodes: Sequence[str], quorum: int, duration_ms: float) -> Schedule:
    """A schedule by name, for these nodes (the leader first). Raises KeyError for an unknown name."""
    draft = ScheduleBuilder(nodes, quorum, duration_ms)
    NAMED[name](draft)
    return draft.finished(name)


# --- by seed ---


def draw_quorum(seed: int, followers: int) -> int:
    """The write quorum of a seed: any from 1 to `followers`, those in the middle more often."""
    rng = random.Random(f"quorum {seed}")
    choices: list[int] = [*range(1, followers + 1), *range(2, followers), (followers + 1) // 2]
    return rng.choice(choices)


def draw_schedule(seed: int, nodes: Sequence[str], quorum: int, duration_ms: float) -> Schedule:
    """Draw a schedule from a seed. The seed also limits the number of concurrent faults."""
    rng = random.Random(f"schedule {seed}")
    draft = ScheduleBuilder(nodes, quorum, duration_ms)
    max_faults = rng.randint(1, len(nodes) - 1)
    heal_chance = rng.uniform(0.1, 0.45)
    share = rng.uniform(0.05, 0.15)
    while share < HEALED_AT - 0.1:
        _add_event(draft, rng, share, max_faults, heal_chance)
        share += rng.uniform(0.02, 0.1)
    broken = list(draft.broken)
    rng.shuffle(broken)
    for node in broken:
        draft.heal(HEALED_AT, node)
    return draft.finished(f"seed {seed}")


def _add_event(draft: ScheduleBuilder, rng: random.Random, share: float, max_faults: int, heal_chance: float) -> None:
    """Add a fault, a repair or a promotion."""
    successors = draft.successors()
    if draft.leader in draft.broken:
        # Either way is tried: restart the leader (or let it come back), or replace it.
        if successors and rng.random() < 0.5:
            draft.do(share, Action.PROMOTE, rng.choice(successors))
            return
        if rng.random() < 0.5:
            draft.heal(share, draft.leader)
            return
    if draft.broken and (len(draft.broken) >= max_faults or rng.random() < heal_chance):
        draft.heal(share, rng.choice(sorted(draft.broken)))
    elif successors and rng.random() < 0.08:
        draft.do(share, Action.PROMOTE, rng.choice(successors))
    else:
        hit_the_leader = draft.leader in draft.healthy and rng.random() < 0.3
        node = draft.leader if hit_the_leader else rng.choice(draft.healthy)
        draft.do(share, rng.choice((Action.KILL, Action.KILL, Action.PAUSE, Action.ISOLATE)), node)


# --- playing a schedule ---


class ActionRecord(msgspec.Struct, kw_only=True):
    """An action that was performed on a node."""

    at_ms: float
    """Relative to the start of the schedule."""
    action: Action
    node: str
    detail: str = ""
    """The error message, if the action failed."""
    crashed: bool = False
    """Whether the action failed because the node had ended by itself."""
    took_ms: float = 0.0
    """The time until the action had taken effect, or had failed."""
    caught_up_ms: float | None = None
    """For a repair: time until the node had every write acknowledged before the repair."""
    writes_again_ms: float | None = None
    """For a repair: time until a write committed again."""

    @property
    def label(self) -> str:
        """The action and its node, such as "kill leader"."""
        return f"{self.action.value} {self.node}"

    def __str__(self) -> str:
        return f"{self.label}{' (failed)' if self.detail else ''}"


class SchedulePlayer:
    """Performs a schedule's actions on the nodes of a target."""

    def __init__(self, target: Target, schedule: Schedule) -> None:
        assert target.faults is not None, "schedules need a target with fault injection"
        self.records: list[ActionRecord] = []
        """The records of the actions that this player has performed so far."""
        self.begun_ms = target.now_ms()
        self._faults = target.faults
        self._nodes = target.nodes
        self._schedule = schedule
        self._due_repairs: list[tuple[Action, str]] = []
        self._now_ms = target.now_ms

    @property
    def unrepaired(self) -> list[str]:
        """The nodes that may still have a fault."""
        return sorted({node for _, node in self._due_repairs})

    @property
    def crashed(self) -> list[str]:
        """The nodes that have ended by themselves, even if the schedule has started them again."""
        found = {record.node for record in self.records if record.crashed}
        return [node for node in self._nodes if node in found or self._has_crashed(node)]

    def _has_crashed(self, node: str) -> bool:
        return (Action.START, node) not in self._due_repairs and not self._faults.is_running(node)

    async def play(self) -> AsyncGenerator[ActionRecord]:
        """Perform each action and yield its record. Ends with the schedule, with all but the `unrepaired` healed.

        The schedule stands still during an action, so that a slow action shortens neither a fault nor the recovery.
        """
        for event in self._schedule.events:
            await self._wait_until(event.at_ms)
            yield await self.do(event.action, event.node)
        # Repairs that have failed get a second try. Starts come first, because other repairs need the process.
        for action, node in sorted(self._due_repairs, key=lambda repair: repair[0] is not Action.START):
            yield await self.do(action, node)
        await self._wait_until(self._schedule.duration_ms)

    async def do(self, action: Action, node: str) -> ActionRecord:
        """Perform an action now. A failure is reported in the record."""
        record = ActionRecord(at_ms=self._now_ms() - self.begun_ms, action=action, node=node)
        record.crashed = action in SIGNALS and self._has_crashed(node)
        record.detail = f"{node} had ended by itself." if record.crashed else await self._attempt(action, node)
        record.took_ms = self._now_ms() - self.begun_ms - record.at_ms
        if record.crashed or not record.detail:
            self._due_repairs = [repair for repair in self._due_repairs if repair != (action, node)]
        self.records.append(record)
        return record

    async def _attempt(self, action: Action, node: str) -> str:
        """Perform an action, and return its error message; empty if it succeeded."""
        if action in REPAIRS:
            # Noted before the attempt, because even a failed action may have taken effect.
            self._due_repairs.append((REPAIRS[action], node))
        try:
            async with asyncio.timeout(PROMOTION_TIMEOUT_S if action is Action.PROMOTE else None):
                await self._faults.do(action, node)
        except TimeoutError:
            return f"Timed out after {PROMOTION_TIMEOUT_S:g} s."
        except RetinueError as error:
            return error.detail
        return ""

    async def _wait_until(self, at_ms: float) -> None:
        due_ms = self.begun_ms + at_ms + sum(record.took_ms for record in self.records)
        await asyncio.sleep(max(0.0, due_ms - self._now_ms()) / 1000)
