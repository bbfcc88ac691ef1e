"""The live page's events: who follows them, and what is told ten times a second.

Only a leader tells them, because only a leader knows who has acknowledged what. They end when it no longer leads.

Every event is encoded once for all viewers. Their traffic does not grow with the load: a tick shows the whole cluster,
and few writes are followed (`Traces`). A viewer that does not read is dropped.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import contextmanager, suppress

import msgspec

from retinue.core.leader import Leadership
from retinue.core.progress import Progress
from retinue.errors import NotServing, RetinueError, StorageError
from retinue.links.network import LinkConditions
from retinue.live.events import (
    CELLS,
    Ability,
    HelloEvent,
    Latencies,
    LiveEvent,
    MemberAddress,
    NodeState,
    NoteEvent,
    Rules,
    State,
    TickEvent,
)
from retinue.live.traces import Traces, wall_ms
from retinue.node.driver import Driver
from retinue.node.node import Node
from retinue.node.refusals import not_leader

log = logging.getLogger(__name__)

TICK_S = 0.1
VIEWERS = 8
UNREAD_LIMIT_BYTES = 256 << 10
"""What may wait for a viewer: about ten seconds of events."""

RECENT_BYTES = 256 << 10

SETTLE_LEAST_MS = 50.0
LARGEST = 0.999
"""After a change, latencies count again once the slowest of a thousand messages under the old or new rules is there."""

_encode = msgspec.json.Encoder().encode


def encoded(event: LiveEvent) -> bytes:
    """An event as it is sent."""
    return b"event: %b\ndata: %b\n\n" % (str(event.__struct_config__.tag).encode(), _encode(event))


class Viewer:
    """One stream of events. `drop` closes its connection if its client does not read."""

    def __init__(self, drop: Callable[[], None]) -> None:
        self._drop = drop
        self._waiting: list[bytes] = []
        self._unread_bytes = 0
        self._news = asyncio.Event()
        self._ended = False
        self._error: RetinueError | None = None

    def tell(self, piece: bytes) -> None:
        """Give the viewer these bytes, unless too many wait already."""
        self._waiting.append(piece)
        self._unread_bytes += len(piece)
        self._news.set()
        if self._unread_bytes > UNREAD_LIMIT_BYTES:
            self.end()
            self._waiting.clear()
            self._drop()

    def end(self, error: RetinueError | None = None) -> None:
        """End the stream, with an error if there is one."""
        self._ended, self._error = True, error
        self._news.set()

    async def pieces(self) -> AsyncGenerator[bytes, None]:
        """What the viewer is told, until the end. Raises the error that ends it."""
        while not self._ended:
            await self._news.wait()
            self._news.clear()
            waiting, self._waiting = self._waiting, []
            self._unread_bytes = 0
            if waiting:
                yield b"".join(waiting)
        if self._error is not None:
            raise self._error


class LiveFeed:
    """The viewers of one node."""

    def __init__(self, node: Node) -> None:
        self._driver = node.driver
        self._viewers: set[Viewer] = set()
        self._ticking: asyncio.Task[None] | None = None
        self._stopped = False

    def refuse(self) -> None:
        """Raise `NotLeader` with the leader's address on any other node, `NotServing` for one viewer too many."""
        if self._stopped:
            raise NotServing(f"Node {self._driver.name} is stopping: ask another node.")
        if self._driver.replica.leadership is None:
            raise self._not_leader()
        if len(self._viewers) >= VIEWERS:
            raise NotServing(f"{VIEWERS} clients follow the events of this node already: close one of them.")

    def _not_leader(self) -> RetinueError:
        return not_leader("events", self._driver.url_of(self._driver.replica.heard_leader))

    def hello(self, can: list[Ability]) -> HelloEvent:
        """The first event."""
        driver = self._driver
        url = driver.url_of(driver.name) or ""
        members = [MemberAddress(member.name, member.http_url) for member in driver.members]
        return HelloEvent(wall_ms(driver.now_ms), "cluster", url, url, members, can)

    @contextmanager
    def watched_by(self, viewer: Viewer) -> Iterator[None]:
        """Tell a viewer everything from now on. Writes are traced as long as there is one."""
        self._viewers.add(viewer)
        leadership = self._driver.replica.leadership
        if self._ticking is None and leadership is not None:
            self._begin(leadership)
        try:
            yield
        finally:
            self._viewers.discard(viewer)
            if not self._viewers:
                self._end()

    def stop(self) -> None:
        """The node stops: end all streams at once, and take no more."""
        self._stopped = True
        for viewer in self._viewers:
            viewer.end()

    def _begin(self, leadership: Leadership) -> None:
        driver = self._driver
        traces = Traces(leadership, driver.drawn, self._tell)
        log = leadership.log
        with suppress(StorageError):
            traces.canvas.wrote(driver.store.read_range(max(log.floor, log.trusted - CELLS), log.trusted, RECENT_BYTES))
        driver.observe(traces)
        self._ticking = asyncio.create_task(self._tick_on(traces))

    def _end(self) -> None:
        self._driver.observe(None)
        if self._ticking is not None:
            self._ticking.cancel()
            self._ticking = None

    def _tell(self, event: LiveEvent) -> None:
        piece = encoded(event)
        for viewer in self._viewers:
            viewer.tell(piece)

    async def _tick_on(self, traces: Traces) -> None:
        """Tell ticks until this node no longer leads in the same epoch."""
        error: RetinueError | None = None
        try:
            reporter = Reporter(self._driver, traces)
            while self._driver.replica.leadership is traces.leadership:
                for event in reporter.look():
                    self._tell(event)
                await asyncio.sleep(TICK_S)
            if self._driver.replica.leadership is None:
                error = self._not_leader()
        except Exception:
            # The node itself goes on, and clients may ask again.
            log.exception("the events of the live page broke off")
        viewers, self._viewers = self._viewers, set()
        self._ticking = None
        self._end()
        for viewer in viewers:
            viewer.end(error)


class Reporter:
    """Makes the ticks of one leadership, and notes on what has changed since the last one."""

    def __init__(self, driver: Driver, traces: Traces) -> None:
        self._driver = driver
        self._traces = traces
        self._rules = self._rules_now()
        self._nodes = self._nodes_now()
        self._slowest_ms = self._slowest_now()
        self._since = wall_ms(driver.now_ms)
        self._looked = self._since

    def look(self) -> list[LiveEvent]:
        """The tick of this moment, behind the notes on what it shows for the first time."""
        now = wall_ms(self._driver.now_ms)
        changes = self._changes()
        if changes:
            slowest_ms = self._slowest_now()
            self._since = max(self._since, now + max(slowest_ms, self._slowest_ms, SETTLE_LEAST_MS))
            self._slowest_ms = slowest_ms
        took = self._traces.tick()
        if self._looked < self._since:
            took = Latencies(0, [])
        self._looked = now
        return [*(NoteEvent(now, text) for text in changes), self._tick(now, took)]

    def _tick(self, now: float, took: Latencies) -> TickEvent:
        leadership, canvas = self._traces.leadership, self._traces.canvas
        canvas.look()
        return TickEvent(
            t=now,
            leader=self._driver.name,
            epoch=leadership.epoch,
            config=self._rules,
            nodes=self._nodes,
            tally=self._traces.tally,
            took=took,
            since=self._since,
            keys=canvas.shades,
            holds={name: canvas.held(name) for name in leadership.progress},
            pending=canvas.pending(),
        )

    def _rules_now(self) -> Rules:
        shown = self._driver.network.settings(self._driver.name)
        return msgspec.convert(shown | {"write_quorum": self._traces.leadership.quorum}, Rules)

    def _nodes_now(self) -> list[NodeState]:
        progress = self._traces.leadership.progress
        return [
            self._node(progress[member.name])
            if member.name in progress
            else NodeState(member.name, "up", False, os.getpid())
            for member in self._driver.members
        ]

    def _node(self, progress: Progress) -> NodeState:
        cut = self._driver.network.cut(progress.name)
        state: State = "up"
        if cut:
            state = "cut"
        elif progress.diverged:
            state = "quarantined"
        elif not progress.linked:
            state = "down"
        elif progress.silent:
            state = "paused"
        return NodeState(progress.name, state, progress.reachable and not cut)

    def _slowest_now(self) -> float:
        conditions = self._driver.network.conditions
        return max([_slowest_ms(conditions(name)) for name in self._traces.leadership.progress], default=0.0)

    def _changes(self) -> list[str]:
        """What has changed since the last look, in a few words each."""
        old, new = self._rules, self._rules_now()
        was, nodes = {node.name: node.state for node in self._nodes}, self._nodes_now()
        self._rules, self._nodes = new, nodes
        said: list[str] = []
        if new.write_quorum != old.write_quorum:
            said.append(f"quorum {new.write_quorum}")
        if (new.min_delay_ms, new.max_delay_ms) != (old.min_delay_ms, old.max_delay_ms):
            said.append(f"delay {new.min_delay_ms:g} to {new.max_delay_ms:g} ms")
        if new.delay_distribution != old.delay_distribution:
            said.append(f"{new.delay_distribution} delays")
        said += [
            f"link of {name}" for name in sorted({*old.links, *new.links}) if old.links.get(name) != new.links.get(name)
        ]
        said += [f"{node.name} {node.state}" for node in nodes if was.get(node.name) != node.state]
        return said


def _slowest_ms(conditions: LinkConditions) -> float:
    return conditions.quantile(LARGEST) if conditions.delayed else 0.0
