"""All links of one node: who may connect, what goes where, and which peers are still there.

A node accepts connections from every caller that knows the peer secret, and dials every other member while it leads or
wants to lead. Requests (append, seal, ...) go out on the connection that this node dialed, answers on the newest one
that the asker dialed. Replicated entries pass through the simulated network on their way out, see `delays.py`.

Liveness belongs to the link: the dialing side sends a ping every heartbeat, the other side answers, and a link on which
nothing was heard for the peer timeout is closed. Nothing here depends on the protocol above.
"""

from __future__ import annotations

import asyncio
import logging
import random
import ssl
import time
from collections.abc import Callable, Mapping

import msgspec

from retinue.core.entries import Slice
from retinue.core.events import Event, InboundLinkDown, LinkDown, LinkFull, LinkUp, Received, SnapshotLeft
from retinue.core.messages import (
    Ack,
    Append,
    Confirmed,
    Diverged,
    Fetched,
    Message,
    PreVoteResponse,
    Promise,
    Rejected,
    Snapshot,
    TransferReady,
)
from retinue.links.delays import DelayedEntries, DrawnDelays
from retinue.links.frames import encode_frame, snapshot_frames
from retinue.links.handshake import (
    HANDSHAKE_TIMEOUT_S,
    PROTOCOLS,
    Challenge,
    HandshakeFrame,
    Hello,
    Identity,
    Member,
    Protocols,
    Refusal,
    Welcome,
    make_hello,
    make_welcome,
    new_challenge,
    printable,
    refuse_challenge,
    refuse_hello,
    refuse_name,
    refuse_welcome,
    split_address,
)
from retinue.links.link import Link
from retinue.links.network import Network, NetworkPatch

# What may wait for one peer, delayed entries included, before it counts as not reading.
QUEUE_LIMIT_BYTES = 64 * 2**20

# A heartbeat that is later than this means that this process itself was stopped: the silence was ours.
OWN_STALL_S = 1.0

# A change of the delays waits 0.25 s for nodes that do not answer.
LOOKS, LOOK_S = 125, 0.002

# Callers in the middle of a handshake. Beyond this number the oldest is closed, since it is the likeliest to be idle.
STRANGERS_LIMIT = 64

# A lost link is dialed again after this pause, doubled up to the longest; jitter keeps nodes from dialing in step.
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.05, 1.0

# A refused caller dials again every second, so an older refusal is out of date.
REFUSAL_SHOWN_S = 5.0

# Looked up by type: `isinstance` asks the metaclass of every class that it is not.
_ANSWERS = frozenset((Promise, Ack, Confirmed, Fetched, Rejected, Diverged, PreVoteResponse, TransferReady))

_logger = logging.getLogger("retinue.links.peers")
_jitter = random.Random()  # noqa: S311 - spreads retries, guards nothing


class PeerStatus(msgspec.Struct, frozen=True):
    """One peer as this node sees it. Times in ms, `None` before the first; bytes since start.

    `refused` is why one of the two nodes does not take the link, `unreachable` why there is no connection; else empty.
    `protocol` is the negotiated version of the peer protocol; `None` without a connection.
    """

    connected: bool
    last_heard_ms: float | None
    round_trip_ms: float | None
    queued_bytes: int
    sent_bytes: int
    received_bytes: int
    refused: str
    unreachable: str
    protocol: int | None


class Peer:
    """What is known of one other node. The byte counts are those of links that are gone.

    `refused` is why this node refused the peer's last call, at `refused_s`.
    """

    def __init__(self) -> None:
        self.dialed: Link | None = None
        self.accepted: Link | None = None
        self.dialer: Dialer | None = None
        self.refused = ""
        self.refused_s = 0.0
        self.sent_bytes = self.received_bytes = 0

    def refusal(self, now_s: float) -> str:
        """Why the last link was refused, if that is recent."""
        if self.dialer is not None:
            return self.dialer.refused
        return self.refused if now_s - self.refused_s < REFUSAL_SHOWN_S else ""

    def status(self, now_s: float) -> PeerStatus:
        """As this node sees the peer now; `now_s` on the clock of `time.monotonic`."""
        links = [link for link in (self.dialed, self.accepted) if link is not None]
        round_trips = [link.round_trip_ms for link in links if link.round_trip_ms is not None]
        return PeerStatus(
            connected=bool(links),
            last_heard_ms=(now_s - max(link.heard_s for link in links)) * 1000 if links else None,
            round_trip_ms=round_trips[0] if round_trips else None,
            queued_bytes=sum(link.queued_bytes for link in links),
            sent_bytes=self.sent_bytes + sum(link.sent_bytes for link in links),
            received_bytes=self.received_bytes + sum(link.received_bytes for link in links),
            refused=self.refusal(now_s),
            unreachable="" if self.dialer is None else self.dialer.unreachable,
            protocol=links[0].protocol if links else None,
        )


class Peers:
    """All links of one node.

    `identity` is asked whenever this node introduces itself. `on_received` gets what a link has brought at one go.
    `on_event` gets `SnapshotArriving`, one `SnapshotLeft` for every `send_snapshot`, and `LinkUp`, `LinkDown` and
    `LinkFull` of links that this node dialed; there is no `LinkDown` for a link that this node closes.
    `InboundLinkDown`
    tells of links that others dialed.
    `on_members(caller, your_name, members)` is called before a caller is welcomed, so that a node can take the name and
    the member list that it is given; it returns "" or the sentence that refuses the caller.
    `on_delays(caller, delays)` gets the delays that a caller simulates, a few times a second.

    `send` and `replicate` may call `on_event`, so it must only queue. `on_received` may call any method here.
    """

    def __init__(
        self,
        *,
        identity: Callable[[], Identity],
        network: Network,
        secret: bytes,
        on_event: Callable[[Event], None],
        on_received: Callable[[list[Received]], None],
        on_members: Callable[[str, str, tuple[Member, ...]], str],
        on_delays: Callable[[str, NetworkPatch], None],
        host: str,
        port: int,
        members: tuple[Member, ...] = (),
        peer_timeout_ms: float = 10_000,
        heartbeat_ms: float = 100,
        queue_limit_bytes: int = QUEUE_LIMIT_BYTES,
        server_tls: ssl.SSLContext | None = None,
        client_tls: ssl.SSLContext | None = None,
        protocols: Protocols = PROTOCOLS,
    ) -> None:
        self.port = port
        self.redis_port = 0
        self.told_redis_ports: dict[str, int] = {}
        # Whether a member, which may be this node, is fit for reads. If not, its Redis port is not passed on.
        self.is_offered: Callable[[str], bool] = lambda name: True
        self.identity = identity
        self.network = network
        self.secret = secret
        self.protocols = protocols
        self.on_event, self.on_received, self.on_delays = on_event, on_received, on_delays
        self.queue_limit_bytes = queue_limit_bytes
        self.client_tls = client_tls
        self._on_members = on_members
        self._host = host
        self._peer_timeout_s = peer_timeout_ms / 1000
        self._heartbeat_s = min(heartbeat_ms, peer_timeout_ms / 3) / 1000
        self._server_tls = server_tls
        self._members: dict[str, Member] = {}
        self._peers: dict[str, Peer] = {}
        self._links: set[Link] = set()
        self._strangers: dict[Link, None] = {}
        self._last_refusal = ""
        self._dirty: list[Link] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._dialing = False
        self._snapshots = 0
        self._server: asyncio.Server | None = None
        self.set_members(members)

    # --- starting and stopping ---

    async def start(self) -> None:
        """Accept connections; `port` is the real one from here on. Raises `OSError` if the address cannot be had."""
        self._loop = asyncio.get_running_loop()
        self._delayed = DelayedEntries(self._loop, self.network)
        tls = self._server_tls
        patience_s = HANDSHAKE_TIMEOUT_S if tls else None
        try:
            self._server = await self._loop.create_server(
                lambda: Link(self), self._host, self.port, ssl=tls, ssl_handshake_timeout=patience_s
            )
        except OSError:
            self._delayed.close()
            raise
        self.port = self._server.sockets[0].getsockname()[1]
        self._next_beat_s = time.monotonic() + self._heartbeat_s
        self._beat_handle = self._loop.call_later(self._heartbeat_s, self._beat)

    async def stop(self) -> None:
        """Close everything, without link events, and wait until it is closed; does nothing if nothing was started."""
        server, self._server = self._server, None
        if server is None:
            return
        self._beat_handle.cancel()
        server.close()
        self.close_links()
        # The dialers first: when a link is aborted while its dialer still connects, uvloop never tells the link.
        await asyncio.gather(*self._tasks, return_exceptions=True)
        lost = [link.lost for link in self._links]
        for link in list(self._links):
            link.abort()
        await asyncio.gather(*lost)
        await server.wait_closed()
        self._delayed.close()

    def set_members(self, members: tuple[Member, ...]) -> None:
        """Know these members from now on, this node itself among them; links with others go. Raises `ValueError`."""
        for member in members:
            split_address(member.peer_address)
        before, self._members = self._members, {member.name: member for member in members}
        for name, old in before.items():
            new = self._members.get(name)
            if new is None or new.peer_address != old.peer_address:
                self._stop_dialing(self._peer(name))
        if self._dialing:
            self.open_links()

    def open_links(self) -> None:
        """Dial every other member and go on until `close_links`. Calling it again changes nothing."""
        self._dialing = True
        own_name = self.identity().name
        for name, member in self._members.items():
            peer = self._peer(name)
            if name != own_name and peer.dialer is None:
                peer.dialer = Dialer(self, name, member.peer_address)
                self._tasks.add(peer.dialer.task)
                peer.dialer.task.add_done_callback(self._tasks.discard)

    def close_links(self) -> None:
        """Close the links that this node dialed, with all that was queued or delayed for them; tells no `LinkDown`."""
        self._dialing = False
        for peer in self._peers.values():
            link, peer.dialed = peer.dialed, None
            self._stop_dialing(peer)
            if link is not None:
                link.abort()

    def _stop_dialing(self, peer: Peer) -> None:
        dialer, peer.dialer = peer.dialer, None
        if dialer is not None:
            dialer.stop()

    def _peer(self, name: str) -> Peer:
        return self._peers.setdefault(name, Peer())

    # --- sending ---

    def send(self, to: str, message: Message, *, more: bool = False) -> None:
        """Send without a simulated delay; dropped silently where there is no link.

        With `more`, the message waits for `flush`, so that all for one link leave in one write.
        """
        link = self._route(to, message)
        if link is not None and not self.network.lost(to):
            (link.enqueue if more else link.send_now)(encode_frame(message))

    def replicate(self, to: list[str], message: Append, since_s: float | None = None) -> dict[str, list[float]] | None:
        """Send new entries, each copy with its own delay since `since_s` (`time.monotonic`), or from now on.

        Returns the delays drawn, in ms per entry; `None` where no link has a simulated delay. A follower without a link
        is not in the result; a follower without a delay has zeros. A copy that is lost has its delay as well.
        """
        links = [peer.dialed for name in to if (peer := self._peers.get(name)) is not None and peer.dialed is not None]
        return self._delayed.replicate(links, message, time.monotonic() if since_s is None else since_s)

    def send_range(self, to: str, message: Append, drawn: Mapping[int, DrawnDelays]) -> None:
        """Send entries that a follower has missed, those in `drawn` by version no sooner than their delays."""
        link = self._route(to, message)
        if link is not None and not self.network.lost(to):
            self._delayed.send_range(link, message, drawn)

    def send_snapshot(self, to: str, head: Snapshot, state: Slice) -> None:
        """Stream `head` with `state` in slices; the receiver gets one `Snapshot`.

        A newer snapshot for the same peer replaces one under way. One `SnapshotLeft` follows in any case.
        """

        def end(whole: bool) -> None:
            self.on_event(SnapshotLeft(to, head.trusted, whole))

        link = self._route(to, head)
        if link is None or self.network.lost(to):
            # For all that this node can know, it has left.
            self._loop.call_soon(end, True)
            return
        self._snapshots += 1
        link.stream(snapshot_frames(self._snapshots, head, state), end)

    def _route(self, to: str, message: Message) -> Link | None:
        peer = self._peers.get(to)
        if peer is None:
            return None
        if type(message) in _ANSWERS or (type(message) is Snapshot and message.start == 0):
            return peer.accepted
        return peer.dialed

    def flush(self) -> None:
        """Write what was queued in this turn of the loop. The loop does it in the next turn, if not asked before."""
        dirty, self._dirty = self._dirty, []
        for link in dirty:
            link.flush()

    def status(self) -> dict[str, PeerStatus]:
        """Every other node that is a member or has called."""
        own_name, now_s = self.identity().name, time.monotonic()
        return {name: peer.status(now_s) for name, peer in self._peers.items() if name != own_name}

    def refusals(self) -> dict[str, str]:
        """Why each node without a link was refused, if it was. Cheaper than `status`."""
        now_s = time.monotonic()
        unlinked = [(name, peer) for name, peer in self._peers.items() if peer.dialed is None and peer.accepted is None]
        return {name: refusal for name, peer in unlinked if (refusal := peer.refusal(now_s))}

    def serve_redis(self, port: int) -> None:
        """Tell the other nodes where this one serves the Redis protocol from now on; 0 for nowhere."""
        self.redis_port = port
        for link in self._links:
            if link.is_open and link.dialed:
                link.ping()

    async def publish_delays(self) -> None:
        """Tell the nodes that this one dials what it simulates, and wait until those that answer know it."""
        since_ns = time.monotonic_ns()
        links = [peer.dialed for name, peer in self._peers.items() if peer.dialed and not self.network.cut(name)]
        for link in links:
            link.ping()
        for _ in range(LOOKS):
            if all(link.answered_ns >= since_ns or link.is_closed for link in links):
                return
            await asyncio.sleep(LOOK_S)

    def redis_ports(self) -> dict[str, int]:
        """Where members serve the Redis protocol: those that this node dials and reaches, or that its leader does."""
        known = self.told_redis_ports
        if self._dialing:
            known = {name: peer.dialed.redis_port for name, peer in self._peers.items() if peer.dialed is not None}
            known = {name: port for name, port in known.items() if self.is_offered(name)}
        return {name: port for name, port in (known | {self.identity().name: self.redis_port}).items() if port}

    # --- what links tell ---

    def connected(self, link: Link) -> None:
        """The connection of a link is made: ask a caller who it is."""
        self._links.add(link)
        if link.dialed:
            return
        self._strangers[link] = None
        if len(self._strangers) > STRANGERS_LIMIT:
            next(iter(self._strangers)).abort()
        link.challenge = new_challenge(self.protocols)
        link.send_now(encode_frame(link.challenge))

    def take_handshake(self, link: Link, frame: HandshakeFrame) -> None:
        """A link that is not open yet has brought the next frame of its handshake."""
        if not link.dialed:
            self._take_call(link, frame)
        elif (dialer := self._peer(link.peer).dialer) is not None:
            dialer.take(link, frame)

    def mark_dirty(self, link: Link) -> None:
        """A link has something to write; see `flush`."""
        if not self._dirty:
            self._loop.call_soon(self.flush)
        self._dirty.append(link)

    def full(self, link: Link) -> None:
        """More waits on a link than it may hold."""
        self._delayed.forget(link)
        if link.dialed and link.is_open:
            link.drop_queue()
            self.on_event(LinkFull(link.peer))
        else:
            link.abort("the peer does not read its answers")

    def closed(self, link: Link) -> None:
        """A link is closed, by either side."""
        self._strangers.pop(link, None)
        self._delayed.forget(link)
        if not link.is_open:
            return
        peer = self._peer(link.peer)
        peer.sent_bytes += link.sent_bytes
        peer.received_bytes += link.received_bytes
        if peer.accepted is link:
            peer.accepted = None
            self.on_event(InboundLinkDown(link.peer))
        elif peer.dialed is link:
            peer.dialed = None
            self.on_event(LinkDown(link.peer))

    def lost(self, link: Link) -> None:
        """The socket of a link is gone."""
        self._links.discard(link)

    def opened(self, link: Link, welcome: Welcome) -> None:
        """A member has welcomed this node on a link that it dialed."""
        self._peer(link.peer).dialed = link
        link.ping()
        self.on_event(LinkUp(link.peer, welcome.node_id, welcome.cluster_id, welcome.promised))

    def hello(self, challenge: Challenge, your_name: str) -> Hello:
        """How this node introduces itself to the member `your_name`."""
        members = tuple(self._members.values())
        return make_hello(challenge, self.identity(), your_name, members, self.secret, self.protocols)

    # --- callers ---

    def _take_call(self, link: Link, frame: HandshakeFrame) -> None:
        """A caller says who it is. Until it is welcomed it may send only this frame, and has a few seconds for it."""
        if not isinstance(frame, Hello) or link.hello is not None or link.challenge is None:
            link.abort("a frame of the handshake out of turn")
            return
        link.hello = frame
        if self.network.cut(frame.name):
            link.abort()
            return
        sentence = (
            refuse_hello(frame, link.challenge, self.identity(), self.secret)
            or self._on_members(frame.name, frame.your_name, frame.members)
            or refuse_name(frame, self.identity())
        )
        if sentence:
            self._refuse_call(link, frame.name, sentence)
            return
        self._last_refusal = ""
        del self._strangers[link]
        link.open(frame.name)
        link.send_now(encode_frame(make_welcome(link.challenge, frame, self.identity(), self.secret)))
        peer = self._peer(link.peer)
        older, peer.accepted = peer.accepted, link
        peer.refused = ""
        if older is not None:
            older.abort()

    def _refuse_call(self, link: Link, caller: str, sentence: str) -> None:
        # Only the last refusal is remembered: strangers could otherwise fill the memory with names.
        if sentence != self._last_refusal:
            _logger.warning("A caller from %s was refused: %s", link.remote, sentence)
        self._last_refusal = sentence
        if caller in self._members:
            peer = self._peer(caller)
            peer.refused, peer.refused_s = sentence, time.monotonic()
        link.refuse(sentence)

    # --- liveness ---

    def _beat(self) -> None:
        # First of all: if the code below raises, the loop logs it, and the heartbeats go on.
        self._beat_handle = self._loop.call_later(self._heartbeat_s, self._beat)
        now_s = time.monotonic()
        late_s = now_s - self._next_beat_s
        self._next_beat_s = now_s + self._heartbeat_s
        for link in list(self._links):
            if late_s > OWN_STALL_S:
                link.made_s += late_s
                link.heard_s += late_s
            if link.is_open and now_s - link.heard_s > self._peer_timeout_s:
                link.abort(f"nothing was heard for {now_s - link.heard_s:.1f} s")
            elif link.is_open and link.dialed:
                link.ping()
        for link in [link for link in self._strangers if now_s - link.made_s > HANDSHAKE_TIMEOUT_S]:
            link.abort()


class Dialer:
    """Keeps a link to the member `name` until `stop`, whatever happens to the link.

    It connects, introduces this node, stays while the link lasts and begins again, with pauses that grow while there is
    no answer. A refusal may end when a setting is corrected, so it goes on after that too, slowly. `refused` and
    `unreachable` say in one sentence why there is no link.
    """

    def __init__(self, peers: Peers, name: str, address: str) -> None:
        self.refused = ""
        self.unreachable = ""
        self._stopped = False
        self._peers = peers
        self._name = name
        self._host, self._port = split_address(address)
        self.task = asyncio.get_running_loop().create_task(self._run(), name=f"dialing {name}")

    def stop(self) -> None:
        """Dial no more. The link goes with the task, a moment later."""
        self._stopped = True
        self.task.cancel()

    async def _run(self) -> None:
        pause_s = FIRST_PAUSE_S
        while True:
            # A cut link does not answer: the same as dialing into it and waiting.
            try:
                if not self._peers.network.cut(self._name) and await self._dial():
                    pause_s = FIRST_PAUSE_S
            except Exception:
                _logger.exception("dialing %s failed in a way that is a bug; it goes on", self._name)
            await asyncio.sleep(pause_s * _jitter.uniform(0.5, 1))
            pause_s = LONGEST_PAUSE_S if self.refused else min(2 * pause_s, LONGEST_PAUSE_S)

    async def _dial(self) -> bool:
        """Connect, and stay while the link lasts; false if there was none."""
        link = Link(self._peers, self._name)
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                await loop.create_connection(lambda: link, self._host, self._port, ssl=self._peers.client_tls)
                opened = await link.opened
            if opened:
                await link.lost
            elif not self.refused:
                self.unreachable = "The node there hung up during the handshake."
        except (OSError, UnicodeError) as error:
            self.refused = ""
            self.unreachable = f"No connection: {printable(str(error)) or 'no answer in time'}."
            return False
        else:
            return opened
        finally:
            link.abort()

    def take(self, link: Link, frame: HandshakeFrame) -> None:
        """The next frame of the handshake."""
        if isinstance(frame, Challenge) and link.challenge is None:
            if sentence := refuse_challenge(frame, self._peers.protocols):
                self._refuse(link, sentence)
                return
            link.challenge, link.hello = frame, self._peers.hello(frame, self._name)
            link.send_now(encode_frame(link.hello))
        elif isinstance(frame, Welcome) and link.challenge is not None and link.hello is not None:
            if sentence := refuse_welcome(frame, link.hello, link.challenge, self._peers.secret):
                self._refuse(link, sentence)
            elif self._stopped:
                link.abort()
            else:
                self.refused = self.unreachable = ""
                link.open(self._name)
                self._peers.opened(link, frame)
        elif isinstance(frame, Refusal):
            self._refuse(link, printable(frame.sentence))
        else:
            link.abort("a frame of the handshake out of turn")

    def _refuse(self, link: Link, sentence: str) -> None:
        if sentence != self.refused:
            _logger.warning("No link with %s: %s", self._name, sentence)
        self.refused, self.unreachable = sentence, ""
        link.abort()
