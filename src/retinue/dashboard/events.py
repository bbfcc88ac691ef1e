"""Event relay: broadcasts the leader's events, completed by `ticks.py`, to all viewers.

While there is no leader, or the leader hangs, the dashboard generates the ticks itself.
"""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import msgspec
from starlette.responses import StreamingResponse

from retinue.client.exchange import EVENTS, NotSent, Request, ResponseLost, parse_address
from retinue.client.pool import AsyncEventStream
from retinue.client.sse import EventParser
from retinue.dashboard.ticks import now_ms
from retinue.errors import NotLeader, Overloaded
from retinue.server.feed.events import Ability, HelloEvent, LiveEvent, NoteEvent, TickEvent, WriteEvent
from retinue.server.feed.feed import TICK_S, VIEWERS, Viewer, encoded

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Receive, Scope, Send

    from retinue.client.pool import Pools
    from retinue.dashboard.nodes import PolledNode, PolledNodes
    from retinue.dashboard.ticks import Ticks
    from retinue.dashboard.writes import Writes

STREAM_TIMEOUT_S = 2.0
"""After this time without an event, the stream is opened anew, and the dashboard generates the ticks meanwhile."""

DETECTION_MS = 10_000.0
"""The time within which the leader detects an action on a node. Its note of that is dropped as a duplicate."""

_decode = msgspec.json.Decoder(LiveEvent).decode


class Events:
    """Subscribes to the leader's events while there are viewers, and relays them."""

    def __init__(
        self, pools: Pools, nodes: PolledNodes, writes: Writes, ticks: Ticks, *, page: str, can: Sequence[Ability]
    ) -> None:
        self._pools = pools
        self._nodes = nodes
        self._writes = writes
        self._ticks = ticks
        self._page = page
        self._can = can
        """Abilities that the dashboard adds to those that the leader grants."""
        self._hello: HelloEvent | None = None
        self._viewers: dict[Viewer, bool] = {}
        """All viewers, and whether each is authenticated and so may make changes."""
        self._ticked_s = 0.0
        """When the leader's last tick arrived, or the wait for its first one began."""
        self._last_action_ms: dict[str, float] = {}
        """Timestamp of the last action on each node."""

    @property
    def watched(self) -> bool:
        """Whether there are viewers."""
        return bool(self._viewers)

    def stream(self, *, authenticated: bool) -> ASGIApp:
        """Open an event stream for a new viewer. Raises `Overloaded`; viewers without the token are counted apart."""
        if list(self._viewers.values()).count(authenticated) >= VIEWERS:
            raise Overloaded(f"Too many viewers (limit {VIEWERS}): close a page.")
        self._nodes.poll_soon()
        # Only the leader knows its clients' permissions. Until its hello event has arrived, the viewer gets none.
        has_hello = self._hello is not None or self._nodes.leader is None
        return partial(
            self._send_stream, authenticated, encoded(self._hello_event(authenticated)) if has_hello else b""
        )

    async def _send_stream(self, authenticated: bool, first: bytes, scope: Scope, receive: Receive, send: Send) -> None:
        """Send events until either side disconnects. A viewer that falls behind is dropped by cancelling this."""
        task = asyncio.current_task()
        assert task is not None
        viewer = Viewer(task.cancel)
        self._viewers[viewer] = authenticated
        try:
            await StreamingResponse(_chunks(first, viewer), media_type=EVENTS)(scope, receive, send)
        finally:
            del self._viewers[viewer]

    def action_started(self, name: str) -> None:
        """Record that an action on a node begins; `action_done` publishes it."""
        self._last_action_ms[name] = now_ms()

    def action_done(self, name: str, what: str) -> None:
        """Publish a note about a completed action."""
        self._publish(NoteEvent(now_ms(), f"{name} {what}"))

    async def run(self) -> None:
        """Relay events until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._follow_leaders())
            group.create_task(self._fill_gaps())

    def close(self) -> None:
        """End all streams."""
        for viewer in self._viewers:
            viewer.end()

    async def _follow_leaders(self) -> None:
        while True:
            leader = self._nodes.leader
            if leader is not None and self.watched:
                await self._writes.check(leader)
                with suppress(NotSent, ResponseLost, TimeoutError):
                    await self._follow(leader)
                self._nodes.poll_soon()
            await asyncio.sleep(TICK_S)

    async def _follow(self, leader: PolledNode) -> None:
        """Relay this leader's events until it loses leadership or no viewer is left."""
        stream, parser = AsyncEventStream(self._pools), EventParser()
        request = Request(
            address=parse_address(leader.url),
            method="GET",
            path="/events",
            body=None,
            headers={"Accept": EVENTS},
            timeout_s=STREAM_TIMEOUT_S,
        )
        try:
            response = await stream.send(request)
            if not response.is_stream and response.json_object.get("type") != NotLeader.problem_type():
                await asyncio.sleep(STREAM_TIMEOUT_S)  # The leader has too many viewers, or requires a token.
            while response.is_stream and self.watched and self._nodes.leader is leader:
                await self._writes.check(leader)  # The first check does nothing if the leader was still recovering.
                async with asyncio.timeout(STREAM_TIMEOUT_S):
                    chunk = await stream.read()
                if not chunk or self._nodes.leader is not leader:
                    return
                for fields in parser.feed(chunk):
                    if fields.get(b"event") != b"error":
                        self._on_event(_decode(fields[b"data"]))
        finally:
            stream.close()

    def _on_event(self, event: LiveEvent) -> None:
        """Handle one event from the leader."""
        if isinstance(event, HelloEvent):
            before, self._hello = self._hello, msgspec.structs.replace(event, t=0)
            if before == self._hello:
                return  # All viewers already have this hello event.
            self._send_hello()
            return
        if isinstance(event, TickEvent):
            event = self._ticks.completed(event)
            self._ticked_s = asyncio.get_running_loop().time()
        elif isinstance(event, WriteEvent) and event.outcome == "committed":
            self._writes.record_acknowledged(event.key, event.v)
            self._ticks.add_acknowledged(event)
        elif isinstance(event, NoteEvent):
            self._nodes.poll_soon()
            if self._is_duplicate(event):
                return
        self._publish(event)

    def _is_duplicate(self, note: NoteEvent) -> bool:
        """Whether the leader's note only repeats an action of the dashboard, as in "follower1 up"."""
        return note.t < self._last_action_ms.get(note.text.partition(" ")[0], 0) + DETECTION_MS

    async def _fill_gaps(self) -> None:
        awaited = None
        while True:
            now_s, leader = asyncio.get_running_loop().time(), self._nodes.leader
            if leader is not awaited or not self.watched:
                awaited, self._ticked_s = leader, now_s
            if self.watched and (leader is None or now_s > self._ticked_s + STREAM_TIMEOUT_S):
                self._announce_members()
                if (tick := self._ticks.generated()) is not None:
                    self._publish(tick)
            await asyncio.sleep(TICK_S)

    def _announce_members(self) -> None:
        """Send a hello event with the members of the dashboard's own ticks, unless the last one had them."""
        members = self._nodes.members
        if self._hello is None or [each.name for each in self._hello.members] != [each.name for each in members]:
            self._hello = msgspec.structs.replace(self._hello_event(), members=members)
            self._send_hello()

    def _send_hello(self) -> None:
        for viewer, authenticated in self._viewers.items():
            viewer.send(encoded(self._hello_event(authenticated)))

    def _hello_event(self, authenticated: bool = True) -> HelloEvent:
        """Build the hello event, which starts each stream and announces each new leader."""
        hello = self._hello
        if hello is None:
            members = self._nodes.members
            may: list[Ability] = ["write", "config"] if self._nodes.are_local else []
            hello = HelloEvent(0, "cluster", members[0].url, "", members, may)
        can = [*dict.fromkeys([*hello.can, *self._can])] if authenticated else []
        return msgspec.structs.replace(hello, t=now_ms(), page=self._page, can=can)

    def _publish(self, event: LiveEvent) -> None:
        chunk = encoded(event)
        for viewer in self._viewers:
            viewer.send(chunk)


async def _chunks(first: bytes, viewer: Viewer) -> AsyncGenerator[bytes]:
    yield first
    async for chunk in viewer.chunks():
        yield chunk
