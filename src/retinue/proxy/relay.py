"""The sockets of one circuit: that of its client, and its current link to the leader.

A client that does not read pauses its link, and one that sends faster than it is answered is not read from. If the
cluster has no circuits, because a member runs an earlier release, the relay passes bytes on unchanged.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import sys
import weakref
from collections import deque
from typing import TYPE_CHECKING, cast

from retinue import clock
from retinue.proxy.circuit import Circuit
from retinue.proxy.discovery import Leader
from retinue.resp.protocol import frames
from retinue.resp.protocol.parser import BULK_MAX, RequestParser
from retinue.resp.protocol.replies import OK, error
from retinue.settings import join_address
from retinue.tls.layer import TlsLayer

if TYPE_CHECKING:
    from retinue.proxy.server import ProxyServer

log = logging.getLogger("retinue.proxy")

INPUT_BYTES = OUTPUT_BYTES = 256 << 10
"""Above so much unparsed input, a client is read from only while the proxy has room.

Above so much unread output, its link is not read from.
"""

PIPELINE_BYTES = 64 << 20
"""So much input is read ahead even if no reply waits: a client's timeout covers the sending of a whole pipeline."""

RETRY_S, MAX_RETRY_S = 0.02, 0.32
SILENT_S = 5.0
"""A link is replaced if it is silent for so long while its leader responds. That sends a frame each second."""

UNLINKED_S = 1.0
"""After so long without a link, a client that ends its input may have given up, so its requests are not sent."""

OUTAGE_S = 120.0
"""A client whose request has had no working link for so long is closed. So is one that is stuck in sending."""

_TOO_MANY_CLIENTS = b"-ERR max number of clients"
_RETRY, _FOREIGN = (f"-{code} ".encode() for code in (frames.RETRY, frames.FOREIGN))


class Link(asyncio.Protocol):
    """A connection to the leader. It concerns its relay only while it is the current one."""

    transport: asyncio.Transport | None = None

    def __init__(self, relay: Relay, leader: Leader) -> None:
        self.leader = leader
        self.heard_s = clock.node_s()
        self.is_open = self.is_full = False
        self._relay = relay
        self._reply = b""
        self._connecting = asyncio.create_task(self._connect())

    async def _connect(self) -> None:
        leader = self.leader
        protocol = self if leader.tls is None else TlsLayer(self, leader.tls, server_name=leader.server_name)
        try:
            await asyncio.get_running_loop().create_connection(lambda: protocol, leader.host, leader.port)
        except OSError as failed:
            self.connection_lost(failed)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Ask for a circuit."""
        self.transport = cast(asyncio.Transport, transport)
        if self._relay.link is self:
            self.write(self._relay.opening(self.leader))
        else:
            self.transport.abort()

    def data_received(self, data: bytes) -> None:
        """Pass on the reply to that request, and then all input."""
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
        """Have the relay go on without this link."""
        if self._relay.link is self:
            self._relay.lose_link(f"{self.leader.host}:{self.leader.port}: {exc or 'closed'}")

    def pause_writing(self) -> None:
        """The leader does not read."""
        self.is_full = True
        self._relay.regulate()

    def resume_writing(self) -> None:
        """The leader reads again."""
        self.is_full = False
        self._relay.regulate()

    def write(self, data: bytes) -> None:
        """Send, unless the connection is about to be lost."""
        if self.transport is not None and not self.transport.is_closing():
            self.transport.write(data)

    def end(self, *, flushes: bool) -> None:
        """Close the connection, or the attempt."""
        if self.transport is None:
            self._connecting.cancel()
            del self._connecting  # A cancelled task keeps its frames, which refer back to this link.
        elif flushes:
            self.transport.close()
        else:
            self.transport.abort()


class Relay(asyncio.Protocol):
    """The connection of one client, and the ports of its circuit."""

    transport: asyncio.Transport

    def __init__(self, server: ProxyServer) -> None:
        self.link: Link | None = None
        self._server, self._discovery = server, server.discovery
        self._circuit = Circuit(secrets.token_urlsafe(16).encode(), self)
        self._parser = RequestParser(BULK_MAX, sys.maxsize)
        self._input: deque[bytes] = deque()
        self._input_bytes = self._unread_bytes = 0
        self._reply_bytes = 0
        """The largest write since the client had read everything. The transport keeps all of it until its end."""
        self._cluster_id = self._problem = ""
        self._is_plain = self._is_closed = self._has_eof = self._is_output_full = self._is_paused = False
        self._retry: asyncio.TimerHandle | None = None
        self._retry_s = RETRY_S
        self._served_s = self._read_s = clock.node_s()

    @property
    def buffered_bytes(self) -> int:
        """The memory that it holds, about."""
        if unsent_bytes := self.transport.get_write_buffer_size():
            unsent_bytes = max(unsent_bytes, self._reply_bytes)
        if self.link is not None and self.link.transport is not None:
            unsent_bytes += self.link.transport.get_write_buffer_size()
        return self._input_bytes + self._parser.buffered_bytes + self._circuit.buffered_bytes + unsent_bytes

    # --- the ports of the circuit ---

    @property
    def cursor(self) -> int:
        """The newest committed version that the proxy knows of."""
        return self._discovery.cursor

    @cursor.setter
    def cursor(self, version: int) -> None:
        self._discovery.cursor = version

    @property
    def now_ms(self) -> float:
        """A monotonic clock."""
        return clock.node_s() * 1000

    def send_to_client(self, *chunks: bytes) -> None:
        """Pass on replies and messages. If that fails, the client has left without them."""
        if not self.transport.is_closing():
            kept_bytes = self._reply_bytes if self.transport.get_write_buffer_size() else 0
            self._reply_bytes = max(kept_bytes, sum(map(len, chunks)))
            self.transport.writelines(chunks)
        if self.transport.is_closing():
            self.close("")

    def send_to_leader(self, data: bytes) -> None:
        """Send on the current link."""
        if self.link is not None:
            self.link.heard_s = clock.node_s()
            self.link.write(data)

    def close(self, reason: str, *, flushes: bool = True) -> None:
        """End the circuit, and close the client's connection."""
        if not self._is_closed:
            if reason:
                peer = self.transport.get_extra_info("peername") or ("", 0)
                log.warning("closed the client at %s: %s", join_address(*peer[:2]), reason)
            self._is_closed = True
            self._circuit.leave()
            self._end_link(flushes=flushes)
            # Free the buffers now, since the client may be slow to read. The weak reference avoids a cycle.
            self._input.clear()
            self._input_bytes, self._parser, self._circuit = 0, RequestParser(0, 0), Circuit(b"", weakref.proxy(self))
        if flushes:
            self.transport.close()
        else:
            self.transport.abort()

    # --- the client ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin the first link."""
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(OUTPUT_BYTES)
        if self._server.admit(self):
            self.connect()
        else:
            self.transport.write(error("ERR max number of clients reached"))
            self.close("the proxy has no file descriptors for more clients: raise its limit on open files")

    def connection_lost(self, exc: Exception | None) -> None:
        """End the circuit."""
        self.close("")
        self._server.forget(self)

    def data_received(self, data: bytes) -> None:
        """Add input. Until the first link is open, it is not known whether it has to be parsed."""
        self._input.append(data)
        self._input_bytes += len(data)
        if self.link is None:
            self._server.dialer.promote(self)
        self._advance()
        self._server.track(len(data))

    def eof_received(self) -> bool:
        """Reply to what the client has sent, as far as that needs no waiting: it may be gone."""
        self._has_eof = True
        if self._is_plain and self.link is not None and self.link.transport is not None:
            self.link.transport.write_eof()
        else:
            self._advance()
        return True

    def pause_writing(self) -> None:
        """The client does not read."""
        self._is_output_full = True
        self.regulate()

    def resume_writing(self) -> None:
        """The client reads again."""
        self._is_output_full = False
        if self.link is not None:
            self.link.heard_s = clock.node_s()
        self.regulate()

    def _advance(self) -> None:
        circuit, parser = self._circuit, self._parser
        is_decided = self._is_plain or circuit.is_ready or circuit.has_begun
        while self._input and is_decided and not circuit.waiting.is_full:
            self._input_bytes -= len(data := self._input.popleft())
            if self._is_plain:
                self.send_to_leader(data)
                continue
            for arguments in parser.feed(data):
                circuit.waiting.add(arguments, frames.request(*arguments), self._discovery.cursor)
            if parser.buffered_bytes + parser.missing_bytes > (limit_bytes := self._server.request_bytes):
                self.close(f"its request exceeds {limit_bytes >> 20} MiB: give the proxy more memory")
                return
        if parser.foreign:
            self.close(f"it speaks {parser.foreign}; the proxy takes redis://, without TLS", flushes=False)
        elif self._has_eof and self._problem:
            self.close("it has ended its input during a failover" if circuit.has_requests else "")
        elif circuit.has_requests:
            circuit.advance()
            if self._has_eof:
                circuit.end_input()
        elif parser.error:
            self.send_to_client(error(f"ERR {parser.error}"))
            self.close(parser.error)
        elif self._has_eof and not (self._input or self._is_plain):
            self.close("")
        if self._is_paused or self._input_bytes > INPUT_BYTES:
            self.regulate()

    def regulate(self) -> None:
        """Apply backpressure. Most libraries send a whole pipeline before they read, so those are read ahead."""
        link = self.link
        if link is not None and link.is_open and link.transport is not None and not link.transport.is_closing():
            (link.transport.pause_reading if self._is_output_full else link.transport.resume_reading)()
        has_much_input = self._input_bytes > INPUT_BYTES or (self._is_plain and link is not None and link.is_full)
        wants_more = self._is_output_full or (self._input_bytes < PIPELINE_BYTES and not self._is_plain)
        self._is_paused = has_much_input and not (wants_more and self._server.has_room)
        if not (self.transport.is_closing() or self._has_eof):
            (self.transport.pause_reading if self._is_paused else self.transport.resume_reading)()

    # --- links ---

    def connect(self) -> None:
        """Begin a link to the latest leader, in place of the current one."""
        if self.link is not None:
            self.lose_link("there is a new leader")
        if self._is_closed:
            return
        self._end_link(flushes=False)
        if self._discovery.leader is None:
            self._circuit.lose_link()
        else:
            self._server.dialer.enqueue(self, is_urgent=self._circuit.is_urgent or bool(self._input))

    def dial(self) -> None:
        """It is the turn of this link."""
        assert self._discovery.leader is not None
        self.link = Link(self, self._discovery.leader)

    @property
    def _may_change_cluster(self) -> bool:
        return not self._circuit.has_begun or (self._server.outlasts_resets and self._circuit.is_idle)

    def opening(self, leader: Leader) -> bytes:
        """The first request of a link. A circuit belongs to the cluster to which it has sent a round."""
        if leader.cluster_id != self._cluster_id and self._may_change_cluster:
            self._cluster_id = leader.cluster_id
            self._circuit.move()
        return self._circuit.opening(self._cluster_id, leader.epoch)

    def opened(self, reply: bytes) -> None:
        """Handle the reply to that request."""
        text, has_begun = reply.decode(errors="replace")[1:].strip(), self._circuit.has_begun
        must_retry = reply.startswith((_RETRY, _TOO_MANY_CLIENTS) if has_begun else _RETRY)
        must_retry |= reply.startswith(_FOREIGN) and self._may_change_cluster
        self._server.dialer.release(self, has_failed=must_retry)
        if reply == OK:
            self._problem = self._problem if has_begun else ""
            self._circuit.opened()
        elif must_retry:
            self.lose_link(text)
        elif has_begun:
            self.close(f"the leader cannot resume it: {text}")
        elif reply.startswith(_TOO_MANY_CLIENTS):
            self.send_to_client(reply)
            self.close(text)
        else:
            self._server.note_plain_forwarding(text if frames.UNSUPPORTED in text else "it runs an earlier release")
            self._is_plain, self._problem = True, ""
            self._advance()
            if self._has_eof:
                self.eof_received()
        if not self._is_closed:
            self._advance()
            self.regulate()

    def receive(self, data: bytes) -> None:
        """Handle input from the link."""
        if self._is_plain:
            self.send_to_client(data)
            return
        circuit, answered, was_ready = self._circuit, self._circuit.answered, self._circuit.is_ready
        try:
            circuit.receive(data)
        except ValueError as malformed:
            self.close(f"the leader has sent a wrong frame ({malformed})")
        # A link that resumes, and then fails with the same write, has not cured anything.
        is_served = circuit.answered > answered or not circuit.round or (was_ready and circuit.is_blocking)
        if self._problem and circuit.is_ready and is_served:
            self._problem, self._retry_s = "", RETRY_S
        if not self._is_closed and (self._input or self._has_eof or self._parser.error):
            self._advance()
        self._server.track(len(data))

    def lose_link(self, problem: str) -> None:
        """Try again soon. Bytes that were passed on unchanged cannot be sent again."""
        self._server.dialer.release(self, has_failed=True)
        self._end_link(flushes=False)
        self._circuit.lose_link()
        self._problem = problem
        if self._is_plain or self._has_eof:
            self.close("it has ended its input during a failover" if self._circuit.has_requests else "")
            return
        self._discovery.search()
        self._retry = asyncio.get_running_loop().call_later(self._retry_s, self.connect)
        self._retry_s = min(2 * self._retry_s, MAX_RETRY_S)

    def _end_link(self, *, flushes: bool) -> None:
        self._server.dialer.release(self)
        link, self.link = self.link, None
        if link is not None:
            link.end(flushes=flushes)
        if self._retry is not None:
            self._retry.cancel()

    def tick(self, now_s: float, responding_s: float) -> None:
        """Replace a silent link, and give up after a long outage. The leader has responded since `responding_s`."""
        if self._is_paused:
            self.regulate()
        self._close_if_stuck(now_s)
        circuit, link = self._circuit, self.link
        is_waiting = circuit.has_requests or bool(self._input)
        if self._is_closed or self._is_plain or (self._is_output_full and (link is None or link.is_open)):
            self._served_s = now_s
            return
        is_silent = link is None or now_s > link.heard_s + SILENT_S
        expects_frames = circuit.round or circuit.subscriptions or not circuit.is_ready
        if not is_waiting or not (is_silent or self._problem):
            self._served_s = now_s
        if now_s > self._served_s + OUTAGE_S:
            self.close(f"no leader has served it for {OUTAGE_S:g} s ({self._problem or 'none responds'})")
        elif link is not None and is_silent and expects_frames and now_s > responding_s + SILENT_S:
            self.lose_link("its link is silent")
        elif link is None and not self._problem and now_s > self._served_s + UNLINKED_S:
            self._problem = "none responds"
            self._advance()

    def _close_if_stuck(self, now_s: float) -> None:
        """A client that reads only after a pipeline which exceeds the read-ahead would wait, and hold that, forever."""
        unread_bytes = self.transport.get_write_buffer_size() if self._is_paused and self._is_output_full else 0
        if not unread_bytes or unread_bytes != self._unread_bytes:
            self._unread_bytes, self._read_s = unread_bytes, now_s
        elif now_s > self._read_s + OUTAGE_S:
            self.close(f"it has read no reply for {OUTAGE_S:g} s, and no more of its pipeline fits", flushes=False)
