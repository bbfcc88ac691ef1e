"""The events of the page: those of the leader, completed by `ticks.py`, for all pages that watch.

While no node leads, or the leader hangs, this server makes the ticks itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec
from starlette.responses import StreamingResponse

from retinue.client.exchange import EVENTS, NotSent, Request, ResponseLost, parse_address
from retinue.client.pool import AsyncEventStream
from retinue.client.sse import EventParser
from retinue.dashboard.ticks import now_ms
from retinue.errors import NotLeader, Overloaded
from retinue.live.events import Ability, HelloEvent, LiveEvent, MemberAddress, NoteEvent, TickEvent, WriteEvent
from retinue.live.feed import TICK_S, VIEWERS, Viewer, encoded

if TYPE_CHECKING:
    from starlette.types import Receive, Scope, Send

    from retinue.client.pool import Pools
    from retinue.dashboard.nodes import Node, Nodes
    from retinue.dashboard.ticks import Ticks
    from retinue.dashboard.writes import Writes

SILENCE_S = 0.25
"""After so long without a tick of the leader, this server makes the ticks itself."""

GONE_S = 2.0
"""After so long without an event, the leader is asked again whether it leads."""

NOTICED_MS = 10_000.0
"""The leader notices within this time what was done to a node."""

_decode = msgspec.json.Decoder(LiveEvent).decode


class Events:
    """Follows the leader while there are viewers.

    `can`: what the page may do beside what the leader allows. `_viewers`: all pages, and whether each may act at all.
    """

    def __init__(
        self, servers: Pools, nodes: Nodes, writes: Writes, ticks: Ticks, *, page: str, can: Sequence[Ability]
    ) -> None:
        self._servers = servers
        self._nodes = nodes
        self._writes = writes
        self._ticks = ticks
        self._page = page
        self._can = can
        self._hello: HelloEvent | None = None
        self._viewers: dict[Viewer, bool] = {}
        self._ticked_s = 0.0
        self._acted_ms: dict[str, float] = {}

    @property
    def watched(self) -> bool:
        """Whether there are viewers."""
        return bool(self._viewers)

    def stream(self, *, may_act: bool) -> StreamingResponse:
        """The answer to one more page. Raises `Overloaded`."""
        if len(self._viewers) >= VIEWERS:
            raise Overloaded(f"{VIEWERS} pages watch already: close one.")
        self._nodes.hurry()
        # Only the leader knows what its clients may do. It is asked now, and greets the page.
        greets = self._hello is not None or self._nodes.leader is None
        return _Stream(self._viewers, may_act, encoded(self._greeting(may_act)) if greets else b"")

    def acting(self, name: str) -> None:
        """Something is about to be done to a node, and will be told by `acted`."""
        self._acted_ms[name] = now_ms()

    def acted(self, name: str, what: str) -> None:
        """Tell what was done to a node."""
        self._tell(NoteEvent(now_ms(), f"{name} {what}"))

    async def run(self) -> None:
        """Tell until this is cancelled."""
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
                self._nodes.hurry()
            await asyncio.sleep(TICK_S)

    async def _follow(self, leader: Node) -> None:
        """Tell what this leader tells, until it does not lead any more or nobody watches."""
        stream, parser = AsyncEventStream(self._servers), EventParser()
        request = Request(
            address=parse_address(leader.url),
            method="GET",
            path="/events",
            body=None,
            headers={"Accept": EVENTS},
            timeout_s=GONE_S,
        )
        try:
            answer = await stream.send(request)
            if not answer.is_stream and answer.told.get("type") != NotLeader.problem_type():
                await self._go_on_without_leader()
            while answer.is_stream and self.watched and self._nodes.leader is leader:
                async with asyncio.timeout(GONE_S):
                    piece = await stream.read()
                if not piece:
                    return
                for fields in parser.feed(piece):
                    if fields.get(b"event") != b"error":
                        self._hear(_decode(fields[b"data"]))
        finally:
            stream.close()

    async def _go_on_without_leader(self) -> None:
        """The leader tells nothing: it has enough viewers, or wants a token."""
        if self._hello is None:
            self._hello = self._greeting()
            self._greet()
        await asyncio.sleep(GONE_S)

    def _hear(self, event: LiveEvent) -> None:
        """One event of the leader."""
        if isinstance(event, HelloEvent):
            before, self._hello = self._hello, msgspec.structs.replace(event, t=0)
            if before == self._hello:
                return  # All who watch were greeted so.
            self._greet()
            return
        if isinstance(event, TickEvent):
            event = self._ticks.completed(event)
            self._ticked_s = asyncio.get_running_loop().time()
        elif isinstance(event, WriteEvent) and event.outcome == "committed":
            self._writes.saved(event.key, event.v)
        elif isinstance(event, NoteEvent) and self._is_known(event):
            return
        self._tell(event)

    def _is_known(self, note: NoteEvent) -> bool:
        """Whether the leader only notices what was done to a node here, as in "follower1 down"."""
        return note.t < self._acted_ms.get(note.text.partition(" ")[0], 0) + NOTICED_MS

    async def _fill_gaps(self) -> None:
        while True:
            silent = asyncio.get_running_loop().time() > self._ticked_s + SILENCE_S
            greeted = self._hello is not None or self._nodes.leader is None
            if self.watched and silent and greeted and (tick := self._ticks.alone()) is not None:
                self._tell(tick)
            await asyncio.sleep(TICK_S)

    def _greet(self) -> None:
        for viewer, may_act in self._viewers.items():
            viewer.tell(encoded(self._greeting(may_act)))

    def _greeting(self, may_act: bool = True) -> HelloEvent:
        """The first event of a stream, and of each new leader."""
        hello = self._hello
        if hello is None:
            members = [MemberAddress(node.name, node.url) for node in self._nodes]
            may: list[Ability] = ["write", "config"] if self._nodes.are_local else []
            hello = HelloEvent(0, "cluster", members[0].url, "", members, may)
        can = [*dict.fromkeys([*hello.can, *self._can])] if may_act else []
        return msgspec.structs.replace(hello, t=now_ms(), page=self._page, can=can)

    def _tell(self, event: LiveEvent) -> None:
        piece = encoded(event)
        for viewer in self._viewers:
            viewer.tell(piece)


class _Stream(StreamingResponse):
    """The answer to one page, which is among `viewers` as long as it is sent."""

    def __init__(self, viewers: dict[Viewer, bool], may_act: bool, first: bytes) -> None:
        self._viewer = Viewer(self._drop)
        self._may_act = may_act
        self._viewers = viewers
        self._sending: asyncio.Task[None] | None = None
        super().__init__(self._pieces(first), media_type=EVENTS)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send events until the page or this server hangs up."""
        self._sending = asyncio.create_task(super().__call__(scope, receive, send))
        self._viewers[self._viewer] = self._may_act
        try:
            await asyncio.wait([self._sending])
        finally:
            del self._viewers[self._viewer]
            self._drop()

    async def _pieces(self, first: bytes) -> AsyncGenerator[bytes, None]:
        if first:
            yield first
        async for piece in self._viewer.pieces():
            yield piece

    def _drop(self) -> None:
        """End the answer, also in the middle of a piece that its page does not read."""
        if self._sending is not None:
            self._sending.cancel()
