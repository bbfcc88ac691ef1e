"""A connection from `retinue proxy`: the link of a circuit. `node/writes/circuits.py` has the rules of its writes.

Requests take the general route, one round at a time. Output waits until every request that has started has its reply,
or is blocked. So each frame is a point from which the circuit can be resumed: it has the position, the cursor, and the
changes of the client's state, which the proxy keeps for the next leader.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from retinue.core.events import Result
from retinue.node.writes.circuits import UNKNOWN_REPLY
from retinue.resp.commands.table import Work
from retinue.resp.connections.connection import OUTPUT_LIMIT_BYTES, RespConnection
from retinue.resp.connections.fast_path import whole_requests
from retinue.resp.connections.requests import RequestBuffer
from retinue.resp.connections.slots import Slot
from retinue.resp.connections.states import QUEUED
from retinue.resp.execution.blocking import Blocking
from retinue.resp.execution.transactions import PortableWatch, TransactionState
from retinue.resp.keys import ReplyTask
from retinue.resp.protocol import frames
from retinue.resp.protocol.frames import Acknowledge, Closed, Notice, Replies, Resume, Round, frame, request
from retinue.resp.protocol.replies import CommandError, error, refusal
from retinue.resp.pubsub import Task
from retinue.tokens import Role

if TYPE_CHECKING:
    from retinue.core.entries import Change
    from retinue.resp.server import RespServer

log = logging.getLogger("retinue.resp.connection")

HEADER_LIMIT_BYTES = 128 << 10


class _State(msgspec.Struct, array_like=True):
    """What a client has set up. `subscriptions`, `queued` and `is_failed` show whether `Resume` has restored it."""

    token: bytes
    protocol: int
    database: int
    name: str
    library: dict[str, str]
    is_watching: bool
    subscriptions: int
    queued: int
    is_failed: bool
    watch: PortableWatch | None = None


class _CountedRequests(RequestBuffer):
    __slots__ = ("parsed",)
    parsed: int
    """The position after the last request in the backlog."""

    def parse(self, size_bytes: int) -> None:
        before = len(self.backlog)
        super().parse(size_bytes)
        self.parsed += len(self.backlog) - before


class CircuitConnection(RespConnection):
    """One link of a circuit."""

    requests: _CountedRequests

    def __init__(self, server: RespServer, client_id: int, circuit_id: bytes, number: int) -> None:
        self._subscription_changes: dict[bytes, bool] = {}
        super().__init__(server, client_id)
        self.circuit = self.node.circuits.open(self, circuit_id, number)
        self.proxied, self.lane, self.state = self, self.circuit.lane, QUEUED
        self.requests = _CountedRequests(server, client_id)
        self.requests.parsed, self.requests.is_rewound = 0, True  # A rewind would change the positions.
        self.set_role(self.role)
        self.cursor = 0
        """The version of the last message that it has got."""
        self._frames = frames.FrameReader(frames.TO_LEADER, HEADER_LIMIT_BYTES)
        self._round, self._is_receiving = Round(0), False
        self._resume: Resume | None = None
        """Set until the circuit has resumed. Its output is dropped until then."""
        self._watch_check: asyncio.Task[None] | None = None
        self._reported_state = self._state()
        self._retry_as: list[bytes] | None = None
        self._left_at: dict[bytes, int] = {}
        """The cursor at the end of each subscription that a delayed round has ended."""

    def set_role(self, role: Role) -> None:
        """Set the role. No fast path is open to any: those write no record."""
        super().set_role(role)
        self.unchecked_bytes = 0

    def try_lone_put(self, change: Change) -> bool:
        """Decline."""
        return False

    @property
    def has_request(self) -> bool:
        """Whether a request is arriving, waiting or running."""
        return bool(self._is_receiving or self.slots or self.requests.backlog or self.requests.unparsed)

    # --- input ---

    def data_received(self, data: bytes) -> None:
        """Handle the frames of the proxy."""
        try:
            for header, chunk, is_last in self._frames.feed(data):
                if not self.circuit.is_live:
                    self.circuit.cut()
                    return
                if not self._is_receiving:
                    self._begin(header)
                self._is_receiving = not is_last
                self._add_input(chunk)
        except (ValueError, msgspec.DecodeError) as malformed:
            log.warning("the proxy at %s has sent a wrong frame (%s): closed", self.address, malformed)
            self.transport.abort()

    def _begin(self, header: frames.ToLeader) -> None:
        if isinstance(header, frames.End):
            self.circuit.close(header.answered)
            self.transport.abort()
        elif isinstance(header, frames.EndOfInput):
            super().eof_received()
        elif self.has_request or self._resume is not None:
            raise ValueError("the previous round has not ended")
        elif isinstance(header, Round):
            self._begin_round(header)
        elif isinstance(header, Acknowledge):
            self.circuit.acknowledge(header.answered)
        else:
            self._restore(header)

    def _begin_round(self, header: Round) -> None:
        self._round, self.requests.parsed = header, header.first + header.is_empty
        self.has_failed_write &= header.continues
        if header.held_since is None:
            self._left_at.clear()
        self.circuit.begin_round(header.first)
        if self._attach() and not self.node.circuits.has_horizons:
            # Any round tries to write them, so that a client's handshake spares its first write the empty round.
            wait = self.circuit.await_horizons if header.is_empty else self.node.circuits.write_horizons
            wait(partial(self.defer_reply().fill, b""))
        elif header.is_empty:
            self.write(b"")

    def _attach(self) -> bool:
        """Whether the link is that of its circuit now. It must be authenticated before it may end another."""
        if self.role is Role.PUBLIC:
            return False
        if not (is_newest := self.node.circuits.attach(self.circuit)):
            self.circuit.cut()
        return is_newest

    def _add_input(self, chunk: bytes) -> None:
        requests = self.requests
        is_at_start = not (requests.in_flight_bytes or requests.unparsed or self.closing or self.closed)
        if is_at_start and self.role is not Role.PUBLIC and (whole := whole_requests(chunk)):
            requests.backlog += whole
            requests.parsed += len(whole)
            requests.in_flight_bytes = len(chunk)
            self.scheduler.serve(self)
        elif chunk:
            self.queue_input(chunk)
        elif self._resume is not None:
            self.schedule_flush()

    def eof_received(self) -> bool:
        """The proxy has given up this link, or has died."""
        self.circuit.cut()
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """The circuit may come back on another link."""
        self.circuit.cut()
        super().connection_lost(exc)

    # --- writes ---

    def prepare_write(self, work: Work) -> Work:
        """The work to submit for the current request; `None` if it has run before."""
        position = self.requests.parsed - len(self.requests.backlog)
        if (reply := self.circuit.replay(position)) is None:
            return self._for_rest_of_timeout(work) if isinstance(work, Blocking) else work
        if isinstance(work, TransactionState):
            work.repeat_client_commands(self, reply)
        if reply == UNKNOWN_REPLY:
            self._close(f"its {self.last_command.upper()} may have run, but its reply was too large to keep")
        else:
            self.has_failed_write |= reply.startswith(b"-OOM ")
            self.send_reply(reply)
        return None

    def _for_rest_of_timeout(self, blocking: Blocking) -> Blocking:
        if blocking.resolved is not None:
            self._retry_as = blocking.resolved()
            self.write(b"")
        left_s = max(blocking.timeout_s - self._round.waited_ms / 1000, 0.001)
        return msgspec.structs.replace(blocking, timeout_s=blocking.timeout_s and left_s)

    def refusal(self, result: Result) -> bytes:
        """The reply to a write that is refused."""
        return refusal(self.node, result)

    # --- subscriptions ---

    @property
    def is_resuming(self) -> bool:
        """Whether it gets its messages from the log instead."""
        return self._resume is not None

    def subscribed(self, names: Collection[bytes], is_pattern: bool) -> ReplyTask:
        """Note new subscriptions. Returns their messages since the request arrived, if a failover has delayed it."""
        requests = [_subscription(name, is_pattern) for name in names]
        self._subscription_changes |= dict.fromkeys(requests, True)
        if self._round.held_since is None or self.is_resuming:
            return b""
        after = max([self._round.held_since, *(self._left_at.get(each, 0) for each in requests)])
        channels, patterns = ((), names) if is_pattern else (names, ())
        if (missed := (yield from self.server.pubsub.missed(self, after, channels, patterns))) is None:
            self._close("a message for its new subscription was too large to keep")
        return missed or b""

    def unsubscribed(self, name: bytes, is_pattern: bool) -> None:
        """Note the end of a subscription."""
        self._subscription_changes[subscription := _subscription(name, is_pattern)] = False
        if self._round.held_since is not None:
            self._left_at[subscription] = self.server.pubsub.cursor

    def drop_subscriptions(self) -> None:
        """End all subscriptions, without a reply."""
        for is_pattern in (False, True) if not self.closed else ():
            for name in self.subscriptions.of(is_pattern):
                self.unsubscribed(name, is_pattern)
        super().drop_subscriptions()

    # --- resuming: the state, the requests of the payload, the fence, the missed messages ---

    def _state(self) -> _State:
        transaction = self.transaction
        queued = len(transaction.commands) if transaction.begun else -1
        return _State(
            *(self.token, self.negotiated_protocol, self.view.database.number, self.name, dict(self.library)),
            *(transaction.is_watching, len(self.subscriptions), queued, transaction.failed, transaction.portable_watch),
        )

    def _restore(self, resume: Resume) -> None:
        state = msgspec.msgpack.decode(resume.state, type=_State) if resume.state else self._state()
        if state.protocol not in (2, 3) or state.database not in range(len(self.server.views)):
            raise ValueError("its state is invalid")
        self._resume, self._reported_state = resume, state
        try:
            if state.token:
                self.authenticate(b"default", state.token)
        except CommandError as refused:
            if str(refused).startswith(frames.RETRY):
                self.circuit.cut()
            else:
                self._close("its token is no longer accepted")
            return
        self.protocol = self.negotiated_protocol = state.protocol
        self.view, self.name = self.server.views[state.database], state.name
        self.library |= state.library
        if state.watch is not None and self.role is not Role.PUBLIC:
            self._watch_check = self.transaction.restore_watch(state.watch)
        elif state.is_watching:
            self.transaction.break_watch(self.view)

    @property
    def _is_leading(self) -> bool:
        return self.server.sentinel_events.is_leading

    def _fence(self, resume: Resume, slot: Slot) -> None:
        if self._watch_check is not None and not self._watch_check.done():
            self._watch_check.add_done_callback(lambda _: self._fence(resume, slot))
        elif not self.circuit.is_live or (self._reported_state.subscriptions and not self._is_leading):
            self.circuit.cut()
        elif msgspec.structs.replace(self._state(), watch=self._reported_state.watch) != self._reported_state:
            self._close("this leader has refused its subscriptions or its open transaction")
        elif self._attach():
            self.circuit.resume(resume.answered, resume.since, partial(self._after_fence, resume, slot))
        elif self.role is Role.PUBLIC:
            self._after_fence(resume, slot, is_safe=True)

    def _after_fence(self, resume: Resume, slot: Slot, is_safe: bool) -> None:
        if is_safe:
            self.server.pubsub.start(self._send_missed(resume, slot))
        else:
            self._close("the record of its last writes may have been deleted, by a flush or after a long absence")

    def _send_missed(self, resume: Resume, slot: Slot) -> Task:
        own, missed = self.subscriptions, b""
        if own.needing_leader:
            is_kept = self.node.circuits.has_messages_after(resume.cursor)
            found = yield from self.server.pubsub.missed(self, resume.cursor, own.channels, own.patterns)
            if not is_kept or found is None:
                self._close("it may have missed messages that are not kept")
                return
            missed = found
        self._resume, self._subscription_changes, self.requests.parsed = None, {}, resume.answered
        self.circuit.has_written = True  # Until the next round: no frame may say otherwise of the unanswered one.
        slot.fill(missed, self.node.cluster.trusted)

    # --- output ---

    def write(self, reply: bytes) -> None:
        """Add to the next frame. If that is large, no further command starts before the flush."""
        self.out.append(reply)
        self.out_bytes += len(reply)
        if self.out_bytes > OUTPUT_LIMIT_BYTES and not self.slots:
            self.add_slot(Slot(self, b""), is_barrier=True)
        if not self.flush_is_due:
            self.schedule_flush()

    def send_push(self, message: bytes) -> None:
        """Send a keepalive at once."""
        super().send_push(frame(Notice(), message))

    def note_progress(self) -> None:
        """Once a second: show the proxy that the link works, and keep the cursor of a waiting client fresh."""
        super().note_progress()
        if not self.circuit.is_live:
            self.circuit.cut()
        elif not self.write_paused and (self.has_request or self.subscriptions):
            self.send_push(b"")
            if not self.slots or self._is_blocked:
                self.write(b"")

    @property
    def _is_blocked(self) -> bool:
        return len(self.slots) == 1 and (self.blocked is not None or self.follower_wait is not None)

    def _send(self) -> None:
        circuit, is_blocked = self.circuit, self._is_blocked
        if not circuit.is_live:
            circuit.cut()
        elif self._resume is not None:
            self.out.clear()
            self.out_bytes = 0
        elif is_blocked or not self.slots:
            answered = self.requests.parsed - len(self.requests.backlog) - is_blocked
            if circuit.unreplayed and min(circuit.unreplayed) < answered:
                self._close("this leader has refused a write that an earlier one has run")
            elif self.closing:
                self._close("" if self.last_command == "quit" else "the node has ended it", *self.out)
            else:
                self.out[:] = [frame(self._header(answered, is_blocked), *self.out)]
                super()._send()

    def _header(self, answered: int, is_blocked: bool) -> Replies:
        circuit, cursor = self.circuit, max(self.cursor, self.server.pubsub.cursor)
        header = Replies(answered, cursor, circuit.needs_acknowledgement, is_blocked and not circuit.has_written)
        header.has_horizons = self.node.circuits.has_horizons
        if (state := self._state()) != self._reported_state:
            self._reported_state, header.state = state, msgspec.msgpack.encode(state)
        if self._subscription_changes:
            header.subscriptions, self._subscription_changes = self._subscription_changes, {}
        header.retry_as, self._retry_as = self._retry_as if is_blocked else None, None
        return header

    def _close_or_idle(self) -> None:
        if self.requests.parser.error:
            self._close(self.requests.parser.error, error(f"ERR {self.requests.parser.error}"))
        elif self.closing:
            self._close("the node has ended it")
        elif self._resume is not None and not self._is_receiving:
            self._fence(self._resume, self.defer_reply())

    # --- the end ---

    def cut(self) -> None:
        """Close at once. The proxy will resume the circuit."""
        self.closing = True
        self.transport.abort()

    def end(self) -> None:
        """Close the circuit after the pending replies, or only cut the link if the node stops leading."""
        if self.circuit.is_live and (self.last_command == "quit" or (self._is_leading and not self.server.is_stopping)):
            super().end()
        else:
            self.circuit.cut()

    def abort(self) -> None:
        """Close the circuit without the pending replies."""
        self._close("the node has closed it, for CLIENT KILL or at a limit: see its log")

    def _close(self, reason: str, *replies: bytes) -> None:
        """End the circuit. A proxy that does not read learns that when it tries to resume it."""
        if self.write_paused and not replies:
            self.server.closed_circuits.append(self.circuit.id)
            self.circuit.cut()
        elif not self.transport.is_closing():
            self.closing = True
            self.circuit.close(self._round.first)
            with suppress(OSError, RuntimeError):  # See `RespConnection._send`.
                self.transport.write(frame(Closed(reason), *replies))
            self.transport.close()

    def open_circuit(self, circuit_id: bytes, number: int) -> None:
        """Refuse."""
        raise CommandError("ERR a client of `retinue proxy` cannot be a proxy: connect it to the nodes")

    def start_psync(self, *, with_offset: bool) -> None:
        """Refuse."""
        raise CommandError("ERR a replica cannot follow `retinue proxy`: connect it to a node")


def _subscription(name: bytes, is_pattern: bool) -> bytes:
    return request(b"PSUBSCRIBE" if is_pattern else b"SUBSCRIBE", name)
