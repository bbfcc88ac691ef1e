"""Write tracing on the leader, while the live page is open.

`Traces` is the node's `WriteObserver` for that time. All writes are counted. A few are traced: when they are sent, who
acknowledges them, and their outcome. A traced write is an entry of its own; it is never batched with others.
"""

import random
import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

from retinue.core.entries import Change, Kind
from retinue.core.events import Effect, Outcome, Reason, Received, Replicate, Reply, Result, Write
from retinue.core.keyspace.names import is_internal
from retinue.core.leader import Leadership
from retinue.core.messages import Ack
from retinue.node.links.delays import DrawnDelays
from retinue.node.requests import CoreResult
from retinue.plumbing import clock
from retinue.server.feed.canvas import Canvas, shade_at
from retinue.server.feed.events import Latencies, Tally, WriteEvent

PER_TICK, BURST = 2, 5
"""Token bucket for traced writes: the refill per tick, and the burst size."""

MINE_PER_TICK = 20
"""The budget per tick for writes whose client requests a trace."""

TRACE_TIMEOUT_MS = 10_000.0
SAMPLE = 100
MAX_UNKNOWN = 10_000

_REFUSALS = frozenset((Reason.NO_QUORUM, Reason.OVERLOADED, Reason.DISK_LOW, Reason.EXPIRED, Reason.NOT_LEADER))
"""The reasons that count as a refusal. A failed condition is a result, so it is not among them."""


class _Chosen(NamedTuple):
    """A write that will be traced once it has a version."""

    change: Change
    mine: bool


class _Traced(NamedTuple):
    """A traced write in flight."""

    event: WriteEvent
    sent_ms: float
    """When the write was sent, on the driver's clock."""
    to: frozenset[str]
    """The followers that the write was sent to."""

    @property
    def is_everywhere(self) -> bool:
        """Whether all followers that the write was sent to have acknowledged it."""
        return self.event.acked.keys() >= self.to


class Traces:
    """Counts the writes of one leadership for the live page, and follows a few of them until they are acknowledged.

    Those few are *traced*, and `publish` receives their events.
    """

    def __init__(
        self,
        leadership: Leadership,
        is_committed: Callable[[int], bool],
        drawn: Mapping[int, DrawnDelays],
        publish: Callable[[WriteEvent], None],
    ) -> None:
        self.leadership = leadership
        self.canvas = Canvas(leadership, is_committed)
        self.tally = Tally()
        self._is_committed = is_committed
        self._drawn = drawn
        """The simulated network delays that were drawn for each entry, by version."""
        self._publish = publish
        self._budget = BURST
        self._mine_budget = MINE_PER_TICK
        self._started: dict[int, float] = {}
        """Arrival time of each write in flight, by call id."""
        self._chosen: dict[int, _Chosen] = {}
        """Writes to trace that have no version yet, by call id."""
        self._traced: dict[int, _Traced] = {}
        """Traced writes whose client is waiting, by version."""
        self._awaited: dict[str, dict[int, _Traced]] = {}
        """Traced writes that a follower has not acknowledged, by follower and version."""
        self._took_ms: list[float] = []
        self._unknown: dict[int, int] = {}
        """The number of clients that got the outcome "unknown", by version."""

    # --- WriteObserver ---

    def needs_single_write(self) -> bool:
        """Whether the next write must bypass batching so that it can be traced, because none has been traced lately."""
        return self._budget == BURST

    def on_write(self, write: Write, since_ms: float, *, traced: bool) -> None:
        """Record a write that arrived at `since_ms` and enters the core. `traced`: its client requests a trace."""
        self._started[write.call_id] = since_ms
        if write.change.kind != Kind.PUT or is_internal(write.change.key):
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
        """Record entries that are sent to the followers. `effects` are all effects that the core returned with them."""
        entries = replicate.message.entries
        self.canvas.wrote(entries)
        if not self._chosen:
            return
        # With write quorum 0, the result is already among the effects.
        replied = {
            effect.result.version: effect.call_id
            for effect in effects
            if type(effect) is Reply and type(effect.result) is Result
        }
        for entry in entries:
            pending = self.leadership.pending.versions.get(entry.version)
            waiters = [] if pending is None else [waiter.call_id for waiter in pending.waiters]
            for call_id in (*waiters, replied.get(entry.version, 0)):
                if (chosen := self._chosen.pop(call_id, None)) is not None:
                    self._start_trace(entry.version, chosen, replicate.to, sent_ms)

    def _start_trace(self, version: int, chosen: _Chosen, to: list[str], sent_ms: float) -> None:
        drawn = self._drawn.get(version)
        key = chosen.change.key
        event = WriteEvent(
            v=version,
            t=wall_ms(sent_ms),
            key=self.leadership.log.names.describe(key),
            cell=self.canvas.cells.get(key),
            value=shade_at(key, version, chosen.change),
            k=self.leadership.quorum,
            drawn={} if drawn is None else {name: _rounded(ms) for name, ms in drawn.delays_ms.items()},
            acked={},
            mine=chosen.mine,
        )
        trace = self._traced[version] = _Traced(event, sent_ms, frozenset(to))
        for name in to:
            self._awaited.setdefault(name, {})[version] = trace
        self._publish(event)

    def on_received(self, received: list[Received]) -> None:
        """Record the acknowledgements among messages from followers."""
        if not self._awaited:
            return
        now_ms = clock.node_s() * 1000
        for each in received:
            ack, awaited = each.message, self._awaited.get(each.sender)
            if not awaited or type(ack) is not Ack or ack.epoch != self.leadership.epoch:
                continue
            for version in [version for version in awaited if version <= ack.contiguous or version in ack.versions]:
                trace = awaited.pop(version)
                trace.event.acked.setdefault(each.sender, _rounded(now_ms - trace.sent_ms))
                if trace.event.outcome != "pending" and trace.is_everywhere:
                    self._publish(trace.event)

    def on_result(self, call_id: int, result: CoreResult, clients: int) -> None:
        """Record the result of a write; `clients` is above 1 if it was batched."""
        started_ms = self._started.pop(call_id, None)
        self._chosen.pop(call_id, None)
        if started_ms is None or type(result) is not Result:
            return
        outcome, now_ms = result.outcome, clock.node_s() * 1000
        if outcome is Outcome.NOT_WRITTEN:
            self.tally.refused += clients if result.reason in _REFUSALS else 0
            return
        if outcome is Outcome.COMMITTED:
            self.tally.acknowledged += clients
            self._took_ms += [now_ms - started_ms] * clients
        elif outcome is Outcome.UNKNOWN:
            self.tally.unknown += clients
            if result.version and len(self._unknown) < MAX_UNKNOWN:
                self._unknown[result.version] = self._unknown.get(result.version, 0) + clients
        trace = self._traced.pop(result.version, None)
        if trace is not None:
            event = trace.event
            event.outcome = outcome.value
            event.took = _rounded(now_ms - trace.sent_ms)
            for name, ms in result.acked_by:
                event.acked.setdefault(name, _rounded(ms))
            self._publish(event)

    # --- ten times a second ---

    def tick(self) -> Latencies:
        """Refill the trace budgets, and return the latencies since the last tick."""
        self._budget = min(self._budget + PER_TICK, BURST)
        self._mine_budget = MINE_PER_TICK
        before_ms = clock.node_s() * 1000 - TRACE_TIMEOUT_MS
        for traces in (self._traced, *self._awaited.values()):
            for version in [version for version, trace in traces.items() if trace.sent_ms < before_ms]:
                del traces[version]
        for version in [version for version in self._unknown if self._is_committed(version)]:
            self.tally.unknown_saved += self._unknown.pop(version)
        took_ms, self._took_ms = self._took_ms, []
        sample = random.sample(took_ms, min(len(took_ms), SAMPLE))
        return Latencies(len(took_ms), [_rounded(ms) for ms in sample])


def wall_ms(at_ms: float) -> float:
    """Convert a time on the driver's clock to ms since 1970."""
    return round(time.time() * 1000 - clock.node_s() * 1000 + at_ms, 2)


def _rounded(ms: float) -> float:
    return round(ms, 2)
