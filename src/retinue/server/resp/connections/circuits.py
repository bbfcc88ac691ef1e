"""`CircuitConnection`: the leader's connection from `retinue proxy`, which is one link of a client's circuit.

Its requests take the general route through `dispatch.py`. `leader_end.py` has the rules of rounds and resumption.
"""

import asyncio
import logging
from collections.abc import Container, Generator, Iterable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from retinue.core.events import Result
from retinue.node.tasks import Pause
from retinue.server.resp.commands.table import PUBLIC
from retinue.server.resp.connections.connection import OUTPUT_LIMIT_BYTES, RespConnection
from retinue.server.resp.connections.fast_path import lone_get, try_get
from retinue.server.resp.connections.leader_end import ENDED, Fill, LeaderEnd, PortableState
from retinue.server.resp.connections.requests import RequestBuffer
from retinue.server.resp.connections.slots import Slot
from retinue.server.resp.connections.states import LONE_GET, QUEUED
from retinue.server.resp.protocol import frames
from retinue.server.resp.protocol.parser import whole_requests
from retinue.server.resp.protocol.replies import CommandError, error, refusal
from retinue.server.resp.pubsub import Task
from retinue.tokens import Role

if TYPE_CHECKING:
    from retinue.core.entries import Change
    from retinue.server.resp.server import RespServer

log = logging.getLogger(__name__)


class _CountedRequests(RequestBuffer):
    __slots__ = ("parsed",)
    parsed: int
    """How many requests of this link have been parsed so far, whether or not they have started."""

    def parse(self, size_bytes: int) -> None:
        before = len(self.backlog)
        super().parse(size_bytes)
        self.parsed += len(self.backlog) - before


class CircuitConnection(RespConnection):
    """One link of a circuit: the socket and the client's state that its `LeaderEnd` works with."""

    requests: _CountedRequests
    proxied: LeaderEnd

    def __init__(self, server: RespServer, client_id: int, circuit_id: bytes, number: int) -> None:
        super().__init__(server, client_id)
        self.requests = _CountedRequests(server, client_id)
        self.requests.parsed = 0
        self.set_role(self.role)
        self.proxied = LeaderEnd(self, self.node.circuits, circuit_id, number)
        self.lane, self.state = self.proxied.lane, QUEUED
        self._watch_check: asyncio.Task[None] | None = None

    def set_role(self, role: Role) -> None:
        """Set the client's role. The fast paths of writes stay closed, because they write no record of the circuit."""
        super().set_role(role)
        self.unchecked_bytes = 0

    def try_lone_put(self, change: Change) -> bool:
        """Decline the fast path of a lone put, because it would write no record of the circuit."""
        return False

    # --- requests ---

    @property
    def started_requests(self) -> int:
        """How many requests have started."""
        return self.requests.parsed - len(self.requests.backlog)

    @property
    def is_busy(self) -> bool:
        """Whether a request is waiting or running."""
        return bool(self.slots or self.requests.backlog or self.requests.unparsed)

    @property
    def has_request(self) -> bool:
        """Whether a request is arriving, waiting or running."""
        return self.proxied.is_receiving or self.is_busy

    @property
    def is_blocked(self) -> bool:
        """Whether the only pending reply is that of a blocked command."""
        return len(self.slots) == 1 and (self.blocked is not None or self.follower_wait is not None)

    def data_received(self, data: bytes) -> None:
        """Handle the frames of the proxy."""
        try:
            self.proxied.receive(data)
        except (ValueError, msgspec.DecodeError, RecursionError) as malformed:
            log.warning("the proxy at %s has sent a wrong frame (%s): closed", self.address, malformed)
            self.transport.abort()

    def add_input(self, chunk: bytes) -> None:
        """Run the requests of a frame."""
        requests = self.requests
        is_at_start = not (requests.in_flight_bytes or requests.unparsed or self.closing or self.closed)
        if is_at_start and self.role is not PUBLIC and (whole := whole_requests(chunk)):
            requests.backlog += whole
            requests.parsed += len(whole)
            requests.in_flight_bytes = len(chunk)
            self.scheduler.serve(self)
        elif chunk:
            self.queue_input(chunk)
        elif self.proxied.resume is not None:
            self.schedule_flush()

    def add_reads(self, payload: bytes) -> None:
        """Run the reads of a `Reads` frame, which the proxy sends outside any round.

        As on a direct connection, a lone `GET` takes its fast path.
        """
        if not (self.closing or self.write_paused) and (key := lone_get(payload)) is not None and try_get(self, key):
            self.requests.parsed += 1
        else:
            self.add_input(payload)

    def go_on(self) -> None:
        """Continue a paused round: start the requests that waited until the proxy acknowledged the earlier replies."""
        self.schedule_flush()

    def _pause_reading(self) -> None:
        if not self.proxied.is_paused:
            super()._pause_reading()

    def resume_reading(self) -> None:
        """Resume reading from the proxy.

        While a round is paused for an `Acknowledge` frame, reading resumes in any case: that frame follows the rest of
        the round.
        """
        if not self.proxied.is_paused:
            super().resume_reading()
        elif not self.transport.is_closing():
            self.read_paused_at_s = None
            self.transport.resume_reading()

    def end_input(self) -> None:
        """Handle the end of the client's input, which the proxy has reported: no command blocks from now on."""
        super().eof_received()

    def defer(self) -> Fill:
        """Reserve the next place in the order of replies, and return the function that sets that reply later."""
        return self.defer_reply().fill

    def refusal(self, result: Result) -> bytes:
        """The error reply to a write that was refused with this result."""
        return refusal(self.node, result)

    # --- the client's state ---

    @property
    def is_authenticated(self) -> bool:
        """Whether the client may do more than authenticate."""
        return self.role is not PUBLIC

    def portable_state(self) -> PortableState:
        """The client's state, in the form that the proxy keeps for the circuit's next link."""
        transaction = self.transaction
        queued = len(transaction.commands) if transaction.begun else -1
        return PortableState(
            self.token,
            self.negotiated_protocol,
            self.view.database.number,
            self.name,
            self.library.copy(),
            transaction.is_watching,
            len(self.subscriptions),
            queued,
            transaction.failed,
            transaction.portable_watch,
        )

    def restore(self, state: PortableState) -> None:
        """Set the state that the client had on another link. Raises `ValueError`."""
        if state.protocol not in (2, 3) or state.database not in range(len(self.server.views)):
            raise ValueError("its state is invalid")
        try:
            if state.token:
                self.authenticate(b"default", state.token)
        except CommandError as refused:
            if str(refused).startswith(frames.RETRY):
                self.proxied.circuit.cut()
            else:
                self.proxied.close("its token is no longer accepted")
            return
        self.protocol = self.negotiated_protocol = state.protocol
        self.view, self.name = self.server.views[state.database], state.name
        self.library |= state.library
        if state.watch is not None and self.is_authenticated:
            self._watch_check = self.transaction.restore_watch(state.watch)
        elif state.is_watching:
            self.transaction.break_watch(self.view)

    def _fence(self, slot: Slot) -> None:
        if self._watch_check is not None and not self._watch_check.done():
            self._watch_check.add_done_callback(lambda _: self._fence(slot))
        else:
            self.proxied.fence(partial(self._resumed, slot))

    def _resumed(self, slot: Slot, missed: bytes) -> None:
        """Finish resuming a circuit: send the pub/sub messages that it has missed.

        A later `WAIT` then also covers the writes of the circuit's earlier links.
        """
        slot.fill(missed, self.node.cluster.trusted)

    # --- messages ---

    @property
    def delivered_version(self) -> int:
        """The version up to which the node has delivered all logged messages."""
        return self.server.pubsub.cursor

    def after_deliveries(self, task: Task) -> None:
        """Run a task once all deliveries of pub/sub messages that have already begun are finished."""
        self.server.pubsub.start(task)

    def missed(
        self, after: int, channels: Container[bytes], patterns: Iterable[bytes]
    ) -> Generator[Pause, None, bytes | None]:
        """A task that returns the messages that these subscriptions have missed since version `after`."""
        return self.server.pubsub.missed(self, after, channels, patterns)

    # --- output ---

    def write(self, reply: bytes) -> None:
        """Add a reply to the next frame. If that frame gets large, no further command starts before the flush."""
        self.out.append(reply)
        self.out_bytes += len(reply)
        if self.out_bytes > OUTPUT_LIMIT_BYTES and not self.slots:
            self.add_slot(Slot(self, b""), is_barrier=True)
        if not self.flush_is_due:
            self.schedule_flush()

    def send_push(self, message: bytes) -> None:
        """Send a keepalive at once."""
        super().send_push(frames.frame(frames.Notice(), message))

    def note_progress(self) -> None:
        """Called once a second: show the proxy that the link works.

        For a client that waits, also send an empty `Replies` frame, which keeps the proxy's `cursor` fresh: the version
        up to which the client has got its pub/sub messages.
        """
        super().note_progress()
        if self.proxied.circuit.is_live and not self.write_paused and (self.has_request or self.subscriptions):
            self.send_push(b"")
            if not self.slots or self.is_blocked:
                self.write(b"")

    def flush(self) -> None:
        """Send the replies that are ready to the proxy, in a frame. That includes the reply to a fast-path `GET`."""
        if self.state is LONE_GET:
            self.state = QUEUED
            self.proxied.flush()
        else:
            super().flush()

    def _send(self) -> None:
        self.proxied.flush()

    def take_output(self) -> list[bytes]:
        """Empty the output buffer."""
        output = self.out.copy()
        self.out.clear()
        self.out_bytes = 0
        return output

    def send_frame(self, data: bytes) -> None:
        """Send a frame."""
        self.out.append(data)
        super()._send()

    def _close_or_idle(self) -> None:
        self.requests.is_rewound = False
        if self.requests.parser.error:
            self.proxied.close(self.requests.parser.error, error(f"ERR {self.requests.parser.error}"))
        elif self.closing:
            self.proxied.close(ENDED)
        elif self.proxied.resume is not None and not self.proxied.is_receiving:
            self._fence(self.defer_reply())

    # --- the end ---

    def eof_received(self) -> bool:
        """Cut the link, because the proxy has given it up, or has died."""
        self.proxied.circuit.cut()
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """End the link."""
        self.proxied.connection_lost()
        super().connection_lost(exc)

    def cut(self) -> None:
        """Close at once, without a further frame."""
        self.closing = True
        self.transport.abort()

    def end(self) -> None:
        """Close the circuit after the pending replies, or only cut the link if the node stops leading."""
        if self.last_command == "quit" or (self.node.cluster.serving and not self.server.is_stopping):
            super().end()
        else:
            self.proxied.circuit.cut()

    def abort(self) -> None:
        """Close the circuit without the pending replies."""
        self.proxied.close("the node has closed it, for CLIENT KILL or at a limit: see its log")

    def send_last_frame(self, data: bytes, *, has_replies: bool) -> None:
        """Send the frame `data`, and close the link.

        If the proxy does not read, a frame without replies is dropped. The proxy then learns that the circuit has ended
        when it tries to resume it.
        """
        self.closing = True
        if self.write_paused and not has_replies:
            self.server.closed_circuits.append(self.proxied.circuit.id)
            self.transport.abort()
        elif not self.transport.is_closing():
            with suppress(OSError, RuntimeError):  # See `RespConnection._send`.
                self.transport.write(data)
            self.server.lingering.close(self.transport)

    def open_circuit(self, circuit_id: bytes, number: int) -> None:
        """Refuse `PROXY OPEN`: a client of a proxy cannot be a proxy itself."""
        raise CommandError("ERR a client of `retinue proxy` cannot be a proxy: connect it to the nodes")

    def start_psync(self, *, with_offset: bool) -> None:
        """Refuse `PSYNC`: a replica cannot follow a proxy."""
        raise CommandError("ERR a replica cannot follow `retinue proxy`: connect it to a node")
