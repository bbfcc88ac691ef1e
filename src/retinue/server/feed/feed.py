"""Event feed of the live page: its viewers, and a tick ten times a second.

Only the leader publishes events, because only it sees all acknowledgements. Streams end when it loses leadership,
and when the members change.

Each event is encoded once for all viewers. The traffic does not grow with the load: a tick covers the whole cluster,
and only a few writes are traced (`Traces`). A viewer that does not read is dropped.
"""

import asyncio
import logging
import os
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import contextmanager, suppress

import msgspec

from retinue.core.leader import Leadership
from retinue.errors import NotServing, RetinueError, StorageError
from retinue.node.driver.driver import Driver
from retinue.node.links.network import LinkConditions
from retinue.node.node import Node
from retinue.node.refusals import not_leader
from retinue.node.view import ClusterView
from retinue.server.feed.events import (
    CELLS,
    Ability,
    HelloEvent,
    Latencies,
    LiveEvent,
    MemberAddress,
    NodeState,
    NoteEvent,
    Rules,
    TickEvent,
    trouble_of_leader,
)
from retinue.server.feed.traces import Traces, wall_ms

log = logging.getLogger(__name__)

TICK_S = 0.1
VIEWERS = 64
"""The limit of viewers. Admins and other viewers count separately, so that others cannot lock out the admins."""

UNREAD_LIMIT_BYTES = 256 << 10
"""Buffer limit per viewer: about ten seconds of events."""

RECENT_BYTES = 256 << 10

MIN_WARM_UP_MS = 50.0
WARM_UP_QUANTILE = 0.999
"""The quantile of a simulated delay that gives the warm-up time, during which latencies are ignored.

A warm-up follows each change of the settings or of a node's state. Of the delays before and after the change, the
longer one counts.
"""

_encode = msgspec.json.Encoder().encode


def encoded(event: LiveEvent) -> bytes:
    """Encode a server-sent event."""
    return b"event: %b\ndata: %b\n\n" % (str(event.__struct_config__.tag).encode(), _encode(event))


class Viewer:
    """The event stream of one client of `GET /events`: a buffer of the events that the client has yet to get.

    The callback `drop` closes the connection. It is called if the client does not read.
    """

    def __init__(self, drop: Callable[[], object]) -> None:
        self._drop = drop
        self._waiting: list[bytes] = []
        self._unread_bytes = 0
        self._ready = asyncio.Event()
        self._ended = False
        self._error: RetinueError | None = None

    def send(self, chunk: bytes) -> None:
        """Queue a chunk. Drop the viewer if its buffer is full."""
        self._waiting.append(chunk)
        self._unread_bytes += len(chunk)
        self._ready.set()
        if self._unread_bytes > UNREAD_LIMIT_BYTES:
            self.end()
            self._waiting.clear()
            self._drop()

    def end(self, error: RetinueError | None = None) -> None:
        """End the stream, with an error if there is one."""
        self._ended, self._error = True, error
        self._ready.set()

    async def chunks(self) -> AsyncGenerator[bytes]:
        """Yield the queued chunks until the stream ends. Raises the error that ended it, if any."""
        while not self._ended:
            await self._ready.wait()
            self._ready.clear()
            waiting, self._waiting = self._waiting, []
            self._unread_bytes = 0
            if waiting:
                yield b"".join(waiting)
        if self._error is not None:
            try:
                raise self._error
            finally:
                # The error's traceback now refers to this viewer, and to the connection of the stream.
                self._error = None


class LiveFeed:
    """Publishes the events of one node to its viewers."""

    def __init__(self, node: Node) -> None:
        self._cluster = node.cluster
        self._driver = node.driver
        self._viewers: dict[Viewer, bool] = {}
        """All viewers, and whether each is an admin."""
        self._ticking: asyncio.Task[None] | None = None
        self._stopped = False

    def check_can_subscribe(self, *, is_admin: bool) -> None:
        """Raise `NotLeader` with the leader's URL on a follower; `NotServing` if stopping or at the viewer limit."""
        if self._stopped:
            raise NotServing(f"Node {self._driver.name} is stopping: use another node.")
        if not self._cluster.leads:
            raise self._not_leader()
        if list(self._viewers.values()).count(is_admin) >= VIEWERS:
            raise NotServing(f"Too many clients of /events on this node (limit {VIEWERS}): close one.")

    def _not_leader(self) -> RetinueError:
        return not_leader("events", self._driver.url_of(self._cluster.heard_leader))

    def hello(self, can: list[Ability]) -> HelloEvent:
        """Build the first event of a stream."""
        driver = self._driver
        url = driver.url_of(driver.name) or ""
        members = [MemberAddress(member.name, member.http_url) for member in driver.members]
        return HelloEvent(wall_ms(driver.now_ms), "cluster", url, url, members, can)

    @contextmanager
    def subscribe(self, viewer: Viewer, *, is_admin: bool) -> Iterator[None]:
        """Subscribe a viewer for the duration of the block. Writes are traced while there is any viewer."""
        self._viewers[viewer] = is_admin
        leadership = self._cluster.leadership
        if self._ticking is None and leadership is not None:
            self._begin(leadership)
        try:
            yield
        finally:
            self._viewers.pop(viewer, None)
            if not self._viewers:
                self._end()

    def stop(self) -> None:
        """End all streams and refuse new ones, because the node is stopping."""
        self._stopped = True
        for viewer in self._viewers:
            viewer.end()

    def _begin(self, leadership: Leadership) -> None:
        driver = self._driver
        traces = Traces(leadership, self._cluster.is_committed, driver.drawn, self._publish)
        log = leadership.log
        with suppress(StorageError):
            traces.canvas.wrote(driver.store.read_range(max(log.floor, log.trusted - CELLS), log.trusted, RECENT_BYTES))
        driver.observe(traces)
        self._ticking = asyncio.create_task(self._publish_ticks(traces))

    def _end(self) -> None:
        self._driver.observe(None)
        if self._ticking is not None:
            self._ticking.cancel()
            self._ticking = None

    def _publish(self, event: LiveEvent) -> None:
        chunk = encoded(event)
        for viewer in self._viewers:
            viewer.send(chunk)

    async def _publish_ticks(self, traces: Traces) -> None:
        """Publish ticks until this node no longer leads in the same epoch, or the members change."""
        error: RetinueError | None = None
        try:
            reporter, members = Reporter(self._cluster, self._driver, traces), self._cluster.members
            while self._cluster.leadership is traces.leadership and self._cluster.members == members:
                for event in reporter.poll():
                    self._publish(event)
                await asyncio.sleep(TICK_S)
            if not self._cluster.leads:
                error = self._not_leader()
        except Exception:
            # The node keeps running, and clients may reconnect.
            log.exception("the event feed of the live page failed")
        viewers, self._viewers = self._viewers, {}
        self._ticking = None
        self._end()
        for viewer in viewers:
            viewer.end(error)


class Reporter:
    """Builds the ticks of one leadership, and notes about what has changed between them."""

    def __init__(self, cluster: ClusterView, driver: Driver, traces: Traces) -> None:
        self._cluster = cluster
        self._driver = driver
        self._traces = traces
        self._rules = self._rules_now()
        self._nodes = self._nodes_now()
        self._slowest_ms = self._slowest_now()
        self._since = wall_ms(driver.now_ms)
        self._polled = self._since

    def poll(self) -> list[LiveEvent]:
        """Return notes about the changes since the last poll, followed by the current tick."""
        now = wall_ms(self._driver.now_ms)
        changes = self._changes()
        if changes:
            slowest_ms = self._slowest_now()
            self._since = max(self._since, now + max(slowest_ms, self._slowest_ms, MIN_WARM_UP_MS))
            self._slowest_ms = slowest_ms
        took = self._traces.tick()
        if self._polled < self._since:
            took = Latencies(0, [])
        self._polled = max(self._polled, now)  # `wall_ms` reads two clocks, so it can step back a little.
        return [*(NoteEvent(now, text) for text in changes), self._tick(now, took)]

    def _tick(self, now: float, took: Latencies) -> TickEvent:
        leadership, canvas = self._traces.leadership, self._traces.canvas
        canvas.refresh()
        return TickEvent(
            t=now,
            leader=self._driver.name,
            epoch=leadership.epoch,
            config=self._rules,
            nodes=self._nodes,
            tally=self._traces.tally,
            took=took,
            trouble=trouble_of_leader(self._nodes, self._rules),
            since=self._since,
            keys=canvas.shades,
            holds=canvas.acknowledged(),
            pending=canvas.pending(),
        )

    def _rules_now(self) -> Rules:
        settings = self._driver.network.settings(self._driver.name)
        return msgspec.convert(settings | {"write_quorum": self._traces.leadership.quorum}, Rules)

    def _nodes_now(self) -> list[NodeState]:
        return [self._node(member.name) for member in self._cluster.members]

    def _node(self, name: str) -> NodeState:
        follower = self._cluster.follower(name)
        if follower is None:
            return NodeState(name, "up", False, os.getpid())
        if self._driver.network.cut(name):
            return NodeState(name, "unreachable", False)
        return NodeState(name, follower.state, follower.counts)

    def _slowest_now(self) -> float:
        conditions = self._driver.network.conditions
        return max([_slowest_ms(conditions(name)) for name in self._traces.leadership.progress], default=0.0)

    def _changes(self) -> list[str]:
        """Describe each change since the last poll in a few words."""
        old, new = self._rules, self._rules_now()
        was, nodes = {node.name: node.state for node in self._nodes}, self._nodes_now()
        self._rules, self._nodes = new, nodes
        notes: list[str] = []
        if new.write_quorum != old.write_quorum:
            notes.append(f"quorum {new.write_quorum}")
        if (new.min_delay_ms, new.max_delay_ms) != (old.min_delay_ms, old.max_delay_ms):
            notes.append(f"delay {new.min_delay_ms:g} to {new.max_delay_ms:g} ms")
        if new.delay_distribution != old.delay_distribution:
            notes.append(f"{new.delay_distribution} delays")
        notes += [
            f"link of {name}" for name in sorted({*old.links, *new.links}) if old.links.get(name) != new.links.get(name)
        ]
        notes += [f"{node.name} {node.state}" for node in nodes if was.get(node.name) != node.state]
        return notes


def _slowest_ms(conditions: LinkConditions) -> float:
    return conditions.quantile(WARM_UP_QUANTILE) if conditions.delayed else 0.0
