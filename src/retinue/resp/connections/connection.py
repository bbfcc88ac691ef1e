"""One client connection: pipelining, reply order, backpressure, and the fast path of SET, GET and INCR.

Commands take effect in arrival order. Writes go to the connection's lane in the executor without waiting for each
other, so they share log entries. Any other command runs once all earlier ones have their replies, and blocks all later
ones.

On an idle connection, `data_received` starts a lone request at once. All other input is parsed and started in turns, a
chunk at a time (`scheduler.py`); a pipeline of SETs bypasses the parser.

All buffers are bounded: a client whose input has to wait is not read from, but for what `spool.py` takes.
"""

from __future__ import annotations

import asyncio
import logging
import math
import socket
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, cast

from retinue.core.collection import HASH
from retinue.core.entries import Change, RichValue, content_of
from retinue.core.events import Outcome, Reason, Result
from retinue.core.names import MARK_BYTE
from retinue.node.writes.batch import put_bytes
from retinue.node.writes.commands import LARGE_BYTES, Lane
from retinue.resp.client_state import ClientState
from retinue.resp.commands import CommandSpec, find
from retinue.resp.connections.counters import increment_of
from retinue.resp.connections.large_requests import check_request
from retinue.resp.connections.reply_budget import ReplyBudget, returns_value
from retinue.resp.connections.scheduler import WEIGHT_BYTES, WINDOW
from retinue.resp.connections.slots import DeferredSlot, Slot
from retinue.resp.execution.blocking import BlockedCommand, BlockedRead, Blocking
from retinue.resp.execution.draft import Atomic, AtomicCommand, Draft, Repeated, RepeatedCommand
from retinue.resp.execution.transactions import ExecCommand, TransactionState
from retinue.resp.execution.writes import Changes, FlushAll, KeySteps, PutCommand, StepsCommand
from retinue.resp.keys import ReplyTask
from retinue.resp.protocol.parser import (
    GET_STARTS,
    SET_START_BYTES,
    SET_STARTS,
    UNAUTHENTICATED_BULK_MAX,
    Oversized,
    RequestParser,
    first_chunk,
    first_line,
    leading_sets,
    lone_command,
    lone_get,
    lone_set,
)
from retinue.resp.protocol.replies import (
    INTERNAL_ERROR,
    LOADING,
    NULLS,
    OK,
    CommandError,
    bulk,
    error,
    read_only,
    refusal,
)
from retinue.resp.replication.psync import PsyncReplica
from retinue.resp.replication.waits import FollowerWait
from retinue.settings import join_address
from retinue.tokens import Role

if TYPE_CHECKING:
    from retinue.resp.connections.scheduler import Scheduler
    from retinue.resp.server import RespServer

log = logging.getLogger("retinue.resp.connection")

# Buffered replies beyond this are sent before the loop iteration ends, and the client must read them before it is
# served further.
OUTPUT_LIMIT_BYTES = 256 << 10

# Backpressure. Above this many requests or bytes in flight, no more input is parsed.
QUEUE_LIMIT = 4096
INPUT_LIMIT_BYTES = 1 << 20

# Reading pauses above this much unparsed input. The last read may have added up to 256 kB.
UNPARSED_LIMIT_BYTES = 32 << 10

# How much input is parsed at once; less while writes cannot start, because parsed requests take ten times the memory.
CHUNK_BYTES, PEEK_BYTES = 8 << 10, 256
# The same for a pipeline of SETs: while other connections wait, and while none does.
SETS_CHUNK_BYTES, SETS_ALONE_BYTES = 64 << 10, 256 << 10

_NO_INPUT = memoryview(b"")
_OVERLOADED = Result(Outcome.NOT_WRITTEN, Reason.OVERLOADED)

# Each access to an enum member costs a lookup, and every command uses these.
_COMMITTED, _READ, _WRITE = Outcome.COMMITTED, Role.READ, Role.WRITE


class RespConnection(ClientState, asyncio.Protocol):
    """One Redis client connection: its buffers, and its requests and replies in flight."""

    # Without slots each connection has its own dict, and a few hundred of them crowd the CPU cache.
    __slots__ = (
        "_blocks_writes",
        "_get_is_alone",
        "_in_turn",
        "_is_idle",
        "_on_set",
        "_protocol_error",
        "_set_is_alone",
        "_set_limit_bytes",
        "_turn_ends_s",
        "backlog",
        "blocked",
        "closed",
        "closing",
        "dirty",
        "follower_wait",
        "input_bytes",
        "input_closed",
        "is_waiting",
        "lane",
        "lone_slot",
        "out",
        "out_bytes",
        "parser",
        "read_paused_at_s",
        "reply_budget",
        "scheduler",
        "slots",
        "transport",
        "turns_in_flight",
        "unparsed",
        "unread_bytes",
        "write_paused",
    )  # fmt: skip

    scheduler: Scheduler
    """The server's scheduler, which gives the connection its turns."""
    transport: asyncio.Transport
    """The socket; set by `connection_made`."""
    follower_wait: FollowerWait | None
    """Set while the client is blocked in `WAIT` or `WAITAOF`."""
    blocked: BlockedCommand | BlockedRead | None
    """Set while it is blocked in a pop or in `XREAD`."""

    # --- requests and replies ---

    unparsed: memoryview
    """Input that waits for a turn."""
    parser: RequestParser
    """Buffers a partial request between reads."""
    backlog: deque[list[bytes]]
    """Parsed requests that have not started, in order."""
    slots: deque[Slot]
    """Replies that are pending, or wait behind a pending one, in request order."""
    lane: Lane
    """The connection's queue of writes in the executor."""
    _blocks_writes: bool
    """Writes must wait for `slots` too, because one of the slots is not ordered by `lane`."""
    out: list[bytes]
    """The output buffer: replies to send at the next flush."""
    out_bytes: int
    """The bytes that `write` has added to `out` since the last send."""
    dirty: bool
    """A flush is scheduled."""

    # --- the fast paths ---

    _is_idle: bool
    """The fast paths are open: nothing is in flight, partly received or paused, and no `MULTI` is open."""
    _set_is_alone: bool
    """The only request in flight is a `SET` on the fast path, which has no slot."""
    _get_is_alone: bool
    """Nothing has happened since a `GET` on the fast path, whose reply is in `out` until the flush."""
    _set_limit_bytes: int
    """A `SET` up to this size cannot be refused for its size or for the client's role."""
    _on_set: Callable[[Result], None]
    """`_finish_set`, bound once instead of for each write."""
    lone_slot: Slot | None
    """The slot of a write that arrived on the idle connection, as long as nothing else has happened."""

    # --- backpressure ---

    is_waiting: bool
    """The connection is in a queue of the scheduler."""
    turns_in_flight: deque[tuple[Slot, int]]
    """For the scheduler: the last slot and the weight of each turn whose writes are in the window."""
    _in_turn: bool
    """Commands start in a turn, not as a lone request."""
    _turn_ends_s: float
    """When the turn ends; never until it has made progress, by a command or a part of a large request."""
    reply_budget: ReplyBudget
    """The memory for the replies of the writes in flight."""
    input_bytes: int
    """Bytes parsed for the requests in flight; an upper bound, reset when none is left."""
    read_paused_at_s: float | None
    """When reading was paused, or the client last consumed replies since; `None` while reading."""
    write_paused: bool
    """The transport's write buffer is full, so no command starts."""
    unread_bytes: int
    """The size of the transport's write buffer at the last `note_progress`."""

    # --- closing ---

    closing: bool
    """No more commands start; the connection closes after the pending replies."""
    input_closed: bool
    """The client has sent EOF; the connection closes after the replies to all that it sent."""
    _protocol_error: bytes
    """The error for malformed input, sent after the pending replies and before closing."""
    closed: bool
    """The connection is gone."""

    def __init__(self, server: RespServer, client_id: int) -> None:
        super().__init__(server, client_id)
        self.scheduler = server.scheduler
        self.follower_wait = self.blocked = None
        self.slots = deque()
        self.backlog = deque()
        self._blocks_writes = False
        self.lone_slot = None
        self.lane = Lane()
        self.out = []
        self.out_bytes = 0
        self.dirty = False
        self.closed = False
        self.closing = False
        self.input_closed = False
        self.write_paused = False
        self.input_bytes = 0
        self.read_paused_at_s = None
        self.unread_bytes = 0
        self.unparsed = _NO_INPUT
        self.is_waiting = self._in_turn = False
        self._turn_ends_s = math.inf
        self.turns_in_flight = deque()
        self.reply_budget = ReplyBudget()
        self._protocol_error = b""
        self._is_idle, self._set_is_alone, self._get_is_alone = True, False, False
        self._on_set = self._finish_set
        self.parser = RequestParser(self.limits.argument_bytes, self.limits.request_bytes)
        self.reset()

    def set_role(self, role: Role) -> None:
        """Set the client's role, and the request size limits that depend on it."""
        self.role = role
        self.parser.unauthenticated = role is Role.PUBLIC
        self._set_limit_bytes = self.limits.small_request_bytes if role >= _WRITE else 0

    # --- transport callbacks ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Accept the connection, or refuse it at `max_connections`."""
        self.transport = transport = cast(asyncio.Transport, transport)
        self.address = _address(transport.get_extra_info("peername"))
        self.local_address = _address(transport.get_extra_info("sockname"))
        transport.set_write_buffer_limits(OUTPUT_LIMIT_BYTES)
        if not self.server.admit(self):
            transport.write(error("ERR max number of clients reached"))
            transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        """Release the connection's state. Writes that it has submitted continue."""
        self.closed = True
        self._is_idle = self._set_is_alone = False
        self.lone_slot = None
        del self._on_set  # Break the reference cycle, so that the connection is freed without the GC.
        self._unblock()
        if self.psync_replica is not None:
            self.psync_replica.end()
        self.discard()
        self.drop_subscriptions()
        self.slots.clear()
        self.backlog.clear()
        self.out.clear()
        self.unparsed = _NO_INPUT
        self.server.spools.drop(self.id)
        self.scheduler.release(self)
        self.server.forget(self)

    def data_received(self, data: bytes) -> None:
        """Handle input. On an idle connection this is the fast path of `SET`, `GET`, and any other lone request."""
        server = self.server
        if not self._is_idle:
            self._process(data)
        elif (start := data[:SET_START_BYTES]) not in SET_STARTS:
            if start not in GET_STARTS or (key := lone_get(data)) is None:
                self._process_lone(data)
            elif not (self._try_get(key) or self._begin([b"GET", key])):
                self._process(data)
        elif (size_bytes := len(data)) > self._set_limit_bytes or (pair := lone_set(data)) is None:
            self._process(data)
        elif self.node.try_put(self.view.database.prefix + pair[0], pair[1], size_bytes, self._on_set):
            self._is_idle, self._set_is_alone = False, True
            self.last_command = "set"
            server.calls["set"] += 1
        else:
            self._process(data)

    def _try_get(self, raw_key: bytes) -> bool:
        """The fast path of a lone `GET`. False if it fails, must wait, or finds no short string."""
        if self.role < _READ or self.node.is_syncing():
            return False
        view, is_usual = self.view, raw_key and raw_key.isascii() and raw_key[0] != MARK_BYTE
        try:
            row = view.find(view.database.prefix + raw_key.decode() if is_usual else view.name_of(raw_key))
        except CommandError:
            return False
        if row is None:
            reply = NULLS[self.protocol]
        elif len(row.value) < LARGE_BYTES and row.encoding < HASH:
            reply = bulk(row.value)
        else:
            return False
        self.last_command = "get"
        self.server.calls["get"] += 1
        self.out.append(reply)
        self._is_idle, self._get_is_alone = False, True
        self.server.schedule_flush(self)  # Sent at once, each reply would wake the client, which costs more CPU.
        return True

    def _process_lone(self, data: bytes) -> None:
        """If `data` is one small request, start it without the parser. A write's reply may then skip the flush."""
        arguments = lone_command(data) if len(data) <= self._set_limit_bytes else None
        self._is_idle = False
        if arguments is None:
            self._process(data)
        elif (increment := increment_of(self, arguments)) is not None and self.node.try_update(increment):
            self.lone_slot = increment
            self.last_command = name = "incr" if len(arguments) == 2 else "incrby"
            self.server.calls[name] += 1
        elif self.scheduler.left_s <= 0 or not self._begin_lone(arguments):
            self._process(data)
        elif not self.dirty and len(self.slots) == 1 and type(self.slots[0]) is not DeferredSlot:
            self.lone_slot = self.slots[0]
        else:
            self.schedule_flush()

    def _begin_lone(self, arguments: list[bytes]) -> bool:
        """Like `_begin`, at the cost of the scheduler's budget: a small request may be a lot of work."""
        begun_s = time.monotonic()
        has_begun = self._begin(arguments)
        self.scheduler.charge(begun_s)
        return has_begun

    def reply_now(self, reply: bytes, version: int) -> None:
        """Send the reply of `lone_slot` immediately; the connection is idle again."""
        self.lone_slot, self._is_idle = None, True
        if self.slots:
            self.slots.clear()
        if version > self.written_version:
            self.written_version = version
        if not self.transport.is_closing():
            self.transport.write(reply)

    def _process(self, data: bytes) -> None:
        """Add `data` to the unparsed input, and ask for a turn."""
        if self.closing or self.closed:
            return
        self._close_fast_paths()
        if self.unparsed and (self.write_paused or self.id in self.server.spools):
            self.server.spools.add(self.id, data)
            self._pause_reading()
            return
        self.unparsed = memoryview(b"".join((self.unparsed, data)) if self.unparsed else data)
        if not self.backlog:
            self.scheduler.serve(self)
        if len(self.unparsed) > UNPARSED_LIMIT_BYTES:
            self._pause_reading()

    def _close_fast_paths(self) -> None:
        """Close the fast paths until `flush` finds the connection idle. A lone write in flight gets the first slot."""
        if self.lone_slot is not None and not self.slots:  # It is in no lane.
            self._blocks_writes = True
            self.slots.append(self.lone_slot)
        self._is_idle, self._get_is_alone, self.lone_slot = False, False, None
        if self._set_is_alone:
            assert not self.slots
            self._set_is_alone = False
            self._blocks_writes = True
            self.slots.append(Slot(self))

    def _finish_set(self, result: Result) -> None:
        """Reply to a `SET` on the fast path: immediately, if it is committed and still alone."""
        if result.outcome is _COMMITTED and self._set_is_alone:
            self._is_idle, self._set_is_alone = True, False
            self.written_version = result.version  # All earlier writes completed before this one started.
            if not self.transport.is_closing():
                self.transport.write(OK)
        elif not self.closed:
            self._close_fast_paths()
            self.slots[0].resolve(result)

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
        self._close_fast_paths()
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
            self.read_paused_at_s = time.monotonic()
        if self.write_paused:
            self._pause_reading()  # The spools may have room again.

    @property
    def buffered_bytes(self) -> int:
        """Memory held for the client: requests in flight, queued commands, and pending and unread replies.

        Unparsed input does not count: it has a bound for each connection, and a client must not be closed for waiting.
        """
        unread_bytes = 0 if self.closed else self.transport.get_write_buffer_size()
        return self.input_bytes + self.transaction.buffered_bytes + self.reply_budget.held_bytes + unread_bytes

    @property
    def has_request(self) -> bool:
        """Whether a request is arriving, waiting or running."""
        return bool(self.backlog or self.unparsed) if self.transaction.begun else not self._is_idle

    @property
    def is_reset(self) -> bool:
        """Whether the client has reset the connection. The event loop does not notice that while reading is paused."""
        raw = None if self.transport.is_closing() else self.transport.get_extra_info("socket")
        return raw is not None and raw.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) != 0

    def _pause_reading(self) -> None:
        """Start the idle timeout, and read no more, unless the client may be sending a long pipeline (`spool.py`)."""
        if self.transport.is_closing():
            return
        if self.read_paused_at_s is None:
            self.read_paused_at_s = time.monotonic()
        if self.write_paused and self.role >= _READ and self.server.spools.has_room and not self.input_closed:
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    # --- turns ---

    def take_turn(self, ends_s: float) -> None:
        """Parse and start commands until `ends_s`, or until one must wait. Only the scheduler calls this."""
        backlog, self._in_turn = self.backlog, True
        while not self.closed:
            while backlog and self._begin(backlog[0]):
                self._turn_ends_s = ends_s
                # Closing the connection empties the backlog.
                if backlog:
                    backlog.popleft()
            if self.closing or self.parser.error:
                self.unparsed = _NO_INPUT
            if backlog or not self.unparsed or not self._parse_chunk(ends_s):
                break
        self._in_turn, self._turn_ends_s = False, math.inf
        if self.parser.foreign and not self.transport.is_closing():
            # A cross-protocol request from a browser, or a client that expects TLS: none of it may run as a command.
            log.warning("a client at %s speaks %s on the Redis port: closed", self.address, self.parser.foreign)
            self.closing = True
            self.transport.abort()
        if self.read_paused_at_s is not None and not self.write_paused:
            self.read_paused_at_s = time.monotonic()
            self._resume_reading()
        if not (self.slots or backlog or self.unparsed):
            self.schedule_flush()

    def _parse_chunk(self, ends_s: float) -> bool:
        """Take a chunk of the unparsed input: into the backlog, or as a pipeline of SETs. False if it must wait."""
        scheduler, parser = self.scheduler, self.parser
        if not self.slots:
            self.input_bytes = parser.buffered_bytes
        elif len(self.slots) > QUEUE_LIMIT or self.input_bytes > INPUT_LIMIT_BYTES:
            return False
        if time.monotonic() > self._turn_ends_s:
            scheduler.wait_for_time(self)
            return False
        if self._is_at_set() and not scheduler.is_stalled:
            # Unparsed, they can still take the fast path when the wait is over.
            if self.slots and (self._blocks_writes or scheduler.is_contended):
                return False
            if scheduler.allowance <= 0:
                scheduler.wait_for_window(self)
                return False
            if not self.slots and self._begin_sets():
                return True
        size_bytes = CHUNK_BYTES if scheduler.allowance > 0 or self._turn_ends_s < math.inf else PEEK_BYTES
        if parser.unauthenticated:  # Each request may be an `AUTH`, which changes the limits of the next one.
            chunk = first_line(self.unparsed, PEEK_BYTES, parser.missing_bytes)
        else:
            chunk = first_chunk(self.unparsed, size_bytes, parser.missing_bytes)
        self._consume(len(chunk))
        parser.bulk_limit, parser.request_limit = self.limits.argument_bytes, self.limits.request_bytes
        self.backlog += parser.feed(chunk)
        if not self.backlog:
            self._turn_ends_s = ends_s
        if parser.error:
            # Send the error after the replies to earlier requests, and close.
            self._protocol_error = error(f"ERR {parser.error}")
        return True

    def _is_at_set(self) -> bool:
        """Whether the unparsed input begins with a `SET` that would be submitted."""
        if bytes(self.unparsed[:SET_START_BYTES]) not in SET_STARTS or self.parser.buffered_bytes:
            return False
        return self.role >= _WRITE and not (self.transaction.begun or self.write_paused)

    def _begin_sets(self) -> bool:
        """The fast path for a chunk of `SET`s; false if the input begins with anything else."""
        scheduler = self.scheduler
        size_bytes = min(SETS_CHUNK_BYTES if scheduler.is_contended else SETS_ALONE_BYTES, self._set_limit_bytes)
        sets = leading_sets(bytes(self.unparsed[:size_bytes]), min(scheduler.allowance, WINDOW))
        if not sets or not self._try_sets(sets):
            return False
        scheduler.allowance -= len(sets)
        self._consume(sum([each[2] for each in sets]))
        self.last_command = "set"
        self.server.calls["set"] += len(sets)
        return True

    def _consume(self, size_bytes: int) -> None:
        """Count the first bytes of the unparsed input as in flight."""
        self.unparsed = self.unparsed[size_bytes:] or _NO_INPUT
        if self.id in self.server.spools and not self.unparsed:
            self.unparsed = memoryview(self.server.spools.take(self.id))
        self.input_bytes += size_bytes
        if self.input_bytes > OUTPUT_LIMIT_BYTES:
            self.server.track_buffered(size_bytes)

    # --- requests ---

    def _begin(self, arguments: list[bytes]) -> bool:
        """Start a command; false if it must wait for earlier replies, or for the scheduler."""
        if self.closing or self.write_paused:
            return self.closing
        transaction = self.transaction
        try:
            if type(arguments) is Oversized or self.input_bytes > self.limits.small_request_bytes:
                check_request(self, arguments)
            command = find(self, arguments)
            if transaction.begun and command.queued:
                self._queue(command, arguments)
                return True
        except CommandError as refused:
            self._refuse(arguments[0], str(refused))
            return True
        try:
            if (self.slots and self._blocks_writes) if command.role is _WRITE else not self._may_read():
                return False
            may_write = command.role is _WRITE or (transaction.begun and command.name == "exec" and transaction.writes)
            if may_write and not self._admit(command, arguments):
                return False
            self.last_command = command.name
            result = command.run(self, arguments)
            if isinstance(result, bytes):
                self.write(result)
            elif type(result) is Blocking:
                self._begin_blocking(result)
            elif not may_write and isinstance(result, Atomic):
                self.write(Draft(self).run(result.work)[0])
            elif result is not None:
                self._begin_write(result)
        except CommandError as refused:
            self.send_reply(error(str(refused)))
        except Exception:
            log.exception("the command %s failed", command.name)
            self.send_reply(error(INTERNAL_ERROR))
        self.server.calls[command.name] += 1
        return True

    def _admit(self, command: CommandSpec, arguments: list[bytes]) -> bool:
        """Take a write's share of the window and of the reply budget; false if it must wait. Raises `CommandError`."""
        scheduler, budget = self.scheduler, self.reply_budget
        if not self.slots:
            budget.reset()
        elif budget.is_used_up:
            return False
        reply_bytes = budget.estimate(self.view, arguments[1]) if returns_value(command, arguments) else 0
        if not self._in_turn:
            return reply_bytes < WEIGHT_BYTES and self.transaction.buffered_bytes < WEIGHT_BYTES
        if scheduler.allowance <= 0:
            if not scheduler.is_stalled:
                scheduler.wait_for_window(self)
                return False
            if command.name == "exec":
                self.transaction.note_refusal()
                self.discard()
            self.has_failed_write = True
            raise CommandError(refusal(self.node, _OVERLOADED)[1:-2].decode())
        size_bytes = sum(map(len, arguments))
        budget.reserve(size_bytes, reply_bytes)
        if command.name == "exec":
            scheduler.allowance -= self.transaction.argument_count // 2 + 1
            size_bytes = self.transaction.buffered_bytes
        else:
            scheduler.allowance -= 1 if len(arguments) < 4 else len(command.keys_in(arguments))
        scheduler.allowance -= (size_bytes + reply_bytes) // WEIGHT_BYTES
        return True

    def _refuse(self, name: bytes, reason: str) -> None:
        """Reply to a command that can neither run nor be queued. It fails a transaction; a refused EXEC ends it."""
        if name.lower() == b"exec":
            self.discard()
            reason = f"EXECABORT Transaction discarded because of: {reason.removeprefix('ERR ')}"
        self.transaction.failed = self.transaction.begun
        self.send_reply(error(reason))

    def _queue(self, command: CommandSpec, arguments: list[bytes]) -> None:
        """Queue a command for EXEC. Raises `CommandError` if that is not possible, which aborts the transaction."""
        if not command.in_multi:
            raise CommandError(f"ERR {command.name.upper()} is not possible inside MULTI")
        replica = self.node.replica
        if command.role is _WRITE and replica.leadership is None:
            raise CommandError(LOADING if replica.is_candidate else read_only(self.node))
        buffered_bytes = self.transaction.buffered_bytes
        self.transaction.add(
            command, arguments, self.limits.transaction_bytes if self.role else UNAUTHENTICATED_BULK_MAX
        )
        self.server.track_buffered(self.transaction.buffered_bytes - buffered_bytes)
        self.send_reply(b"+QUEUED\r\n")

    def _may_read(self) -> bool:
        """Whether a read may run: no reply is pending, the visible state is durable, and the turn is not over."""
        if self.slots:
            return False
        if self.node.is_syncing():
            self.scheduler.wait_for_disk(self)
            return False
        if self._in_turn and time.monotonic() > self._turn_ends_s:
            self.scheduler.wait_for_time(self)
            return False
        return True

    def _begin_write(self, write: Changes | KeySteps | Atomic | FlushAll) -> None:
        """Submit a write to the executor, behind the earlier ones of this connection."""
        self._blocks_writes = False
        if isinstance(write, KeySteps):
            self._refuse_unrecovered()
            if len(write.keys) == 1:
                self._submit(StepsCommand(self, write.keys, write.step, write.needs_string))
            else:
                self._submit(StepsCommand(self, list(dict.fromkeys(write.keys)), write.step))
        elif isinstance(write, tuple):
            self._begin_puts(write)
        elif isinstance(write, Atomic):
            self._refuse_unrecovered()
            if type(write) is Repeated:
                self._blocks_writes = True
                self._submit(RepeatedCommand(self, write))
            else:
                self._submit(AtomicCommand(self, write))
        else:
            self.slots.append(Slot(self))
            self._blocks_writes = True
            self.node.submit_flush(self.lane, self.slots[-1].resolve, write.database)

    def _begin_blocking(self, blocking: Blocking) -> None:
        """Submit a blocking command; all later ones wait for it."""
        self._refuse_unrecovered()
        leadership = self.node.replica.leadership
        if blocking.read is not None and (leadership is None or not leadership.able or leadership.transfer.transferee):
            self.blocked = BlockedRead(self, blocking, blocking.read)
            return
        blocked = self.blocked = BlockedCommand(self, blocking)
        self.slots.append(blocked)
        self._blocks_writes = True
        blocked.begin(self.lane, blocking)

    def _begin_puts(self, write: Changes) -> None:
        if len(write) > 1 or len(self.backlog) > 1 or self.slots or self.unparsed:
            self._submit(PutCommand(self, write))
        elif len(write[0].value) >= LARGE_BYTES:
            slot = Slot(self)
            self.slots.append(slot)
            self.node.submit_alone(self.lane, write, slot.resolve)
        elif not self._try_put(write[0]):
            self._submit(PutCommand(self, write))

    def _submit(self, command: PutCommand | StepsCommand | AtomicCommand) -> None:
        self.slots.append(command)
        self.node.submit(self.lane, command)

    def _refuse_unrecovered(self) -> None:
        replica = self.node.replica
        if replica.leadership is not None and not replica.leadership.recovered:
            self.has_failed_write = True
            raise CommandError(LOADING)

    def _try_put(self, change: Change) -> bool:
        """The fast path for the only command of this connection. Later writes wait for it."""
        slot, content = Slot(self), content_of(change.value, change.encoding, change.expires_ms)
        if not self.node.try_put(change.key, content, put_bytes(change), slot.resolve):
            return False
        self.slots.append(slot)
        self._blocks_writes = True
        return True

    def _try_sets(self, sets: list[tuple[str, str | RichValue, int]]) -> bool:
        """The fast path for `SET`s that have nothing before them. They share a slot, and later writes wait for it."""
        slot = Slot(self)
        if prefix := self.view.database.prefix:
            sets = [(prefix + key, content, size_bytes) for key, content, size_bytes in sets]
        if not self.node.try_put_all(sets, partial(slot.resolve, count=len(sets))):
            return False
        self.slots.append(slot)
        self._blocks_writes = True
        return True

    def execute(self) -> None:
        """Run the transaction, and reply when what it writes has committed."""
        transaction, self.transaction = self.transaction, TransactionState(self.node)
        if transaction.writes:
            self._blocks_writes = transaction.selects
            self._submit(ExecCommand(self, transaction))
        else:
            try:
                self.write(Draft(self).run(transaction.run)[0])
                transaction.keep_database(self)
            finally:
                transaction.unwatch()

    def defer_reply(self) -> Slot:
        """Reserve the slot of a deferred reply; later commands wait for it."""
        slot = DeferredSlot(self)
        self.slots.append(slot)
        self._blocks_writes = True
        return slot

    def start_task(self, task: ReplyTask) -> None:
        """Reply with the result of a long-running task; other clients are served meanwhile."""
        self.server.start_task(self.defer_reply(), task)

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

    # --- replies ---

    def send_reply(self, reply: bytes) -> None:
        """Send a reply after all earlier ones."""
        if self.slots:
            self.slots.append(Slot(self, reply))
            self.schedule_flush()
        else:
            self.write(reply)

    def write(self, reply: bytes) -> None:
        """Send this next, even if earlier replies are still pending."""
        self.out.append(reply)
        self.out_bytes += len(reply)
        if self.out_bytes > OUTPUT_LIMIT_BYTES:
            self._send()
        elif not self.dirty:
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
        self.server.pubsub.drop(self)

    def schedule_flush(self) -> None:
        """Flush at the end of this loop iteration."""
        if not self.dirty and not self.closed:
            self._close_fast_paths()
            self.dirty = True
            self.server.schedule_flush(self)

    def flush(self) -> None:
        """Send the replies that are ready, in order, and start the commands that waited for them."""
        if self._get_is_alone:
            self._is_idle, self._get_is_alone = True, False
            if not self.transport.is_closing():
                self.transport.write(b"".join(self.out))
            self.out.clear()
            return
        self.dirty = False
        slots, out = self.slots, self.out
        while slots and (reply := slots[0].reply) is not None:
            out.append(reply)
            slots.popleft()
        if out:
            self._send()
        if self.turns_in_flight:
            self.scheduler.release(self)
        if self.backlog or self.unparsed:
            self.scheduler.serve(self)
        if not slots:
            self.reply_budget.held_bytes = 0
            if not self.backlog:
                self.input_bytes = self.parser.buffered_bytes
        if self.read_paused_at_s is not None:
            self._resume_reading()
        if not (slots or self.backlog or out or self.unparsed):
            self.has_failed_write = False
            self._end_if_done()
            self._is_idle = not (
                self.input_bytes or self.write_paused or self.dirty or self.closing or self.transaction.begun
            )

    def _resume_reading(self) -> None:
        """Resume reading if the client has read its replies and little input waits."""
        if not self.write_paused and len(self.unparsed) <= UNPARSED_LIMIT_BYTES and self.id not in self.server.spools:
            self.read_paused_at_s = None
            if not self.transport.is_closing():
                self.transport.resume_reading()

    def _end_if_done(self) -> None:
        """Close the connection if that is due. Called when no request is in flight."""
        if self._protocol_error:
            self.out.append(self._protocol_error)
            self._protocol_error = b""
            self.closing = True
            self._send()
        if self.closing or self.input_closed:
            self.transport.close()

    def _send(self) -> None:
        data = b"".join(self.out)
        self.out.clear()
        self.out_bytes = 0
        if self.closed or self.transport.is_closing():
            return
        try:
            self.transport.write(data)
        except (OSError, RuntimeError):
            # uvloop raises if the client has closed the connection; `connection_lost` follows.
            self.transport.abort()


def _address(name: object) -> str:
    """An address as `CLIENT LIST` shows it."""
    return join_address(*name[:2]) if isinstance(name, tuple) else ""
