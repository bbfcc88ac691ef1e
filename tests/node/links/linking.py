"""Test helpers: real links between nodes in one event loop, with their events recorded."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from retinue.core.entries import Entry, Kind
from retinue.core.events import Event, LinkUp, Received
from retinue.core.messages import Append, Message
from retinue.node.links.frames import FrameReader, encode_frame
from retinue.node.links.handshake import Hello, Member, PeerIdentity, decode_handshake, make_welcome, new_challenge
from retinue.node.links.network import LinkConditions, Network, NetworkPatch
from retinue.node.links.peers import Peers
from retinue.plumbing.settings import Settings
from retinue.plumbing.tls.credentials import Credentials
from tests.waiting import until

SECRET = b"a secret of the test"


class LinkedNode:
    """The links of one node, with a record of all callbacks."""

    def __init__(
        self,
        name: str,
        *,
        cluster_id: str = "",
        secret: bytes = SECRET,
        tls: bool = False,
        on_event: Callable[[Event], None] | None = None,
        **options: Any,
    ) -> None:
        self.name = name
        self.cluster_id = cluster_id
        self.events: list[Event] = []
        self.arrived_s: dict[int, float] = {}  # the arrival time of each version
        self.identity_calls = 0  # how often the identity was requested
        self.delays: dict[str, NetworkPatch] = {}
        self.member_calls: list[tuple[str, str, tuple[Member, ...]]] = []
        self.network = Network(options.pop("conditions", LinkConditions()), seed=1)
        self.peers = Peers(
            **{"host": "127.0.0.1", "port": 0, "heartbeat_ms": 20, **options},
            identity=self._identity,
            network=self.network,
            credentials=Credentials(secret, Settings(tls=True, peer_secret_file=Path("unused")) if tls else None),
            on_event=on_event or self.events.append,
            on_received=self._on_received,
            on_members=self._on_members,
            on_delays=lambda caller, delays, stamp: self.delays.update({caller: delays}),
        )

    def _identity(self) -> PeerIdentity:
        self.identity_calls += 1
        return PeerIdentity(self.name, f"id-{self.name}", self.cluster_id, 7, "http://x")

    def _on_received(self, received: list[Received]) -> None:
        self.events += received
        for event in received:
            if isinstance(event.message, Append):
                self.arrived_s.update((entry.version, time.monotonic()) for entry in event.message.entries)

    def _on_members(self, caller: str, your_name: str, members: tuple[Member, ...]) -> str:
        self.member_calls.append((caller, your_name, members))
        return "This node takes no calls from mallory." if caller == "mallory" else ""

    @property
    def member(self) -> Member:
        return Member(self.name, f"127.0.0.1:{self.peers.port}", "http://x")

    def events_of(self, kind: type[Event]) -> list[Any]:
        """The events of one kind."""
        return [event for event in self.events if isinstance(event, kind)]

    @property
    def messages(self) -> list[Message]:
        return [event.message for event in self.events_of(Received)]

    @property
    def entries(self) -> list[Entry]:
        """Every entry that arrived in an append."""
        return [entry for message in self.messages if isinstance(message, Append) for entry in message.entries]


@asynccontextmanager
async def listening(*nodes: LinkedNode) -> AsyncIterator[tuple[LinkedNode, ...]]:
    """These nodes with open ports, until the block ends."""
    try:
        for node in nodes:
            await node.peers.start()
        yield nodes
    finally:
        for node in nodes:
            await node.peers.stop()


@asynccontextmanager
async def linked(*names: str, **options: Any) -> AsyncIterator[tuple[LinkedNode, ...]]:
    """Nodes of which the first has links with all others, up and running; no task may be left at the end."""
    async with listening(*(LinkedNode(name, **options) for name in names)) as nodes:
        nodes[0].peers.set_members(tuple(node.member for node in nodes))
        nodes[0].peers.open_links()
        await until(lambda: len(nodes[0].events_of(LinkUp)) == len(names) - 1)
        yield nodes
    assert not [task for task in asyncio.all_tasks() if "/src/retinue/" in repr(task)]


def append(*versions: int, size: int = 100, epoch: int = 1, start: int = 1, commit: int = 0) -> Append:
    """An append of entries with values of `size` bytes."""
    entries = [Entry(version, epoch, Kind.PUT, f"key{version}", b"v" * size) for version in versions]
    return Append(epoch, start, commit, entries)


@asynccontextmanager
async def impostor(name: str, sends: bytes = b"") -> AsyncIterator[tuple[Member, asyncio.Event]]:
    """A fake follower that accepts each dialer, sends `sends`, and then stalls until `reading` is set.

    To the dialer this is a half-open link, as after a pulled cable. Yields the member and `reading`.
    """
    reading = asyncio.Event()
    serving: dict[asyncio.Task[Any] | None, asyncio.StreamWriter] = {}

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        serving[asyncio.current_task()] = writer
        challenge = new_challenge()
        writer.write(encode_frame(challenge))
        (payload,) = FrameReader(2**16).feed(await reader.read(2**16))
        hello = decode_handshake(payload)
        assert isinstance(hello, Hello)
        writer.write(encode_frame(make_welcome(challenge, hello, PeerIdentity(name, "id", "", 7, ""), SECRET)) + sends)
        await reading.wait()
        with suppress(ConnectionError):
            await reader.read(-1)

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        yield Member(name, f"127.0.0.1:{server.sockets[0].getsockname()[1]}", ""), reading
    finally:
        reading.set()
        server.close()
        for writer in serving.values():
            writer.transport.abort()
        await asyncio.gather(*(task for task in serving if task is not None))
        await server.wait_closed()
