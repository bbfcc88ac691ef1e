"""`LeaderLink`: one connection from the proxy to the leader, which carries the circuit of one client."""

import asyncio
from typing import TYPE_CHECKING, cast

from retinue.plumbing import clock, resolver
from retinue.plumbing.tls.layer import TlsLayer
from retinue.server.proxy.discovery import Leader

if TYPE_CHECKING:
    from retinue.server.proxy.relay import Relay


class LeaderLink(asyncio.Protocol):
    """A connection to the leader. It passes events to its relay only while it is that relay's current link."""

    transport: asyncio.Transport | None = None

    def __init__(self, relay: Relay, leader: Leader) -> None:
        self.leader = leader
        self.heard_s = clock.node_s()
        self.is_open = self.is_full = False
        self._relay = relay
        self._reply = b""
        self._addresses = resolver.known_addresses(leader.host)
        self._connecting = asyncio.create_task(self._connect())

    @property
    def has_leader_moved(self) -> bool:
        """Whether the leader's name has lost all the addresses that it had when this link connected or dialed."""
        known = resolver.known_addresses(self.leader.host)
        return bool(known and self._addresses) and set(known).isdisjoint(self._addresses)

    async def _connect(self) -> None:
        leader = self.leader
        protocol = self if leader.tls is None else TlsLayer(self, leader.tls, server_name=leader.server_name)
        try:
            await resolver.connect(lambda: protocol, leader.host, leader.port)
        except OSError as failed:
            self.connection_lost(failed)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send `PROXY OPEN`, unless the relay has replaced this link meanwhile."""
        self.transport = cast(asyncio.Transport, transport)
        self._addresses = resolver.known_addresses(self.leader.host)
        if self._relay.link is self:
            self.write(self._relay.opening(self.leader))
        else:
            self.transport.abort()

    def data_received(self, data: bytes) -> None:
        """Pass the leader's input to the relay: first the reply to `PROXY OPEN`, then everything else."""
        self.heard_s = clock.node_s()
        if self._relay.link is not self:
            return
        if self.is_open:
            self._relay.receive(data)
        elif (reply := self._reply + data).endswith(b"\r\n"):
            self.is_open = True
            self._relay.opened(reply)
        else:
            self._reply = reply

    def connection_lost(self, exc: Exception | None) -> None:
        """Report to the relay that its link is lost."""
        if self._relay.link is self:
            self._relay.lose_link(str(exc or "the node has closed the connection"))

    def pause_writing(self) -> None:
        """Apply backpressure to the client, because the leader does not read."""
        self.is_full = True
        self._relay.regulate()

    def resume_writing(self) -> None:
        """End the backpressure, because the leader reads again."""
        self.is_full = False
        self._relay.regulate()

    def write(self, data: bytes) -> None:
        """Send data to the leader, unless the connection is closing."""
        if self.transport is not None and not self.transport.is_closing():
            self.transport.write(data)

    def write_eof(self) -> None:
        """End the output, unless the connection is about to be lost."""
        if self.transport is not None and not self.transport.is_closing():
            self.transport.write_eof()

    def end(self, *, flushes: bool) -> None:
        """Close the connection, or cancel the attempt to connect. With `flushes`, buffered output is sent first."""
        if self.transport is None:
            self._connecting.cancel()
            del self._connecting  # A cancelled task keeps its frames, which refer back to this link.
        elif flushes:
            self.transport.close()
        else:
            self.transport.abort()
