"""What a leader notes of its writes while the live page is open.

`Traces` is the node's `WriteObserver` for that time. All writes are counted. A few
are followed: when they leave, who acknowledges them, what their client is told. Such a write is an entry of its own,
and never one of several that have come together.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

from retinue.core.entries import Change, Kind
from retinue.core.events import Effect, Outcome, Reason, Received, Replicate, Reply, Result, Write
from retinue.core.leader import Leadership
from retinue.core.messages import Ack
from retinue.links.delays import DrawnDelays
from retinue.live.canvas import Canvas, shade_of
from retinue.live.events import Latencies, Tally, WriteEvent
from retinue.node.requests import Answer

PER_TICK, AT_ONCE = 2, 5
"""How many more writes may be followed with each tick, and how many together after a pause."""

MINE_PER_TICK = 20
"""The same for writes whose client asks for it."""

FOLLOWED_MS = 10_000.0
SAMPLE = 100
DOUBTFUL = 10_000

_REFUSALS = frozenset((Reason.NO_QUORUM, Reason.OVERLOADED, Reason.DISK_LOW, Reason.EXPIRED, Reason.NOT_LEADER))
"""A condition that does not hold is an answer, not a refusal."""


class _Chosen(NamedTuple):
    """A write that is to be followed once it has a version."""

    change: Change
    mine: bool


class _Followed(NamedTuple):
    """A write on its way, since `sent_ms` on the clock of the driver. `to`: the followers that it was sent to."""

    event: WriteEvent
    sent_ms: float
    to: frozenset[str]

    @property
    def is_everywhere(self) -> bool:
        """Whether all of them have it."""
        return self.event.acked.keys() >= self.to


class Traces:
    """Counts and follows the writes of one leadership. `tell` gets the events of those that are followed.

    `drawn` are the simulated delays by version. `_chosen`: writes without a version, by token. `_followed`: those whose
    client waits, by version. `_awaited`: those that a follower has not acknowledged yet.
    """

    def __init__(
        self, leadership: Leadership, drawn: Mapping[int, DrawnDelays], tell: Callable[[WriteEvent], None]
    ) -> None:
        self.leadership = leadership
        self.canvas = Canvas(leadership)
        self.tally = Tally()
        self._drawn = drawn
        self._tell = tell
        self._budget = AT_ONCE
        self._mine_budget = MINE_PER_TICK
        self._begun: dict[int, float] = {}
        self._chosen: dict[int, _Chosen] = {}
        self._followed: dict[int, _Followed] = {}
        self._awaited: dict[str, dict[int, _Followed]] = {}
        self._took_ms: list[float] = []
        self._doubtful: dict[int, int] = {}

    # --- what the driver tells ---

    def needs_single_write(self) -> bool:
        """Whether no write has been followed lately: then the next write must be an entry of its own."""
        return self._budget == AT_ONCE

    def on_write(self, write: Write, since_ms: float, *, traced: bool) -> None:
        """A write that came at `since_ms` goes to the core. `traced`: its client asks that it is followed."""
        self._begun[write.call_id] = since_ms
        if write.change.kind != Kind.PUT:
            return
        if traced and self._mine_budget > 0:
            self._mine_budget -= 1
        elif self._budget > 0:
            self._budget -= 1
        else:
            return
        self._chosen[write.call_id] = _Chosen(write.change, traced)

    def on_refused(self, commands: int) -> None:
        """Count commands that were refused before they reached the core."""
        self.tally.refused += commands

    def on_replicate(self, replicate: Replicate, effects: list[Effect], sent_ms: float) -> None:
        """New entries leave for the followers. `effects` are all of this step of the core."""
        entries = replicate.message.entries
        self.canvas.wrote(entries)
        if not self._chosen:
            return
        # Without a write quorum, the answer is among the effects already.
        answered = {
            effect.result.version: effect.call_id
            for effect in effects
            if type(effect) is Reply and type(effect.result) is Result
        }
        for entry in entries:
            pending = self.leadership.pending.versions.get(entry.version)
            waiters = [] if pending is None else [waiter.call_id for waiter in pending.waiters]
            for call_id in (*waiters, answered.get(entry.version, 0)):
                if (chosen := self._chosen.pop(call_id, None)) is not None:
                    self._follow(entry.version, chosen, replicate.to, sent_ms)

    def _follow(self, version: int, chosen: _Chosen, to: list[str], sent_ms: float) -> None:
        drawn = self._drawn.get(version)
        key = chosen.change.key
        event = WriteEvent(
            v=version,
            t=wall_ms(sent_ms),
            key=key,
            cell=self.canvas.places.get(key),
            value=shade_of(chosen.change.value),
            k=self.leadership.quorum,
            drawn={} if drawn is None else {name: _rounded(ms) for name, ms in drawn.delays_ms.items()},
            acked={},
            mine=chosen.mine,
        )
        followed = self._followed[version] = _Followed(event, sent_ms, frozenset(to))
        for name in to:
            self._awaited.setdefault(name, {})[version] = followed
        self._tell(event)

    def on_received(self, received: list[Received]) -> None:
        """Messages of followers have arrived, acknowledgements among them."""
        if not self._awaited:
            return
        now_ms = time.monotonic() * 1000
        for each in received:
            ack, awaited = each.message, self._awaited.get(each.sender)
            if not awaited or type(ack) is not Ack or ack.epoch != self.leadership.epoch:
                continue
            for version in [version for version in awaited if version <= ack.contiguous or version in ack.versions]:
                followed = awaited.pop(version)
                followed.event.acked.setdefault(each.sender, _rounded(now_ms - followed.sent_ms))
                if followed.event.outcome != "pending" and followed.is_everywhere:
                    self._tell(followed.event)

    def on_result(self, call_id: int, result: Answer, clients: int) -> None:
        """A request is answered, of one client or of several that have written together."""
        begun_ms = self._begun.pop(call_id, None)
        self._chosen.pop(call_id, None)
        if begun_ms is None or type(result) is not Result:
            return
        outcome, now_ms = result.outcome, time.monotonic() * 1000
        if outcome is Outcome.NOT_WRITTEN:
            self.tally.refused += clients if result.reason in _REFUSALS else 0
            return
        if outcome is Outcome.COMMITTED:
            self.tally.acknowledged += clients
            self._took_ms += [now_ms - begun_ms] * clients
        elif outcome is Outcome.UNKNOWN:
            self.tally.unknown += clients
            if result.version and len(self._doubtful) < DOUBTFUL:
                self._doubtful[result.version] = self._doubtful.get(result.version, 0) + clients
        followed = self._followed.pop(result.version, None)
        if followed is not None:
            event = followed.event
            event.outcome = outcome.value
            event.took = _rounded(now_ms - followed.sent_ms)
            for name, ms in result.acked_by:
                event.acked.setdefault(name, _rounded(ms))
            self._tell(event)

    # --- ten times a second ---

    def tick(self) -> Latencies:
        """The latencies since the last tick. From now on a few more writes may be followed."""
        self._budget = min(self._budget + PER_TICK, AT_ONCE)
        self._mine_budget = MINE_PER_TICK
        before_ms = time.monotonic() * 1000 - FOLLOWED_MS
        for on_way in (self._followed, *self._awaited.values()):
            for version in [version for version, followed in on_way.items() if followed.sent_ms < before_ms]:
                del on_way[version]
        is_committed = self.leadership.replica.is_committed
        for version in [version for version in self._doubtful if is_committed(version)]:
            self.tally.unknown_saved += self._doubtful.pop(version)
        took_ms, self._took_ms = self._took_ms, []
        sample = random.sample(took_ms, min(len(took_ms), SAMPLE))
        return Latencies(len(took_ms), [_rounded(ms) for ms in sample])


def wall_ms(at_ms: float) -> float:
    """A moment on the clock of the driver, in ms since 1970."""
    return round(time.time() * 1000 - time.monotonic() * 1000 + at_ms, 2)


def _rounded(ms: float) -> float:
    return round(ms, 2)
