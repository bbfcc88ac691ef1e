"""The fast paths: ways around the general route, which is a turn (`pipelines.py`), `dispatch.start` and the lane.

A fast path that declines has changed nothing, and the input takes the next one that fits, or the general route.

| input | condition | route | saves |
|---|---|---|---|
| `GET key` | idle; the value is a short string | `try_get` | parser, turn, dispatch, slot |
| `SET key value` | idle; see `lone_set` | `receive`, `Node.try_put` | parser, turn, dispatch, slot, lane |
| `INCR`, `INCRBY` | idle; see `increment_of` | `_receive_short`, `Node.try_update` | parser, turn, dispatch, lane |
| any other request | idle; at most `LONE_ARGUMENTS` | `_receive_short`, `dispatch.start` | parser, turn |
| several requests | idle; see `whole_requests` | `_receive_short`, a turn | parser |
| a pipeline of `SET`s | no reply is pending | a turn, `try_sets`, `Node.try_put_all` | parser, dispatch, lane |
| a pipeline of `GET`s | no reply is pending; short strings | a turn, `try_gets` | dispatch |
| a put such as `SET EX` | no other request | `dispatch.start`, `try_lone_put`, `Node.try_put` | lane |
| the same, but large | no other request | `dispatch.start`, `try_lone_put`, `Node.submit_alone` | encoding as a batch |

A write that is still alone when it commits also gets its reply without a flush (`states.py`). The routes that save the
dispatch are not timed, so a very low threshold of the slow log closes them.
"""

from functools import partial
from typing import TYPE_CHECKING

from retinue.core.entries import Change, RichValue, content_of
from retinue.core.events import Outcome, Result
from retinue.core.keyspace.collection import HASH
from retinue.core.keyspace.names import MARK_BYTE, MARK_START
from retinue.node.work import WINDOW_ITEMS
from retinue.node.writes.batch import State, put_bytes
from retinue.node.writes.commands import LARGE_BYTES, Writes
from retinue.plumbing import clock
from retinue.server.resp.commands.arithmetic import incr
from retinue.server.resp.commands.table import READ
from retinue.server.resp.connections import dispatch
from retinue.server.resp.connections.slots import DeferredSlot, Slot
from retinue.server.resp.connections.states import IDLE, LONE_GET, LONE_SET, LONE_WRITE, QUEUED
from retinue.server.resp.execution.writes import ReadModifyWrite, ReadModifyWriteCommand
from retinue.server.resp.protocol.parser import SHORT_INPUT_BYTES, Oversized, whole_requests
from retinue.server.resp.protocol.replies import ERROR_BYTE, NULLS, OK, CommandError, bulk
from retinue.server.resp.slowlog import LARGE_WRITE_BYTES, UNTIL_REPLY

if TYPE_CHECKING:
    from retinue.server.resp.connections.connection import RespConnection

LONE_ARGUMENTS = 16

SETS_CHUNK_BYTES, SETS_ALONE_BYTES = 64 << 10, 256 << 10
"""How much of a pipeline of `SET`s is taken at once: while other connections wait, and while none does."""

SizedPut = tuple[str, str | RichValue, int]
"""A key, a value, and the bytes of their request."""

_COMMITTED = Outcome.COMMITTED  # Each access to an enum member costs a lookup.

# --- routes ---


def receive(connection: RespConnection, data: bytes) -> None:
    """Choose the route of input from the socket. This is `RespConnection.data_received`."""
    if connection.state is not IDLE:
        connection.queue_input(data)
    elif (start := data[:SET_START_BYTES]) not in SET_STARTS:
        if start not in GET_STARTS or (key := lone_get(data)) is None or not try_get(connection, key):
            _receive_short(connection, data)
    elif (size_bytes := len(data)) > connection.unchecked_bytes or (pair := lone_set(data)) is None:
        connection.queue_input(data)
    elif connection.node.try_put(connection.view.database.prefix + pair[0], pair[1], size_bytes, connection.on_set):
        connection.state = LONE_SET
        connection.last_command = "set"
        connection.server.calls["set"] += 1
    else:
        connection.queue_input(data)


def finish_set(connection: RespConnection, result: Result) -> None:
    """Reply to a `SET` that `receive` has started on the fast path.

    The reply is sent at once if the write is committed and is still the connection's only request.
    """
    if result.outcome is _COMMITTED and connection.state is LONE_SET:
        connection.state = IDLE
        connection.written_version = result.version  # All earlier writes completed before this one started.
        if not connection.transport.is_closing():
            connection.transport.write(OK)
    elif not connection.closed:
        connection.leave_fast_path()
        connection.slots[0].resolve(result)


def try_get(connection: RespConnection, raw_key: bytes) -> bool:
    """Reply to a `GET` that is the only request of its connection, if the value is a short string."""
    if connection.role < READ or connection.slowlog.closes_fast_paths or connection.node.is_syncing():
        return False
    if not connection.node.may_read(unless_stale=True):
        return False
    view, is_usual = connection.view, raw_key and raw_key.isascii() and raw_key[0] != MARK_BYTE
    try:
        row = view.find(view.database.prefix + raw_key.decode() if is_usual else view.name_of(raw_key))
    except CommandError:
        return False
    if row is not None and (len(row.value) >= LARGE_BYTES or row.encoding >= HASH):
        return False
    connection.state = LONE_GET
    connection.last_command = "get"
    connection.server.calls["get"] += 1
    connection.out.append(NULLS[connection.protocol] if row is None else bulk(row.value))
    connection.server.schedule_flush(connection)  # Sent at once, each reply would wake the client, which costs more.
    return True


def _receive_short(connection: RespConnection, data: bytes) -> None:
    if len(data) > connection.unchecked_bytes or not (requests := whole_requests(data)):
        connection.queue_input(data)
        return
    arguments, scheduler = requests[0], connection.scheduler
    if _INCREMENT_ARITIES.get(arguments[0]) == len(arguments) and len(requests) == 1:
        increment = increment_of(connection, arguments)
        if increment is not None and connection.node.try_update(increment):
            connection.slots.append(increment)
            connection.state, connection.has_barrier = LONE_WRITE, True
            connection.last_command = name = "incr" if len(arguments) == 2 else "incrby"
            connection.server.calls[name] += 1
            return
    connection.state, has_started = QUEUED, False
    if len(requests) == 1 and len(arguments) <= LONE_ARGUMENTS and scheduler.left_s > 0:
        begun_s = clock.node_s()
        has_started = dispatch.start(connection, arguments)
        scheduler.charge(begun_s)  # A short request may be a lot of work.
    if not has_started:
        connection.requests.backlog += requests
        connection.requests.in_flight_bytes = len(data)
        scheduler.serve(connection)
    elif not connection.flush_is_due and len(connection.slots) == 1 and type(connection.slots[0]) is not DeferredSlot:
        connection.state = LONE_WRITE
    else:
        connection.schedule_flush()


def try_sets(connection: RespConnection) -> bool:
    """Start the `SET`s with which the unparsed input begins. They share a slot."""
    scheduler, slot = connection.scheduler, Slot(connection)
    chunk_bytes = min(SETS_CHUNK_BYTES if scheduler.is_contended else SETS_ALONE_BYTES, connection.unchecked_bytes)
    sets = leading_sets(bytes(connection.requests.unparsed[:chunk_bytes]), min(scheduler.allowance, WINDOW_ITEMS))
    if prefix := connection.view.database.prefix:
        sets = [(prefix + key, content, size_bytes) for key, content, size_bytes in sets]
    if not sets or not connection.node.try_put_all(sets, partial(slot.resolve, count=len(sets))):
        return False
    connection.add_slot(slot, is_barrier=True)
    scheduler.allowance -= len(sets)
    connection.requests.consume(sum([size_bytes for _, _, size_bytes in sets]))
    connection.last_command = "set"
    connection.server.calls["set"] += len(sets)
    return True


def try_gets(connection: RespConnection) -> bool:
    """Reply to the `GET`s with which the backlog begins, as long as their values are short strings."""
    backlog, view, proxied = connection.requests.backlog, connection.view, connection.proxied
    if connection.role < READ or connection.slowlog.closes_fast_paths or connection.node.is_syncing():
        return False
    if connection.transaction.begun or connection.closing or (proxied is not None and proxied.circuit.unreplayed):
        return False
    if not connection.node.may_read(unless_stale=True):
        return False
    count, null = 0, NULLS[connection.protocol]
    while backlog and not (connection.slots or connection.write_paused):
        arguments = backlog[0]
        if arguments[0] not in GET_NAMES or len(arguments) != 2 or type(arguments) is Oversized:
            break
        try:
            row = view.find(view.name_of(arguments[1]))
        except CommandError:
            break
        if row is not None and (len(row.value) >= LARGE_BYTES or row.encoding >= HASH):
            break
        backlog.popleft()
        connection.write(null if row is None else bulk(row.value))
        count += 1
    if count:
        connection.last_command = "get"
        connection.server.calls["get"] += count
        if proxied is not None:
            proxied.note_unrecorded()
    return count > 0


def try_lone_put(connection: RespConnection, change: Change) -> bool:
    """Start a put that is the only request of its connection."""
    if connection.slots or len(connection.requests.backlog) > 1 or connection.requests.unparsed:
        return False
    slot, is_large = Slot(connection), len(change.value) >= LARGE_BYTES
    if is_large:
        slot.work_s = UNTIL_REPLY if len(change.value) > LARGE_WRITE_BYTES else 0.0
        connection.node.submit_alone(connection.lane, (change,), slot.resolve)
    else:
        content = content_of(change.value, change.encoding, change.expires_ms)
        if not connection.node.try_put(change.key, content, put_bytes(change), slot.resolve):
            return False
    connection.add_slot(slot, is_barrier=not is_large)
    return True


# --- counters ---

_INCREMENT_ARITIES = {b"INCR": 2, b"incr": 2, b"INCRBY": 3, b"incrby": 3}
_ZERO = ord("0")
_DIGITS = 18
"""The most digits of a small number: the sum of two such numbers fits into 64 bits."""


def _is_small(digits: bytes) -> bool:
    return digits.isdigit() and len(digits) <= _DIGITS and (digits[0] != _ZERO or digits == b"0")


class FastIncrement(ReadModifyWriteCommand):
    """An `INCR` or `INCRBY` on the fast path, where the executor only calls `update` with the current value.

    So it is an `Update` of the executor. If `update` returns `None`, it runs as an ordinary read-modify-write command.
    """

    __slots__ = ("_amount", "_arguments", "key")

    def __init__(self, connection: RespConnection, arguments: list[bytes], amount: int) -> None:
        self.connection = connection
        self.reply, self.work_s = None, 0.0
        self.key = connection.view.database.prefix + arguments[1].decode()
        self.keys = [self.key]
        self.commit_reply = b""
        self._arguments = arguments
        self._amount = amount

    def update(self, value: bytes | None) -> str | None:
        """Return the next value of the counter, or `None` if the current one is not a small number."""
        if value is not None and not _is_small(value):
            return None
        number = f"{int(value or 0) + self._amount}"
        self.commit_reply = f":{number}\r\n".encode()
        return number

    def finish(self, result: Result) -> None:
        """Send the reply: at once, if the increment is committed without an error, and no other request has come."""
        if result.outcome is _COMMITTED and self.connection.state is LONE_WRITE and self.commit_reply[0] != ERROR_BYTE:
            self.connection.reply_now(self.commit_reply, result.version)
        else:
            self.resolve(result, self.commit_reply)

    def run(self, state: State) -> Writes:
        """Run the increment without the fast path, as an ordinary read-modify-write command."""
        work = incr(self.connection, self._arguments)
        assert isinstance(work, ReadModifyWrite)
        self._modify, self._needs_string = work.modify, True
        return super().run(state)


def increment_of(connection: RespConnection, arguments: list[bytes]) -> FastIncrement | None:
    """The fast-path form of an `INCR` or `INCRBY`, if it adds a small natural number to a short ASCII key."""
    if not 0 < len(key := arguments[1]) < _SHORT_BYTES or not key.isascii() or key[0] == MARK_BYTE:
        return None
    if len(arguments) == 2:
        return FastIncrement(connection, arguments, 1)
    return FastIncrement(connection, arguments, int(arguments[2])) if _is_small(arguments[2]) else None


# --- recognizers: they look header lines up, which is faster than parsing their numbers ---

_SHORT_BYTES = 1000

# `SET key value` as text: the possible prefixes before a key of each size, and the header of a value of each size.
SET_STARTS = (b"*3\r\n$3\r\nSET\r\n", b"*3\r\n$3\r\nset\r\n")
_SET_HEADS = [[f"{start.decode()}${size}" for start in SET_STARTS if size] for size in range(_SHORT_BYTES)]
_VALUE_HEADS = [f"${size}" for size in range(_SHORT_BYTES)]
SET_START_BYTES = len(SET_STARTS[0])
_SET_LINES = 7

GET_NAMES = (b"GET", b"get")

# `GET key`: the size of the key, by all lines before it.
GET_STARTS = tuple(b"*2\r\n$3\r\n%b\r\n" % name for name in GET_NAMES)
_GET_KEY_SIZES = {start + b"$%d" % size: size for start in GET_STARTS for size in range(_SHORT_BYTES)}


def lone_get(data: bytes) -> bytes | None:
    """The key, if `data` is exactly one `GET key`: the fast path of GET, for keys below 1,000 bytes."""
    if len(data) > SHORT_INPUT_BYTES:
        return None
    lines = data.rsplit(b"\r\n", 2)
    return lines[1] if len(lines) == 3 and _GET_KEY_SIZES.get(lines[0]) == len(lines[1]) and not lines[2] else None


def lone_set(data: bytes) -> tuple[str, str | RichValue] | None:
    """Key and value, if `data` is exactly one `SET key value`.

    This is the fast path of SET, for the usual case: an ASCII key, sizes below 1,000 bytes, no CRLF in key or value.
    """
    if len(data) > SHORT_INPUT_BYTES:
        return None
    is_ascii = data.isascii()
    text = data.decode() if is_ascii else data.decode("latin-1")  # One character for each byte.
    try:
        head, key, size, value, rest = text.rsplit("\r\n", 4)
        if head not in _SET_HEADS[len(key)] or size != _VALUE_HEADS[len(value)] or rest or key[0] == MARK_START:
            return None
    except ValueError, IndexError:  # Too few lines, or a size above the tables.
        return None
    if is_ascii:
        return key, value
    return (key, content_of(value.encode("latin-1"))) if key.isascii() else None


def only_sets(data: bytes) -> list[SizedPut]:
    """The key, value and size of each request, if `data` has only `SET`s that `lone_set` accepts; else empty."""
    start, sets = data[:SET_START_BYTES], []
    if start not in SET_STARTS or data.find(start, 1, SHORT_INPUT_BYTES) < 0:
        return []
    for rest in data.split(start)[1:]:
        request = start + rest
        found = lone_set(request)
        if found is None:
            return []
        sets.append((found[0], found[1], len(request)))
    return sets


def leading_sets(data: bytes, limit: int) -> list[SizedPut]:
    """The key, value and size of each of the first `limit` requests in `data`, if all are plain `SET`s; else empty.

    A last request that is incomplete is left out.
    """
    start = data[:SET_START_BYTES]
    if len(data) > limit * SET_START_BYTES and data.count(start) > limit:
        return only_sets(data[: -len(start + data.split(start, limit + 1)[-1])])
    last = data.rfind(start)
    lines = data.count(b"\r\n", last)
    is_cut = lines < _SET_LINES or (lines <= _SET_LINES + 2 and start.startswith(data[data.rfind(b"*") :]))
    return only_sets(data[:last] if is_cut else data)
