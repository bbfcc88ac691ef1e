"""Schedules of faults: what goes wrong when, decided before a run from a name or a seed alone, and who does it.

A schedule breaks nodes, mends all of them by three quarters of its time, and leaves the last quarter for recovery under
load. It expects that every promotion succeeds: look which node leads at the end.

The experiment `faults` and the campaigns of the cluster tests play the same schedules, with `SchedulePlayer`.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from retinue.errors import RetinueError
from retinue.lab.targets.contract import Action, Target

HEALED_AT = 0.75
"""The share of a schedule after which every node is whole again."""

PATIENCE_S = 2.0
"""The longest time for one event, so that a promotion that cannot succeed does not hold up the schedule."""

REPAIRS = {Action.KILL: Action.START, Action.PAUSE: Action.RESUME, Action.CUT_OFF: Action.HEAL}
"""What mends each fault."""


class Event(NamedTuple):
    """One action on one node, `at_ms` after the schedule began."""

    at_ms: float
    action: Action
    node: str


class Schedule(msgspec.Struct, frozen=True):
    """Events in the order of time, at a write quorum of `quorum`."""

    name: str
    quorum: int
    duration_ms: float
    events: tuple[Event, ...]


class Draft:
    """A schedule in the making: it knows which nodes are broken, and who leads if all goes well."""

    def __init__(self, nodes: Sequence[str], quorum: int, duration_ms: float) -> None:
        self.nodes = tuple(nodes)
        self.quorum = quorum
        self.duration_ms = duration_ms
        self.leader = nodes[0]
        self.broken: dict[str, Action] = {}
        self.events: list[Event] = []

    @property
    def followers(self) -> tuple[str, ...]:
        """All but the first leader."""
        return self.nodes[1:]

    @property
    def whole(self) -> list[str]:
        """Nodes that work."""
        return [node for node in self.nodes if node not in self.broken]

    @property
    def too_many(self) -> int:
        """How many followers must be away for writes to stop."""
        return len(self.followers) - self.quorum + 1

    def do(self, share: float, action: Action, node: str) -> None:
        """Add an event at this share of the duration."""
        if action in REPAIRS:
            self.broken[node] = action
        elif action in REPAIRS.values():
            del self.broken[node]
        else:
            self.leader = node
        self.events.append(Event(round(share * self.duration_ms, 1), action, node))

    def heal(self, share: float, node: str) -> None:
        """Undo what was done to a node."""
        self.do(share, REPAIRS[self.broken[node]], node)

    def heirs(self) -> list[str]:
        """Nodes that could take over now and commit writes afterwards; none when too few nodes are whole.

        A take-over needs N - k nodes (docs/guarantees.md), and the new leader needs k followers.
        """
        whole = [node for node in self.whole if node != self.leader]
        enough = len(self.whole) >= max(len(self.nodes) - self.quorum, self.quorum + 1)
        return whole if enough else []

    def finished(self, name: str) -> Schedule:
        """The schedule. Nothing may be broken any more."""
        assert not self.broken, f"{name} leaves {self.broken}"
        return Schedule(name, self.quorum, self.duration_ms, tuple(self.events))


# --- by name ---


def _one_follower(draft: Draft) -> None:
    """One follower is killed, and started again on its data."""
    draft.do(0.2, Action.KILL, draft.followers[0])
    draft.heal(0.5, draft.followers[0])


def _quorum_lost(fault: Action, draft: Draft) -> None:
    """One follower too many is broken, so that no write can commit; then all are mended."""
    broken = draft.followers[-draft.too_many :]
    for node in broken:
        draft.do(0.2, fault, node)
    for node in broken:
        draft.heal(0.5, node)


def _leader_killed(draft: Draft) -> None:
    """The leader is killed and started again; it goes on leading."""
    draft.do(0.2, Action.KILL, draft.leader)
    draft.heal(0.4, draft.leader)


def _leader_replaced(fault: Action, draft: Draft) -> None:
    """The leader is broken and a follower promoted; the old leader comes back and may believe that it still leads."""
    draft.do(0.2, fault, draft.nodes[0])
    draft.do(0.3, Action.PROMOTE, draft.followers[0])
    draft.heal(0.6, draft.nodes[0])


def _rolling(draft: Draft) -> None:
    """Every node is killed and started again, one after another, the leader last."""
    step = HEALED_AT / (len(draft.nodes) + 1)
    for number, node in enumerate((*draft.followers, draft.leader), 1):
        draft.do(number * step, Action.KILL, node)
        draft.heal((number + 0.5) * step, node)


NAMED: dict[str, Callable[[Draft], None]] = {
    "one-follower": _one_follower,
    "quorum-lost": partial(_quorum_lost, Action.KILL),
    "paused": partial(_quorum_lost, Action.PAUSE),
    "followers-cut-off": partial(_quorum_lost, Action.CUT_OFF),
    "leader-killed": _leader_killed,
    "leader-replaced": partial(_leader_replaced, Action.KILL),
    "leader-paused": partial(_leader_replaced, Action.PAUSE),
    "partition": partial(_leader_replaced, Action.CUT_OFF),
    "rolling": _rolling,
}
"""The schedules that have a name."""


def named_schedule(name: str, nodes: Sequence[str], quorum: int, duration_ms: float) -> Schedule:
    """A schedule by name, for these nodes (the leader first). Raises KeyError for an unknown name."""
    draft = Draft(nodes, quorum, duration_ms)
    NAMED[name](draft)
    return draft.finished(name)


# --- by seed ---


def draw_quorum(seed: int, followers: int) -> int:
    """The write quorum of a seed: any from 1 to `followers`, those in the middle more often."""
    dice = random.Random(f"quorum {seed}")
    choices: list[int] = [*range(1, followers + 1), *range(2, followers), (followers + 1) // 2]
    return dice.choice(choices)


def draw_schedule(
    seed: int,
    nodes: Sequence[str],
    quorum: int,
    duration_ms: float,
    actions: Collection[Action] = frozenset(Action),
) -> Schedule:
    """A schedule by seed, of these actions. The seed also says how many nodes may be broken at once."""
    dice = random.Random(f"schedule {seed}")
    draft = Draft(nodes, quorum, duration_ms)
    most = dice.randint(1, len(nodes) - 1)
    mending = dice.uniform(0.1, 0.45)
    share = dice.uniform(0.05, 0.15)
    while share < HEALED_AT - 0.1:
        _strike(draft, dice, share, most, mending, actions)
        share += dice.uniform(0.02, 0.1)
    broken = list(draft.broken)
    dice.shuffle(broken)
    for node in broken:
        draft.heal(HEALED_AT, node)
    return draft.finished(f"seed {seed}")


def _strike(
    draft: Draft, dice: random.Random, share: float, most: int, mending: float, actions: Collection[Action]
) -> None:
    """Add a fault, a repair or a promotion."""
    heirs = draft.heirs() if Action.PROMOTE in actions else []
    if draft.leader in draft.broken:
        # Either way is tried: restart the leader (or let it come back), or replace it.
        if heirs and dice.random() < 0.5:
            draft.do(share, Action.PROMOTE, dice.choice(heirs))
            return
        if dice.random() < 0.5:
            draft.heal(share, draft.leader)
            return
    if draft.broken and (len(draft.broken) >= most or dice.random() < mending):
        draft.heal(share, dice.choice(sorted(draft.broken)))
    elif heirs and dice.random() < 0.08:
        draft.do(share, Action.PROMOTE, dice.choice(heirs))
    else:
        hit_the_leader = draft.leader in draft.whole and dice.random() < 0.3
        node = draft.leader if hit_the_leader else dice.choice(draft.whole)
        faults = [fault for fault in (Action.KILL, Action.KILL, Action.PAUSE, Action.CUT_OFF) if fault in actions]
        draft.do(share, dice.choice(faults), node)


# --- in deed ---


class ActionRecord(msgspec.Struct, kw_only=True):
    """Something that was done to a node, `at_ms` after the schedule began; `detail` says why it failed.

    Of a repair: `caught_up_ms` is when the node had everything that had been acknowledged at the repair, and
    `writes_again_ms` when a write was committed again, both counted from the repair.
    """

    at_ms: float
    action: Action
    node: str
    detail: str = ""
    caught_up_ms: float | None = None
    writes_again_ms: float | None = None

    def __str__(self) -> str:
        return f"{self.action.value} {self.node}{' (failed)' if self.detail else ''}"


class SchedulePlayer:
    """Does to the nodes of a target what a schedule says. `deeds`: what was done so far; `begun_ms`: since when."""

    def __init__(self, target: Target, schedule: Schedule) -> None:
        assert target.faults is not None, "schedules are for targets whose nodes can be broken"
        self.deeds: list[ActionRecord] = []
        self.begun_ms = target.now_ms()
        self._faults = target.faults
        self._schedule = schedule
        self._broken: dict[str, Action] = {}
        self._now_ms = target.now_ms

    async def play(self) -> AsyncGenerator[ActionRecord, None]:
        """Do everything at its time, and yield each deed; ends with the schedule, when no node is broken any more."""
        for event in self._schedule.events:
            await self._wait_until(event.at_ms)
            yield await self.do(event.action, event.node)
        # An action that failed half-way may have left a node broken.
        for node, action in list(self._broken.items()):
            yield await self.do(REPAIRS[action], node)
        await self._wait_until(self._schedule.duration_ms)

    async def do(self, action: Action, node: str) -> ActionRecord:
        """Do this now. A failure is in the deed."""
        if action in REPAIRS:
            # Noted before the attempt, because even a failed action may have taken effect.
            self._broken[node] = action
        deed = ActionRecord(at_ms=self._now_ms() - self.begun_ms, action=action, node=node)
        try:
            async with asyncio.timeout(PATIENCE_S):
                await self._faults.do(action, node)
        except TimeoutError:
            deed.detail = f"It took longer than {PATIENCE_S:g} s."
        except RetinueError as error:
            deed.detail = error.detail
        if action in REPAIRS.values() and not deed.detail:
            self._broken.pop(node, None)
        self.deeds.append(deed)
        return deed

    async def _wait_until(self, at_ms: float) -> None:
        await asyncio.sleep(max(0.0, self.begun_ms + at_ms - self._now_ms()) / 1000)
