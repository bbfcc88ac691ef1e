"""The sockets of one circuit: that of its client, and its current link to the leader.

A client that does not read pauses its link, and one that sends faster than it is answered is not read from. If the
leader opens no circuits, as when its disk is nearly full, the relay passes bytes on unchanged.

Whether the client ends its input, is gone, or the proxy stops, the relay runs the requests that have arrived, lets none
of them block, and closes. The exception is a client that leaves during an outage: it may have timed out, and may send
its requests again on another connection.
"""

import asyncio
import logging
import secrets
import weakref
from typing import TYPE_CHECKING, cast

from retinue.plumbing import clock
from retinue.plumbing.parsing import join_address
from retinue.server.proxy.circuit import Circuit
from retinue.server.proxy.client_input import ClientInput
from retinue.server.proxy.discovery import Leader
from retinue.server.proxy.link import LeaderLink
from retinue.server.resp.protocol import frames
from retinue.server.resp.protocol.replies import OK, error

if TYPE_CHECKING:
    from retinue.server.proxy.server import ProxyServer

log = logging.getLogger(__name__)

INPUT_BYTES = OUTPUT_BYTES = 256 << 10
"""The limits above which a relay applies backpressure.

Above `INPUT_BYTES` of unparsed input, a client is read from only while the proxy has memory to spare. Above
`OUTPUT_BYTES` of unread output, its link is not read from.
"""

PIPELINE_BYTES = 64 << 20
"""How much of a client's input the proxy reads ahead, even if the client has no unread reply.

The reason is that a client's timeout covers the sending of a whole pipeline.
"""

RETRY_S, MAX_RETRY_S = 0.02, 0.32
SILENT_S = 5.0
"""How long a link may bring no frame before it is replaced, even though its leader responds to polls.

A leader sends a frame each second.
"""

MOVED_S = 1.5
"""The silence after which a link is replaced if its leader's address has changed."""

UNLINKED_S = 1.0
"""The wait for a link, while no leader accepts links, after which a client is in an outage."""

OUTAGE_S = 120.0
"""How long a client may make no progress before it is closed.

That applies while its request has no working link, and while it neither reads its replies nor can send more.
"""

_TOO_MANY_CLIENTS = b"-ERR max number of clients"
_RETRY, _FOREIGN = (f"-{code} ".encode() for code in (frames.RETRY, frames.FOREIGN))


class Relay(asyncio.Protocol):
    """The connection of one client. It is the `CircuitHost` of that client's circuit."""

    transport: asyncio.Transport

    def __init__(self, server: ProxyServer) -> None:
        self.link: LeaderLink | None = None
        self._server, self._discovery = server, server.discovery
        self._circuit = Circuit(secrets.token_urlsafe(16).encode(), self)
        self._input = ClientInput()
        self._unread_bytes = 0
        self._reply_bytes = 0
        """The size of the largest write to the client since its transport's buffer was last empty.

        The transport keeps all of a write in memory until the last byte is sent.
        """
        self._cluster_id = ""
        self._problem = ""
        """The cause of the current outage; empty if there is none."""
        self._is_plain = self._is_output_full = self._is_paused = False
        self._has_eof = self._is_gone = False
        """Whether the client has ended its input, and whether its socket is closed."""
        self._is_closed = self._has_ended = False
        """Two stages of the end: the client's requests are no longer sent, and then the circuit has ended.

        In between, the circuit reports to the leader which replies the client got, so that its pop receipt ends.
        """
        self._retry: asyncio.TimerHandle | None = None
        self._retry_s = RETRY_S
        self._served_s = self._read_s = clock.node_s()

    @property
    def buffered_bytes(self) -> int:
        """An estimate of the memory that the relay and its circuit hold."""
        if unsent_bytes := self.transport.get_write_buffer_size():
            unsent_bytes = max(unsent_bytes, self._reply_bytes)
        if self.link is not None and self.link.transport is not None:
            unsent_bytes += self.link.transport.get_write_buffer_size()
        input_bytes = self._input.unparsed_bytes + self._input.parser.buffered_bytes
        return input_bytes + self._circuit.buffered_bytes + unsent_bytes

    @property
    def is_blocking(self) -> bool:
        """Whether the client waits in a command that may block."""
        return self._circuit.is_blocking

    @property
    def is_worker(self) -> bool:
        """Whether the client has taken a job with a blocking pop, or may be about to."""
        return self._circuit.has_popped or self.is_blocking

    @property
    def _is_waiting(self) -> bool:
        return self._circuit.has_requests or self._input.unparsed_bytes > 0

    @property
    def _has_input_ended(self) -> bool:
        return self._has_eof or self._circuit.is_stopping

    # --- CircuitHost ---

    @property
    def cursor(self) -> int:
        """The newest committed version that the proxy knows of."""
        return self._discovery.cursor

    @cursor.setter
    def cursor(self, version: int) -> None:
        self._discovery.cursor = version

    @property
    def now_ms(self) -> float:
        """The time on a monotonic clock."""
        return clock.node_s() * 1000

    def send_to_client(self, *chunks: bytes) -> None:
        """Send replies and pub/sub messages to the client. If that fails, the client has left without them."""
        if not self.transport.is_closing():
            kept_bytes = self._reply_bytes if self.transport.get_write_buffer_size() else 0
            self._reply_bytes = max(kept_bytes, sum(map(len, chunks)))
            self.transport.writelines(chunks)
        if self.transport.is_closing():
            self._lose_client()

    def send_to_leader(self, data: bytes) -> None:
        """Send data to the leader, on the current link."""
        if self.link is not None:
            self.link.heard_s = clock.node_s()
            self.link.write(data)

    def close(self, reason: str, *, flushes: bool = True) -> None:
        """Close the client's connection, and end the circuit once it has settled. A second call ends it at once."""
        was_closed, self._is_closed, self._is_output_full = self._is_closed, True, False
        if reason and not was_closed:
            peer = self.transport.get_extra_info("peername") or ("", 0)
            log.warning("closed the client at %s: %s", join_address(*peer[:2]), reason)
        self._input = ClientInput()
        if was_closed or not flushes or not self._circuit.abandon():
            self._end(flushes=flushes)
        elif self._circuit.is_ready:
            self._circuit.advance()
            self.regulate()
        else:
            self._connect()
        if flushes:
            self._server.lingering.close(self.transport)
        else:
            self.transport.abort()

    def _end(self, *, flushes: bool) -> None:
        self._has_ended = True
        self._circuit.leave()
        self._end_link(flushes=flushes)
        # Free the buffers now, since the client may be slow to read. The weak reference avoids a cycle.
        self._circuit = Circuit(b"", weakref.proxy(self))
        if self._is_gone:
            self._server.forget(self)

    # --- the client ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Admit the client and begin its first link, or refuse it if the proxy has too many clients."""
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(OUTPUT_BYTES)
        if self._server.admit(self):
            self._connect()
        else:
            self.transport.write(error("ERR max number of clients reached"))
            self.close("the proxy has no file descriptors for more clients: raise its limit on open files")

    def connection_lost(self, exc: Exception | None) -> None:
        """Handle the loss of the client. The requests that it has sent still run."""
        self._is_gone = True
        if self._has_ended:
            self._server.forget(self)
        else:
            self._lose_client()
            self._advance()
        self._server.lingering.connection_lost(self.transport)

    def _lose_client(self) -> None:
        circuit = self._circuit
        self._has_eof, self._is_output_full = True, False
        circuit.lose_client()
        circuit.end_input()
        if self._is_plain:
            self.close("")
        self.regulate()

    def data_received(self, data: bytes) -> None:
        """Handle input from the client. A proxy that is stopping discards it."""
        if self._circuit.is_stopping:
            return
        if not (self._input.is_empty and self._circuit.try_reads(data)):
            self._input.add(data, self._circuit.arrival)
            if self.link is None:
                self._server.dialer.promote(self)
            self._advance()
        self._server.track(len(data))

    def eof_received(self) -> bool:
        """Reply to the requests received so far, without letting any of them block: the client may be gone."""
        self._has_eof = True
        self._advance()
        return True

    def stop(self) -> None:
        """End the client's input, because the proxy stops."""
        self._circuit.is_stopping = True
        self._advance()

    def pause_writing(self) -> None:
        """Stop reading from the link, because the client does not read."""
        self._is_output_full = True
        self.regulate()

    def resume_writing(self) -> None:
        """Read from the link again, because the client reads again."""
        self._is_output_full = False
        if self.link is not None:
            self.link.heard_s = clock.node_s()
        self.regulate()

    def _advance(self) -> None:
        if self._is_closed:
            if not (self._has_ended or self._circuit.has_requests):
                self._end(flushes=True)
        elif self._is_plain:
            self._forward()
        else:
            self._advance_circuit()
        if self._is_paused or self._input.unparsed_bytes > INPUT_BYTES:
            self.regulate()

    def _forward(self) -> None:
        if data := self._input.take():
            self.send_to_leader(data)
        if self._has_input_ended and self.link is not None:
            self.link.write_eof()

    def _advance_circuit(self) -> None:
        circuit, parser = self._circuit, self._input.parser
        # Until the first link is open, it is not known whether the input has to be parsed.
        while (circuit.is_ready or circuit.has_begun) and self._input.parse(circuit):
            if parser.buffered_bytes + parser.missing_bytes > (limit_bytes := self._server.request_bytes):
                self.close(f"its request exceeds {limit_bytes >> 20} MiB: give the proxy more memory")
                return
        if self._server.is_stopping and circuit.is_blocking:
            circuit.is_stopping = True
        if parser.foreign:
            self.close(f"it speaks {parser.foreign}; the proxy takes redis://, without TLS", flushes=False)
        elif self._has_eof and self._problem:
            self.close("it has ended its input during a failover" if self._is_waiting else "")
        elif circuit.has_requests:
            circuit.advance()
            if self._has_input_ended:
                circuit.end_input()
        elif parser.error:
            self.send_to_client(error(f"ERR {parser.error}"))
            self.close(parser.error)
        elif self._has_input_ended and not self._is_waiting:
            self.close("")

    def regulate(self) -> None:
        """Pause or resume reading from the client and from the link (backpressure).

        Most libraries send a whole pipeline before they read a reply, so their input is read ahead.
        """
        link = self.link
        if link is not None and link.is_open and link.transport is not None and not link.transport.is_closing():
            (link.transport.pause_reading if self._is_output_full else link.transport.resume_reading)()
        input_bytes = self._input.unparsed_bytes
        has_much_input = input_bytes > INPUT_BYTES or (self._is_plain and link is not None and link.is_full)
        wants_more = self._is_output_full or (input_bytes < PIPELINE_BYTES and not self._is_plain)
        may_read_ahead = self._server.has_room and (self._is_plain or self._circuit.is_authenticated)
        self._is_paused = has_much_input and not (wants_more and may_read_ahead)
        if not (self.transport.is_closing() or self._has_eof):
            (self.transport.pause_reading if self._is_paused else self.transport.resume_reading)()

    # --- links ---

    def follow_leader(self, *, is_new_cluster: bool) -> None:
        """Go on with the leader that the proxy has just found."""
        if is_new_cluster:
            self._input.move(self.cursor)
        self._circuit.lose_link()
        if self.link is not None:
            self._begin_outage("there is a new leader")
        self._connect()

    def _connect(self) -> None:
        """Begin a link to the latest leader, in place of the current one."""
        self._end_link(flushes=False)
        if self._has_ended or (leader := self._discovery.leader) is None:
            return
        if not self._circuit.has_begun:
            self._circuit.is_authenticated = not leader.needs_token
        self._server.dialer.enqueue(self, is_urgent=self._circuit.is_urgent or self._is_waiting)

    def dial(self) -> None:
        """Open a link to the leader. The `LinkPacer` calls this when it is this relay's turn."""
        assert self._discovery.leader is not None
        self.link = LeaderLink(self, self._discovery.leader)

    @property
    def _may_change_cluster(self) -> bool:
        return not self._circuit.has_begun or (self._server.outlasts_resets and self._circuit.is_idle)

    def opening(self, leader: Leader) -> bytes:
        """The `PROXY OPEN` request that begins a link to this leader.

        It names the circuit's cluster, which is the one to which the circuit has sent a round.
        """
        if leader.cluster_id != self._cluster_id and self._may_change_cluster:
            self._cluster_id = leader.cluster_id
            self._circuit.move()
        return self._circuit.opening(self._cluster_id, leader.epoch)

    def opened(self, reply: bytes) -> None:
        """Handle the leader's reply to `PROXY OPEN`: continue, retry, close, or pass bytes on without a circuit."""
        text, has_begun = reply.decode(errors="replace")[1:].strip(), self._circuit.has_begun
        must_retry = reply.startswith((_RETRY, _TOO_MANY_CLIENTS) if has_begun else _RETRY)
        must_retry |= reply.startswith(_FOREIGN) and self._may_change_cluster
        self._server.dialer.release(self, has_failed=must_retry)
        if reply == OK:
            self._problem = self._problem if has_begun else ""
            self._discovery.note_open_link()
            self._circuit.opened()
        elif must_retry:
            self._discovery.note_failed_link(text)
            self.lose_link(text)
        elif has_begun:
            self.close(f"the leader cannot resume it: {text}")
        elif reply.startswith(_TOO_MANY_CLIENTS):
            self.send_to_client(reply)
            self.close(text)
        else:
            self._server.note_plain_forwarding(text)
            self._is_plain, self._problem = True, ""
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
            circuit.lose_link()
            self.close(f"the leader has sent a wrong frame ({malformed})")
        # A link that resumes, and then fails with the same write, has not cured anything.
        is_served = circuit.answered > answered or not circuit.round or (was_ready and circuit.is_blocking)
        if self._problem and circuit.is_ready and is_served:
            self._problem, self._retry_s = "", RETRY_S
        is_ending = self._has_eof or self._is_closed or self._server.is_stopping or self._input.parser.error
        if self._input.unparsed_bytes or is_ending:
            self._advance()
        self._server.track(len(data))

    def lose_link(self, problem: str) -> None:
        """Drop the current link because of `problem`, search for the leader, and connect again after a backoff."""
        self._discovery.search()
        if self.link is not None and not self.link.is_open:
            self._discovery.note_failed_link(problem)
        self._server.dialer.release(self, has_failed=True)
        self._end_link(flushes=False)
        self._circuit.lose_link()
        self._retry = asyncio.get_running_loop().call_later(self._retry_s, self._connect)
        self._retry_s = min(2 * self._retry_s, MAX_RETRY_S)
        self._begin_outage(problem)

    def _begin_outage(self, problem: str) -> None:
        """Record that the client has no working link, because of `problem`.

        A client whose bytes are passed on without a circuit is closed, because they cannot be sent again.
        """
        self._problem = problem
        if self._is_plain:
            self.close("")
        elif self._has_eof:
            self._advance()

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
        if self._has_ended or self._is_plain or (self._is_output_full and (link is None or link.is_open)):
            self._served_s = now_s
            return
        is_silent = link is None or now_s > link.heard_s + SILENT_S
        expects_frames = circuit.round or circuit.pending_reads or circuit.subscriptions or not circuit.is_ready
        has_no_leader = now_s < responding_s or self._server.dialer.is_probing
        if not self._is_waiting or not (is_silent or self._problem):
            self._served_s = now_s
        if now_s > self._served_s + OUTAGE_S:
            self.close(f"no leader has served it for {OUTAGE_S:g} s ({self._problem or 'none responds'})")
        elif link is not None and is_silent and expects_frames and now_s > responding_s + SILENT_S:
            self.lose_link(f"nothing has arrived for {SILENT_S:g} s")
        elif link is not None and expects_frames and now_s > link.heard_s + MOVED_S and link.has_leader_moved:
            self.lose_link("the leader's address has changed")
        elif link is None and has_no_leader and not self._problem and now_s > self._served_s + UNLINKED_S:
            self._begin_outage("none responds")

    def _close_if_stuck(self, now_s: float) -> None:
        """Close a client that neither reads its replies nor can send more, after `OUTAGE_S`.

        A client that reads only after sending a pipeline beyond the read-ahead would wait, and hold memory, for ever.
        """
        unread_bytes = self.transport.get_write_buffer_size() if self._is_paused and self._is_output_full else 0
        if not unread_bytes or unread_bytes != self._unread_bytes:
            self._unread_bytes, self._read_s = unread_bytes, now_s
        elif now_s > self._read_s + OUTAGE_S:
            self.close(f"it has read no reply for {OUTAGE_S:g} s, and no more of its pipeline fits", flushes=False)
