"""One client connection: its socket, its state, and the order of its replies.

Input takes a fast path (`fast_path.py`), or waits in a `RequestBuffer` for a turn (`pipelines.py`). `dispatch.py`
starts each request. A reply that is not ready gets a `Slot`, and `flush` sends the replies in request order.

All buffers are bounded: a client whose input has to wait is not read from, except for the read-ahead of `Spools`.
"""

import asyncio
import socket
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from types import MethodType
from typing import TYPE_CHECKING, cast

from retinue.node.writes.commands import Lane
from retinue.plumbing import clock
from retinue.plumbing.parsing import join_address
from retinue.server.resp.client_state import ClientState
from retinue.server.resp.connections import fast_path
from retinue.server.resp.connections.read_gate import ReadWait
from retinue.server.resp.connections.reply_budget import ReplyBudget
from retinue.server.resp.connections.requests import RequestBuffer
from retinue.server.resp.connections.slots import DeferredSlot, Slot
from retinue.server.resp.connections.states import IDLE, LONE_GET, LONE_SET, QUEUED
from retinue.server.resp.execution.blocking import BlockedCommand, BlockedRead
from retinue.server.resp.keys import ReplyTask
from retinue.server.resp.protocol.replies import ERROR_BYTE, error
from retinue.server.resp.replication.psync import PsyncReplica
from retinue.server.resp.replication.waits import FollowerWait
from retinue.tokens import Role

if TYPE_CHECKING:
    from retinue.server.resp.connections.leader_end import LeaderEnd
    from retinue.server.resp.server import RespServer

OUTPUT_LIMIT_BYTES = 256 << 10
"""The size at which buffered replies are sent at once. The client must read them before it is served further."""

UNPARSED_LIMIT_BYTES = 32 << 10
"""The unparsed input above which reading pauses. The last read may have added up to 256 kB."""


class RespConnection(ClientState, asyncio.Protocol):
    """One Redis client connection."""

    # Without slots each connection has its own dict, and a few hundred of them crowd the CPU cache.
    __slots__ = (
        "blocked",
        "closed",
        "closing",
        "flush_is_due",
        "follower_wait",
        "has_barrier",
        "input_closed",
        "is_waiting",
        "lane",
        "on_set",
        "out",
        "out_bytes",
        "proxied",
        "read_paused_at_s",
        "read_wait",
        "reply_budget",
        "requests",
        "scheduler",
        "slots",
        "state",
        "transport",
        "turns_in_flight",
        "unchecked_bytes",
        "unread_bytes",
        "write_paused",
    )

    # These functions are the methods themselves, which saves each request a call.
    data_received = fast_path.receive
    try_lone_put = fast_path.try_lone_put

    def __init__(self, server: RespServer, client_id: int) -> None:
        super().__init__(server, client_id)
        self.state = IDLE
        self.requests = RequestBuffer(server, client_id)
        self.lane = Lane()
        """The connection's queue of commands in the executor."""
        self.proxied: LeaderEnd | None = None
        """The leader's end of the circuit, if this connection is a link from a proxy."""
        self.unchecked_bytes = 0
        """The largest write that may take a fast path, as neither its size nor the client's role refuses it; or 0."""
        self.on_set = MethodType(fast_path.finish_set, self)  # One callback serves all lone SETs.
        self.follower_wait: FollowerWait | None = None
        """The client's `WAIT` or `WAITAOF`, while it is blocked in one."""
        self.blocked: BlockedCommand | BlockedRead | None = None
        """The client's pop or read of streams, while it is blocked in one."""
        self.read_wait: ReadWait | None = None
        """The wait of this connection's parsed requests for the leader's lease; `None` until a read has to wait."""

        self.slots: deque[Slot] = deque()
        """Replies that are pending, or wait behind a pending one, in request order."""
        self.has_barrier = False
        """Whether no further command may start until all pending replies (`slots`) are ready; see `add_slot`."""
        self.out: list[bytes] = []
        """The output buffer: replies to send at the next flush."""
        self.out_bytes = 0
        self.flush_is_due = False
        self.reply_budget = ReplyBudget()

        self.scheduler = server.scheduler
        self.is_waiting = False
        """Whether the connection is in a queue of the scheduler."""
        self.turns_in_flight: deque[tuple[Slot, int]] = deque()
        """For each turn whose writes the scheduler counts as in flight: its last pending reply, and its work in items.

        `node/work.py` defines the item.
        """
        self.read_paused_at_s: float | None = None
        """When reading was paused, or the client last consumed replies since; `None` while reading."""
        self.write_paused = False
        """Whether the transport's write buffer is full, so that no command starts."""
        self.unread_bytes = 0
        """The size of the transport's write buffer at the last `note_progress`."""

        self.closing = False
        """Whether the connection closes after the pending replies, and starts no more commands."""
        self.input_closed = False
        """Whether the client has sent EOF. The connection then closes after the replies to all that it sent."""
        self.closed = False
        self.reset()

    def set_role(self, role: Role) -> None:
        """Set the client's role, and the request size limits that depend on it."""
        self.role = role
        self.requests.parser.unauthenticated = role is Role.PUBLIC
        may_write_fast = role >= Role.WRITE and not self.slowlog.closes_fast_paths
        self.unchecked_bytes = self.limits.small_request_bytes if may_write_fast else 0

    def leave_fast_path(self) -> None:
        """Enter the state `QUEUED`. A `SET` on the fast path gets the reply slot that it has not needed so far."""
        if self.state is LONE_SET:
            self.add_slot(Slot(self), is_barrier=True)
        self.state = QUEUED

    # --- transport callbacks ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Accept the connection, or refuse it at `max_connections`."""
        transport = cast(asyncio.Transport, transport)
        self.transport: asyncio.Transport = transport
        self.address = _address(transport.get_extra_info("peername"))
        self.local_address = _address(transport.get_extra_info("sockname"))
        transport.set_write_buffer_limits(OUTPUT_LIMIT_BYTES)
        if not self.server.admit(self):
            transport.write(error("ERR max number of clients reached"))
            self.server.lingering.close(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        """Release the connection's state. Writes that it has submitted continue."""
        self.closed = True
        self.state = QUEUED
        del self.on_set  # Break the reference cycle, so that the connection is freed without the GC.
        self._unblock()
        if self.psync_replica is not None:
            self.psync_replica.end()
            self.psync_replica = None
        self.discard()
        self.drop_subscriptions()
        self.slots.clear()
        self.out.clear()
        self.requests.clear()
        self.read_wait = None
        self.scheduler.release(self)
        self.server.forget(self)
        self.server.lingering.connection_lost(self.transport)

    def queue_input(self, data: bytes) -> None:
        """Add input to the unparsed input, and request a turn. This is the general route, which takes any request."""
        if self.closing or self.closed:
            return
        self.leave_fast_path()
        requests = self.requests
        if requests.unparsed and (self.write_paused or self.id in self.server.spools):
            self.server.spools.add(self.id, data)
            self._pause_reading()
            return
        requests.unparsed = memoryview(b"".join((requests.unparsed, data)) if requests.unparsed else data)
        if not requests.backlog:
            self.scheduler.serve(self)
        if len(requests.unparsed) > UNPARSED_LIMIT_BYTES:
            self._pause_reading()

    def eof_received(self) -> bool:
        """Reply to all that the client has sent, then close."""
        self.input_closed = True
        self._unblock()  # The client may be gone.
        self.schedule_flush()
        return True

    def _unblock(self) -> None:
        if self.follower_wait is not None:
            self.follower_wait.end()
        if self.blocked is not None:
            self.blocked.give_up()

    def pause_writing(self) -> None:
        """Apply backpressure: the client does not read its replies, so start no more commands."""
        self.write_paused = True
        self.leave_fast_path()
        if self.psync_replica is not None:
            self.psync_replica.may_send.clear()
        self._pause_reading()
        self.server.track_buffered(self.transport.get_write_buffer_size())

    def resume_writing(self) -> None:
        """Resume: the client has read its replies."""
        self.write_paused = False
        if self.psync_replica is not None:
            self.psync_replica.may_send.set()
        self.schedule_flush()

    def note_progress(self) -> None:
        """Restart the idle timeout of a client that is reading a large reply slowly."""
        unread_before, self.unread_bytes = self.unread_bytes, self.transport.get_write_buffer_size()
        if self.read_paused_at_s is not None and self.unread_bytes < unread_before:
            self.read_paused_at_s = clock.node_s()
        if self.write_paused:
            self._pause_reading()  # The spools may have room again.

    @property
    def buffered_bytes(self) -> int:
        """Memory held for the client: requests in flight, queued commands, and pending and unread replies.

        Unparsed input does not count: it has a bound for each connection, and a client must not be closed for waiting.
        """
        unread_bytes = 0 if self.closed else self.transport.get_write_buffer_size()
        request_bytes = self.requests.in_flight_bytes + self.transaction.buffered_bytes
        return request_bytes + self.reply_budget.held_bytes + unread_bytes

    @property
    def has_request(self) -> bool:
        """Whether a request is arriving, waiting or running."""
        requests = self.requests
        return bool(requests.backlog or requests.unparsed) if self.transaction.begun else self.state is not IDLE

    @property
    def is_reset(self) -> bool:
        """Whether the client has reset the connection. The event loop does not notice that while reading is paused."""
        raw = None if self.transport.is_closing() else self.transport.get_extra_info("socket")
        return raw is not None and raw.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) != 0

    def _pause_reading(self) -> None:
        """Stop reading from the client, and start the idle timeout.

        Reading goes on, into `Spools`, if the client may be sending a long pipeline before it reads any reply.
        """
        if self.transport.is_closing():
            return
        if self.read_paused_at_s is None:
            self.read_paused_at_s = clock.node_s()
        if self.write_paused and self.role >= Role.READ and self.server.spools.has_room and not self.input_closed:
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    def resume_reading(self) -> None:
        """Resume reading if the client has read its replies and little input waits."""
        has_much_input = len(self.requests.unparsed) > UNPARSED_LIMIT_BYTES or self.id in self.server.spools
        if not self.write_paused and not has_much_input:
            self.read_paused_at_s = None
            if not self.transport.is_closing():
                self.transport.resume_reading()

    # --- deferred replies ---

    def add_slot(self, slot: Slot, *, is_barrier: bool) -> None:
        """Reserve the next place in the order of replies for `slot`.

        With `is_barrier`, no later command starts until all pending replies are ready. That is needed for a command
        which later ones could overtake, because the lane cannot keep them behind it.
        """
        self.slots.append(slot)
        self.has_barrier = is_barrier

    def defer_reply(self) -> Slot:
        """Reserve the slot of a deferred reply; later commands wait for it."""
        self.add_slot(DeferredSlot(self), is_barrier=True)
        return self.slots[-1]

    def start_task(self, task: ReplyTask) -> None:
        """Reply with the result of a long-running task; other clients are served meanwhile."""
        self.node.tasks.run(self.defer_reply().fill_from(task))

    def wait_for_followers(self, needed: int, timeout_ms: int, reply: Callable[[int], bytes]) -> None:
        """Reply when `needed` followers have all writes of this client; see `FollowerWait`."""
        self.follower_wait = FollowerWait(self, needed, timeout_ms, reply)
        if self.input_closed:
            self.follower_wait.end()
        else:
            self.follower_wait.poll()

    def start_psync(self, *, with_offset: bool) -> None:
        """Make the client a PSYNC replica, and start its full sync."""
        self.psync_replica = PsyncReplica(self, with_offset=with_offset)

    def open_circuit(self, circuit_id: bytes, number: int) -> None:
        """Hand the socket over to the link of a circuit."""
        self.connection_lost(None)
        self.server.open_circuit(self, circuit_id, number)

    # --- replies ---

    def send_reply(self, reply: bytes) -> None:
        """Send a reply after all earlier ones."""
        if reply and reply[0] == ERROR_BYTE:
            self.server.count_errors(reply)
        if self.slots:
            self.slots.append(Slot(self, reply))
            self.schedule_flush()
        else:
            self.write(reply)

    def write(self, reply: bytes) -> None:
        """Send a reply next, even if earlier replies are still pending."""
        self.out.append(reply)
        self.out_bytes += len(reply)
        if self.out_bytes > OUTPUT_LIMIT_BYTES:
            self._send()
        elif not self.flush_is_due:
            self.schedule_flush()

    def send_push(self, message: bytes) -> None:
        """Send a push message at once, ahead of the replies that wait for the flush."""
        with suppress(OSError, RuntimeError):  # See `_send`.
            self.transport.write(message)

    def end(self) -> None:
        """Close gracefully: reply to the requests in flight, and start no more."""
        self.closing = True
        if self.blocked is not None:
            self.blocked.give_up()
        self.schedule_flush()

    def abort(self) -> None:
        """Close at once, without the pending replies."""
        self.transport.abort()

    def drop_subscriptions(self) -> None:
        """End all subscriptions, without a reply."""
        if self.proxied is not None and not self.closed:
            for is_pattern in False, True:
                for name in self.subscriptions.of(is_pattern):
                    self.proxied.unsubscribed(name, is_pattern)
        self.server.pubsub.drop(self)

    def schedule_flush(self) -> None:
        """Flush at the end of this loop iteration."""
        if not self.flush_is_due and not self.closed:
            if self.state is not QUEUED:
                self.leave_fast_path()
            self.flush_is_due = True
            self.server.schedule_flush(self)

    def reply_now(self, reply: bytes, version: int) -> None:
        """Send the reply to a write that is the connection's only request, at once instead of at the next flush."""
        self.state = IDLE
        self.slots.pop()
        self.reply_budget.held_bytes = 0
        if version > self.written_version:
            self.written_version = version
        if not self.transport.is_closing():
            self.transport.write(reply)

    def flush(self) -> None:
        """Send the replies that are ready, in order, and start the commands that waited for them."""
        if self.state is LONE_GET:
            self.state = IDLE
            if not self.transport.is_closing():
                self.transport.write(b"".join(self.out))
            self.out.clear()
            return
        self.flush_is_due = False
        slots, out, requests = self.slots, self.out, self.requests
        while slots and (reply := slots[0].reply) is not None:
            out.append(reply)
            slots.popleft()
        if out:
            self._send()
        if not slots:
            self.reply_budget.reset()
        if self.turns_in_flight:
            self.scheduler.release(self)
        if requests.backlog or requests.unparsed:
            self.scheduler.serve(self)
        if self.read_paused_at_s is not None:
            self.resume_reading()
        if not (slots or requests.backlog):
            requests.in_flight_bytes, self.read_wait = requests.parser.buffered_bytes, None
            if not (out or requests.unparsed):
                self._close_or_idle()

    def _close_or_idle(self) -> None:
        """Close the connection if that is due, or else reopen the fast paths.

        Called when every request has its reply.
        """
        self.has_failed_write = self.requests.is_rewound = False
        if self.requests.parser.error:
            self.out.append(error(f"ERR {self.requests.parser.error}"))
            self.server.count_errors(self.out[-1])
            self.closing = True
            self._send()
        if self.closing or self.input_closed:
            self.server.lingering.close(self.transport)
        elif not (self.requests.in_flight_bytes or self.write_paused or self.flush_is_due or self.transaction.begun):
            self.state = IDLE

    def _send(self) -> None:
        data = b"".join(self.out)
        self.out.clear()
        self.out_bytes = 0
        if self.closed or self.transport.is_closing():
            return
        try:
            self.transport.write(data)
        except OSError, RuntimeError:
            # uvloop raises if the client has closed the connection; `connection_lost` follows.
            self.transport.abort()


def _address(name: object) -> str:
    """An address as `CLIENT LIST` shows it."""
    return join_address(*name[:2]) if isinstance(name, tuple) else ""
