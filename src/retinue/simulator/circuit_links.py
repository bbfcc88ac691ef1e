"""The link of a circuit on virtual time: a connection that is delayed and cut, and the leader's end of it.

`SimulatedLink` stands in for `resp/connections/circuits.py`, which needs asyncio. It takes the same steps with the real
frames, records, pop receipts and logged messages. It knows only the commands of `circuit_clients.py`, and each of its
replies is one line.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice

import msgspec

from retinue.core.collection import LIST
from retinue.core.datatypes import List
from retinue.core.entries import CollectionRow
from retinue.core.events import Outcome, Reason, Result
from retinue.core.names import HORIZONS_NAME
from retinue.core.table import Table
from retinue.node.writes.batch import State, patch_content
from retinue.node.writes.circuits import UNKNOWN_REPLY, Horizons
from retinue.node.writes.commands import Flush, Writes
from retinue.node.writes.pop_receipts import Popped
from retinue.node.writes.waiters import DEPOSED, Found, Waiter
from retinue.resp.protocol import frames
from retinue.resp.protocol.frames import Acknowledge, Closed, End, Replies, Resume, Round, frame, request
from retinue.simulator.node import SimulatedNode
from retinue.simulator.virtual_time import VirtualTime

OK, NULL, DISK_FULL, MESSAGE = b"+OK", b"_", b"-DISK_LOW", b">"

BEHIND_HORIZON = "what it needs is behind a horizon"
"""The only reason for which a circuit may be closed."""

HEARTBEAT_MS = 100.0


class Stream:
    """One direction of a connection. It keeps the order, and sometimes stalls."""

    def __init__(self, time: VirtualTime) -> None:
        self._time, self._due_ms = time, 0.0

    def send(self, arrive: Callable[[], None], late_ms: float = 0.0) -> None:
        """Call `arrive` after a delay."""
        time = self._time
        delay_ms = late_ms + (100 if time.chance(0.03) else 3) * time.random.random()
        self._due_ms = max(self._due_ms, time.now_ms + delay_ms)
        time.at(self._due_ms, arrive)


def _requests(payload: bytes) -> Iterator[list[bytes]]:
    lines = iter(payload.split())
    for count in lines:
        yield [*islice(lines, 2 * int(count[1:]))][1::2]


def _list_at(state: State, key: str) -> List:
    row = state.get(key)
    return List(row.collection) if isinstance(row, CollectionRow) else List.fresh()


class _Slot:
    def __init__(self, link: SimulatedLink) -> None:
        self.link = link
        self.reply: bytes | None = None
        self.commit_reply = b""

    def fill(self, reply: bytes = b"") -> None:
        self.reply = reply
        self.link.soon(self.link.advance)

    def finish(self, result: Result) -> None:
        self.fill(self.commit_reply if result.outcome is Outcome.COMMITTED else self.link.refusal(result))


class _Write(_Slot):
    """`INCR`, `RPUSH`, `LPOP` or `PUBLISH`."""

    reads = True

    def __init__(self, link: SimulatedLink, words: list[bytes]) -> None:
        super().__init__(link)
        self._words = words
        self.keys = [] if words[0] == b"PUBLISH" else [words[1].decode()]
        self.needs_confirmation = bool(self.keys)

    def run(self, state: State) -> Writes:
        name, key = self._words[0], self._words[1].decode()
        if name == b"PUBLISH":
            self.commit_reply, state.messages = OK, [(self._words[1], self._words[2])]
            return ()
        if name == b"INCR":
            row = state.get(key)
            self.commit_reply = b"%d" % (1 if row is None else int(row.value) + 1)
            return [(key, self.commit_reply.decode())]
        elements = _list_at(state, key)
        if name == b"RPUSH":
            elements.push(self._words[2], is_left=False)
            self.commit_reply = b"%d" % elements.collection.count
        elif (element := elements.pop(is_left=True)) is not None:
            self.commit_reply = element
        else:
            self.commit_reply = NULL
            return ()
        return [(key, patch_content(elements, 0))]


class _Flush(Flush):
    """`FLUSHDB` of a database that has only the keys which the request names."""

    names: list[str]

    def list_keys(self, *sources: Table | Sequence[str]) -> None:
        self._delete(dict.fromkeys(self.names))


class _BlockingPop(_Slot):
    waiter: Waiter

    @property
    def is_abandoned(self) -> bool:
        return self.link.is_closed

    def attempt(self, state: State) -> Found | None:
        (key,) = self.waiter.keys
        elements = _list_at(state, key)
        if (element := elements.pop(is_left=True)) is None:
            return None
        self.commit_reply = element
        return Found([key], [(key, patch_content(elements, 0))], Popped(key, LIST, [element], is_left=True))

    def end(self, result: Result | None) -> None:
        if result is DEPOSED:
            self.link.circuit.cut()
        elif result is None:
            self.fill(NULL)
        else:
            self.finish(result)


class SimulatedLink:
    """The leader's end of a link. `to_proxy` gets its frames, and then an empty string."""

    def __init__(self, node: SimulatedNode, id_: bytes, number: int, to_proxy: Callable[[bytes], None]) -> None:
        self.is_closed = False
        self._node, self._executor, self._to_proxy = node, node.executor, to_proxy
        self._circuits, self._messages = node.executor.circuits, node.executor.messages
        self._replica = node.executor.replica
        self.circuit = self._circuits.open(self, id_, number)
        self._reader = frames.FrameReader(frames.TO_LEADER)
        self._round, self._position, self._is_resuming = Round(0), 0, False
        self._backlog: deque[list[bytes]] = deque()
        self._slots: deque[_Slot] = deque()
        self._out: list[bytes] = []
        self._channels: list[bytes] = []
        self._subscribed: dict[bytes, bool] = {}
        self._beat()

    def soon(self, action: Callable[[], None], delay_ms: float = 0.0) -> None:
        """Act when the node runs and its state is durable, unless this link has ended by then."""
        if delay_ms:
            self._executor.host.call_later(delay_ms / 1000, partial(self.soon, action))
        elif self._node.executor is self._executor:
            self._node.deliver(lambda _: None if self.is_closed else action())

    def _beat(self) -> None:
        self.soon(self._beat, HEARTBEAT_MS)
        if self._channels or self._slots:
            self._send()

    # --- input ---

    def receive(self, data: bytes) -> None:
        """Handle a frame of the proxy."""
        ((header, payload, _),) = self._reader.feed(data)
        if not self.circuit.is_live:
            self.circuit.cut()
        elif isinstance(header, End):
            self.circuit.close(header.answered)
            self.cut()
        elif isinstance(header, Acknowledge):
            self.circuit.acknowledge(header.answered)
        elif not self._circuits.attach(self.circuit):
            self.circuit.cut()
        elif isinstance(header, Resume):
            self._is_resuming, self._channels = True, [channel for _, channel in _requests(payload)]
            self.circuit.resume(header.answered, header.since, partial(self._after_fence, header, self._horizons()))
        elif isinstance(header, Round):
            self._round, self._position = header, header.first + header.is_empty
            self.circuit.begin_round(header.first)
            self._backlog += _requests(payload)
            if header.is_empty:
                self._slots.append(slot := _Slot(self))
                self.circuit.await_horizons(slot.fill)
            else:
                self.advance()

    def advance(self) -> None:
        """Collect replies and start requests. A turn may end anywhere, so that a round takes several entries."""
        slots, time = self._slots, self._node.time
        while self.circuit.is_live:
            while slots and (reply := slots[0].reply) is not None:
                slots.popleft()
                self._out += [reply] if reply else []
            if not self._backlog or (slots and (self._backlog[0][0] == b"GET" or type(slots[-1]) is not _Write)):
                break
            self._start(self._backlog.popleft())
            self._position += 1
            if self._backlog and time.chance(0.3):
                self.soon(self.advance, 0.1 + 2 * time.random.random())
                return
        if self._out or self._round.is_empty or not self.circuit.is_live:
            self._send()

    def _start(self, words: list[bytes]) -> None:
        name, key, circuit = words[0], words[1].decode(), self.circuit
        if name == b"GET":
            row = self._replica.read_committed(key)
            self._out.append(b"0" if row is None else row.value)
        elif name == b"SUBSCRIBE":
            self._channels.append(words[1])
            self._subscribed[request(*words)] = True
            self._out.append(OK)
        elif (reply := circuit.replay(self._position)) == UNKNOWN_REPLY:
            self._close("its record lacks a reply")
        elif reply is not None:
            self._slots.append(slot := _Slot(self))
            slot.fill(reply)
        elif name == b"FLUSHDB":
            self._slots.append(slot := _Slot(self))
            slot.commit_reply, now_ms = OK, self._executor.host.now_ms
            flush = _Flush(slot.finish, now_ms, now_ms + self._executor.queue.timeout_ms)
            flush.names = [each.decode() for each in words[1:]]
            self._executor.submit(circuit.lane, flush)
        elif name == b"BLPOP":
            self._slots.append(pop := _BlockingPop(self))
            pop.waiter = self._executor.waiters.begin(circuit.lane, pop, self, [key], LIST)
            pop.waiter.is_pop = True
            self.soon(pop.waiter.give_up, max(1000 * float(words[2]) - self._round.waited_ms, 1.0))
        else:
            self._slots.append(write := _Write(self, words))
            circuit.positions[write] = circuit.position
            self._executor.submit(circuit.lane, write)

    # --- resuming ---

    def _horizons(self) -> Horizons | None:
        row = self._replica.read_committed(HORIZONS_NAME)
        return None if row is None else msgspec.msgpack.decode(row.value, type=Horizons)

    def _after_fence(self, resume: Resume, before: Horizons | None, is_safe: bool) -> None:
        seen = before, self._horizons()
        if not is_safe:
            is_behind = any(each is None or each.records > (resume.since or 0) for each in seen)
            self._close(BEHIND_HORIZON if is_behind else "the fence has refused it")
        elif self._channels and not self._circuits.has_messages_after(resume.cursor):
            is_behind = any(each is None or each.messages > resume.cursor for each in seen)
            self._close(BEHIND_HORIZON if is_behind else "its messages are said to be gone")
        else:
            self._is_resuming, self._position, self.circuit.has_written = False, resume.answered, True
            missed = self._messages.between(resume.cursor, self._messages.cursor)
            self._out += [MESSAGE + (payload or b"") for channel, payload in missed if channel in self._channels]
            self._send()

    # --- output ---

    def deliver(self, messages: list[tuple[bytes, bytes]]) -> None:
        """Send those of these trusted messages to which it has subscribed."""
        own = [MESSAGE + payload for channel, payload in messages if channel in self._channels]
        if own and not self._is_resuming:
            self._out += own
            self._send()

    def refusal(self, result: Result) -> bytes:
        """The reply to a write that is refused."""
        is_full = result.outcome is Outcome.NOT_WRITTEN and result.reason is Reason.DISK_LOW
        return DISK_FULL if is_full else f"-{result.reason.name}".encode()

    def _send(self) -> None:
        circuit, slots = self.circuit, self._slots
        is_blocked = len(slots) == 1 and isinstance(slots[0], _BlockingPop) and slots[0].reply is None
        if not circuit.is_live:
            circuit.cut()
        elif not (self._is_resuming or self.is_closed) and (is_blocked or not slots):
            is_unwritten = is_blocked and not circuit.has_written
            answered, cursor = self._position - is_blocked, self._messages.cursor
            header = Replies(answered, cursor, circuit.needs_acknowledgement, is_unwritten, None, self._subscribed)
            header.has_horizons = self._circuits.has_horizons
            self._to_proxy(frame(header, *(line + b"\r\n" for line in self._out)))
            self._out, self._subscribed = [], {}

    # --- the end ---

    def _close(self, reason: str) -> None:
        self.circuit.close(self._round.first)
        self._to_proxy(frame(Closed(reason)))
        self.cut()

    def cut(self) -> None:
        """Close the connection."""
        if not self.is_closed:
            self.is_closed = True
            self._backlog.clear()
            self._to_proxy(b"")
            self._node.deliver(lambda _: self._give_up())

    def _give_up(self) -> None:
        for slot in self._slots:
            if isinstance(slot, _BlockingPop):
                slot.waiter.give_up()
