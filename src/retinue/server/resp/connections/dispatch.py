"""Starting one request: it is refused, queued for `EXEC`, run as a read, or submitted to the connection's lane.

Commands take effect in arrival order. The lane keeps that order, so its commands start without waiting for each other,
and share log entries. These are the writes, the transactions that write, and short reads between them. Any other
command starts once all earlier ones have their replies, unless it needs no state.
"""

import logging
from functools import partial
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING

import msgspec

from retinue.core.events import Outcome, Reason, Result
from retinue.node.work import BYTES_PER_ITEM
from retinue.plumbing import clock
from retinue.plumbing.settings import KEY_LIMIT_BYTES
from retinue.server.resp.commands import WRITE_NAMES
from retinue.server.resp.commands.table import WRITE, CommandSpec, Work, find
from retinue.server.resp.connections.read_gate import pass_gate
from retinue.server.resp.connections.reply_estimates import read_estimate, transaction_estimate, write_estimate
from retinue.server.resp.connections.slots import Slot
from retinue.server.resp.execution.atomic import AtomicCommand, PipelinedRead, RepeatedCommand
from retinue.server.resp.execution.blocking import BlockedCommand, BlockedRead, Blocking
from retinue.server.resp.execution.draft import Atomic, Draft, Repeated
from retinue.server.resp.execution.transactions import ExecCommand, TransactionState
from retinue.server.resp.execution.writes import FlushAll, PutCommand, ReadModifyWrite, ReadModifyWriteCommand
from retinue.server.resp.protocol.parser import ARGUMENT_OVERHEAD_BYTES, UNAUTHENTICATED_BULK_MAX, Oversized
from retinue.server.resp.protocol.replies import INTERNAL_ERROR, LOADING, CommandError, error, read_only, refusal
from retinue.server.resp.slowlog import UNTIL_REPLY
from retinue.server.resp.unknown_commands import record_refused

if TYPE_CHECKING:
    from retinue.server.resp.connections.connection import RespConnection
    from retinue.server.resp.connections.leader_end import LeaderEnd

log = logging.getLogger(__name__)

CHUNK_END = 16
"""The number of parsed requests below which a read in a pipeline assumes that the unparsed input has a write.

This matters because a read joins the lane only if a write follows it.
"""

_NEED_NO_STATE = ("ping", "echo")
"""The commands whose replies depend on no write.

They may start while earlier writes of their connection are pending, and a circuit need not record their replies.
"""
_PUSHES = frozenset((b"lpush", b"rpush", b"lpushx", b"rpushx", b"zadd", b"sadd", b"xadd", b"publish"))
"""The commands that add jobs or messages. Outside a transaction, their arguments are held to `value_limit_bytes`.

A worker that puts a job back may exceed that limit, because it wraps the job in data of its own
(`StepLimits.returnable_bytes`). These commands come from producers, who get no such allowance.
"""


def start(connection: RespConnection, arguments: list[bytes]) -> bool:
    """Start a request; false if it must wait for earlier replies, or for the scheduler."""
    if connection.closing or connection.write_paused:
        return connection.closing
    transaction = connection.transaction
    try:
        if type(arguments) is Oversized or connection.requests.in_flight_bytes > connection.limits.small_request_bytes:
            _check_size(connection, arguments)
        command = find(connection, arguments)
        if transaction.begun and command.queued:
            _queue(connection, command, arguments)
            return True
        is_gated = command.role is not WRITE and _is_gated(connection, command)
    except CommandError as refused:
        _refuse(connection, arguments[0], str(refused))
        return True
    if is_gated or (connection.slots and _waits_for_replies(connection, command)):
        return False
    slots, earlier, begun_s, proxied = connection.slots, len(connection.slots), clock.node_s(), connection.proxied
    try:
        if command.role is WRITE or (transaction.writes and command.name == "exec"):
            if (proxied is not None and proxied.pauses_write()) or not _admit_write(connection, command, arguments):
                return False
            connection.last_command = command.name
            _submit(connection, command.run(connection, arguments))
        elif proxied is not None and command.reads_keyspace and proxied.is_recorded:
            connection.last_command = command.name
            connection.send_reply(proxied.replay() or b"")
        elif command.name == "multi" or (command.name in _NEED_NO_STATE if slots else _may_read(connection)):
            connection.last_command = command.name
            if proxied is not None and command.name != "multi" and not slots:
                proxied.note_unrecorded()
            if isinstance(work := command.run(connection, arguments), bytes):
                connection.send_reply(work)
            elif work is not None:
                _run_read(connection, work)
        elif not (connection.slots and _submit_read(connection, command, arguments)):
            return False
    except CommandError as refused:
        connection.send_reply(error(str(refused)))
    except Exception:
        log.exception("the command %s failed", command.name)
        connection.send_reply(error(INTERNAL_ERROR))
    connection.server.calls[command.name] += 1
    work_s = clock.node_s() - begun_s
    if len(slots) > earlier and (slot := slots[-1]).reply is None:
        slot.origin = command, arguments, transaction, begun_s
        slot.work_s += work_s
    elif work_s >= connection.slowlog.threshold_s:
        connection.slowlog.add(connection, (command, arguments, transaction, begun_s), work_s)
    return True


def _check_size(connection: RespConnection, arguments: list[bytes]) -> None:
    """Check the size of a request and of its arguments. Raises `CommandError` if one exceeds a limit."""
    limits = connection.limits
    if isinstance(arguments, Oversized) and arguments.is_too_long:
        raise CommandError(
            f"ERR a request has at most {limits.request_bytes} bytes, and each argument counts "
            f"{ARGUMENT_OVERHEAD_BYTES} more than its size. Nothing was written: send fewer at once, or "
            f"raise {limits.setting_of(limits.request_bytes)} on every node."
        )
    limit_bytes = max(limits.value_bytes, KEY_LIMIT_BYTES)
    is_push = not connection.transaction.begun and arguments[0].lower() in _PUSHES
    if isinstance(arguments, Oversized) or (is_push and max(map(len, arguments)) > limit_bytes):
        raise CommandError(f"ERR an argument has at most {limit_bytes} bytes (value_limit_bytes)")
    connection.view.expect(len(arguments) // 2)


def _refuse(connection: RespConnection, name: bytes, reason: str) -> None:
    """Reply to a command that can neither run nor be queued. It fails a transaction; a refused EXEC ends it."""
    if name.lower() == b"exec":
        connection.discard()
        reason = f"EXECABORT Transaction discarded because of: {reason.removeprefix('ERR ')}"
    connection.transaction.failed = connection.transaction.begun
    connection.send_reply(error(reason))


def _waits_for_replies(connection: RespConnection, command: CommandSpec) -> bool:
    """Whether a command may start only after the pending replies of its connection."""
    transaction = connection.transaction
    avoids_rewind = (transaction.buffered_bytes or connection.requests.is_rewound) and not transaction.begun
    return connection.has_barrier or bool(avoids_rewind and command.role is not WRITE)


def _queue(connection: RespConnection, command: CommandSpec, arguments: list[bytes]) -> None:
    """Queue a command for EXEC. Raises `CommandError` if that is not possible, which aborts the transaction."""
    if not command.in_multi:
        record_refused(connection, command.title, "transaction")
        raise CommandError(f"ERR {command.title} is not possible inside MULTI")
    replica = connection.node.replica
    if command.role is WRITE and replica.leadership is None:
        raise CommandError(LOADING if replica.is_candidate else read_only(connection.node))
    limit_bytes = connection.limits.transaction_bytes if connection.role else UNAUTHENTICATED_BULK_MAX
    connection.server.track_buffered(connection.transaction.add(command, arguments, limit_bytes))
    connection.server.calls[command.name] += 1
    connection.send_reply(b"+QUEUED\r\n")


# --- reads ---


def _is_gated(connection: RespConnection, command: CommandSpec) -> bool:
    """Whether a command that shows keys without writing must wait until the node may read. Raises `CommandError`."""
    if command.name == "exec":
        shows_keys = connection.transaction.begun and not connection.transaction.writes
    else:
        shows_keys = command.reads_keyspace or command.may_write
    return shows_keys and not (connection.node.may_read(unless_stale=True) or pass_gate(connection))


def _may_read(connection: RespConnection) -> bool:
    """Whether a read may run now: all that it could see is durable, and the connection's turn has time left.

    If not, the connection is queued in the scheduler for another turn.
    """
    if connection.node.is_syncing():
        connection.scheduler.wait_for_disk(connection)
        return False
    if clock.node_s() > connection.scheduler.turn_ends_s:
        connection.scheduler.wait_for_time(connection)
        return False
    return True


def _run_read(connection: RespConnection, work: Work) -> None:
    if isinstance(work, TransactionState):
        work.run_reads(connection)
    elif type(work) is Atomic:
        reply, _ = Draft(connection).run(work.work)
        connection.send_reply(reply)
    else:
        _submit(connection, work)  # `XREAD BLOCK` waits as a blocking pop does.


def _submit_read(connection: RespConnection, command: CommandSpec, arguments: list[bytes]) -> bool:
    """Put a short read between two writes into the lane. False if it must wait for the earlier replies instead."""
    budget, scheduler, backlog = connection.reply_budget, connection.scheduler, connection.requests.backlog
    node, earlier = connection.node, connection.lane.commands
    if not (command.reads_keyspace and earlier) or scheduler.allowance <= 0 or node.replica.leadership is None:
        return False
    # Messages that are not logged need no entry, but a read of the open batch would tie them to one.
    if not (any(map(attrgetter("keys"), reversed(earlier))) or node.circuits.logs_messages):
        return False
    # The reads behind the last write lose nothing by waiting, and cost less outside the lane.
    is_end_of_chunk = len(backlog) < CHUNK_END and connection.requests.unparsed
    if not is_end_of_chunk and WRITE_NAMES.isdisjoint(map(bytes.lower, map(itemgetter(0), backlog))):
        return False
    read = PipelinedRead(connection, command, arguments)
    if not budget.has_room_for(reply_bytes := read_estimate(connection, command, arguments, read.keys)):
        # The budget has no room before the last reply, so the barrier saves further trials.
        connection.has_barrier = True
        return False
    budget.reserve(0, reply_bytes)
    budget.can_rewind = True
    scheduler.allowance -= (len(read.keys) or 1) + reply_bytes // BYTES_PER_ITEM
    if (proxied := connection.proxied) is not None:
        proxied.circuit.positions[read] = proxied.position
    connection.add_slot(read, is_barrier=False)
    node.submit(connection.lane, read, is_limited=False)
    return True


# --- writes ---


def _admit_write(connection: RespConnection, command: CommandSpec, arguments: list[bytes]) -> bool:
    """Count a write against the limits on writes in flight and on the memory of its connection's pending replies.

    Returns false if the write must wait. Raises `CommandError`.
    """
    scheduler, budget, transaction = connection.scheduler, connection.reply_budget, connection.transaction
    reply_bytes = write_estimate(connection, command, arguments)
    if not scheduler.in_turn:
        return reply_bytes < BYTES_PER_ITEM
    if connection.slots and scheduler.allowance <= 0 and (budget.can_rewind or transaction.begun):
        return False  # Wait, because a rewind could not undo a refusal.
    if transaction.begun:
        items, size_bytes = transaction.argument_count // 2 + 1, transaction.buffered_bytes
        if connection.slots:
            reply_bytes = transaction_estimate(connection)
    else:
        items, size_bytes = 1 if len(arguments) < 4 else len(command.keys_in(arguments)), sum(map(len, arguments))
    if connection.slots and not budget.has_room_for(reply_bytes):
        connection.has_barrier = True
        return False
    if scheduler.allowance <= 0:
        if not scheduler.is_stalled:
            scheduler.wait_for_window(connection)
            return False
        if connection.proxied is not None:
            connection.proxied.circuit.cut()
            return False
        if transaction.begun:
            transaction.note_refusal()
            connection.discard()
        connection.has_failed_write = True
        reply = refusal(connection.node, Result(Outcome.NOT_WRITTEN, Reason.OVERLOADED))
        raise CommandError(reply.decode().removeprefix("-").rstrip())
    budget.reserve(size_bytes, reply_bytes)
    scheduler.allowance -= items + (size_bytes + reply_bytes) // BYTES_PER_ITEM
    return True


def _submit(connection: RespConnection, work: Work) -> None:
    """Give a write to the executor, behind the earlier commands of this connection. Raises `CommandError`."""
    node, is_barrier = connection.node, False
    leadership = node.replica.leadership
    if (proxied := connection.proxied) is not None and (work := _unless_recorded(connection, proxied, work)) is None:
        return
    if leadership is not None and not leadership.recovered and isinstance(work, (Atomic, ReadModifyWrite)):
        connection.has_failed_write = True
        raise CommandError(LOADING)
    command: AtomicCommand | ReadModifyWriteCommand | PutCommand
    if type(work) is Atomic:
        command = AtomicCommand(connection, work)
    elif type(work) is ReadModifyWrite:
        command = ReadModifyWriteCommand(connection, work)
    elif type(work) is tuple:
        if len(work) == 1 and connection.try_lone_put(work[0]):
            return
        command = PutCommand(connection, work)
    elif type(work) is TransactionState:
        command, is_barrier = ExecCommand(connection, work), work.concerns_client
        connection.reply_budget.can_rewind = len(connection.slots) > 0
    elif type(work) is Repeated:
        command, is_barrier = RepeatedCommand(connection, work), True
    elif type(work) is Blocking:
        if work.read is not None and (leadership is None or not leadership.able or leadership.transfer.transferee):
            connection.blocked = BlockedRead(connection, work, work.read)
        else:
            BlockedCommand(connection, work).begin(work)
        return
    else:
        assert isinstance(work, FlushAll), "a write command returns no reply"
        connection.add_slot(slot := Slot(connection), is_barrier=True)
        slot.work_s = UNTIL_REPLY
        connection.server.scripts.replicate()
        node.submit_flush(connection.lane, partial(_finish_flush, slot), work.database)
        return
    if proxied is not None:
        proxied.circuit.positions[command] = proxied.circuit.position
    connection.add_slot(command, is_barrier=is_barrier)
    node.submit(connection.lane, command, is_limited=not connection.reply_budget.can_rewind)


def _unless_recorded(connection: RespConnection, proxied: LeaderEnd, work: Work) -> Work:
    """The work to submit for a write that has come through a proxy's circuit.

    If the write has already run on an earlier link, this sends its recorded reply instead, and returns `None`.
    """
    if (reply := proxied.replay()) is not None:
        if isinstance(work, TransactionState):
            work.repeat_client_commands(connection, reply)
        connection.has_failed_write |= reply.startswith(b"-OOM ")
        connection.send_reply(reply)
        return None
    if not isinstance(work, Blocking):
        return work
    if work.pop_reply is not None and (popped := proxied.circuit.unreplayed_pop) is not None:
        connection.send_reply(work.pop_reply(Draft(connection), popped))
        proxied.circuit.unreplayed_pop = None
        return None
    if work.resolved is not None:
        proxied.retry_as = work.resolved()
        connection.write(b"")
    return msgspec.structs.replace(work, timeout_s=proxied.rest_of_timeout_s(work.timeout_s))


def _finish_flush(slot: Slot, result: Result) -> None:
    """Reply to FLUSHALL or FLUSHDB, and replicate the cached Lua scripts again: as in Redis, they outlast a flush."""
    slot.resolve(result)
    slot.connection.server.scripts.replicate()
