"""The link of a circuit on virtual time: a connection that is delayed and cut, and the requests that run on it.

`SimulatedLink` drives the real `LeaderEnd`, as `server/resp/connections/circuits.py` does on a socket. It knows only
the commands of `circuit_clients.py`, and each of its replies is one line.
"""

from collections import deque
from collections.abc import Callable, Container, Generator, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice

import msgspec

from retinue.core.entries import CollectionRow, Row
from retinue.core.events import Outcome, Reason, Result
from retinue.core.keyspace.collection import LIST
from retinue.core.keyspace.datatypes import List
from retinue.core.keyspace.names import HORIZONS_NAME
from retinue.core.keyspace.table import Table
from retinue.lab.simulator.node import SimulatedNode
from retinue.lab.simulator.virtual_time import VirtualTime
from retinue.node.writes.batch import State, patch_content
from retinue.node.writes.circuits import Horizons
from retinue.node.writes.commands import Flush, Writes
from retinue.node.writes.messages import Published
from retinue.node.writes.pop_receipts import Popped
from retinue.node.writes.waiters import DEPOSED, Found, Waiter
from retinue.server.resp.connections.leader_end import MESSAGES_ARE_GONE, RECORD_IS_GONE, Fill, LeaderEnd, PortableState
from retinue.server.resp.protocol.frames import TO_PROXY, Closed, ProxyFrameReader, ToProxy
from retinue.server.resp.pubsub import Subscriptions, Task

OK, NULL, DISK_FULL, MESSAGE = b"+OK", b"_", b"-DISK_LOW", b">"
END = b"\r\n"

HEARTBEAT_MS = 100.0


class Pipe:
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
    """A command that writes or publishes: `INCR`, `RPUSH`, `LPOP` or `PUBLISH`."""

    reads = True

    def __init__(self, link: SimulatedLink, words: list[bytes]) -> None:
        super().__init__(link)
        self._words = words
        self.keys = [] if words[0] == b"PUBLISH" else [words[1].decode()]
        self.needs_confirmation = bool(self.keys)

    def run(self, state: State) -> Writes:
        name, key = self._words[0], self._words[1].decode()
        if name == b"PUBLISH":
            self.commit_reply, state.messages = OK + END, [(self._words[1], self._words[2])]
            return ()
        if name == b"INCR":
            row = state.get(key)
            count = 1 if row is None else int(row.value) + 1
            self.commit_reply = b"%d" % count + END
            return [(key, str(count))]
        elements = _list_at(state, key)
        if name == b"RPUSH":
            elements.push(self._words[2], is_left=False)
            self.commit_reply = b"%d" % elements.collection.count + END
        elif (element := elements.pop(is_left=True)) is not None:
            self.commit_reply = element + END
        else:
            self.commit_reply = NULL + END
            return ()
        return [(key, patch_content(elements, 0))]


class _Read(_Write):
    """A `GET` that runs in the executor, queued behind the earlier writes of its connection."""

    def run(self, state: State) -> Writes:
        self.commit_reply, self.needs_confirmation = _count_in(state.get(self.keys[0])), False
        return ()


def _count_in(row: Row | None) -> bytes:
    return (b"0" if row is None else row.value) + END


class _Flush(Flush):
    """`FLUSHDB` of a database that has only the keys which the request names."""

    names: list[str]

    def list_keys(self, *sources: Table | Sequence[str]) -> None:
        self._delete(dict.fromkeys(self.names))


class _BlockingPop(_Slot):
    waiter: Waiter

    @property
    def is_abandoned(self) -> bool:
        return self.link.is_closed or self.link.has_ended_input

    def attempt(self, state: State) -> Found | None:
        (key,) = self.waiter.keys
        elements = _list_at(state, key)
        if (element := elements.pop(is_left=True)) is None:
            return None
        self.commit_reply = element + END
        return Found([key], [(key, patch_content(elements, 0))], Popped(key, LIST, [element], is_left=True))

    def end(self, result: Result | None) -> None:
        if result is DEPOSED:
            self.link.end.circuit.cut()
        elif result is None:
            self.fill(NULL + END)
        else:
            self.finish(result)


class SimulatedLink:
    """The node's side of a circuit's connection, on which a real `LeaderEnd` runs the requests.

    `to_proxy` is called with each frame for the proxy, and with empty bytes when the connection ends.
    """

    is_authenticated = True

    def __init__(self, node: SimulatedNode, id_: bytes, number: int, to_proxy: Callable[[bytes], None]) -> None:
        self.is_closed = self.closing = self.has_failed_write = self.has_ended_input = False
        self.subscriptions, self.last_command, self.started_requests = Subscriptions(), "", 0
        self.slots: deque[_Slot] = deque()
        self._node, self._executor, self._to_proxy = node, node.executor, to_proxy
        self._backlog: deque[list[bytes]] = deque()
        self._out: list[bytes] = []
        self._horizons_at_start = self._horizons()
        self.end = node.cluster.part(LeaderEnd)(self, node.executor.circuits, id_, number)
        self._beat()

    def soon(self, action: Callable[[], None], delay_ms: float = 0.0) -> None:
        """Call `action` once the node is executing and its state is durable, unless this link has ended by then.

        With a `delay_ms`, wait that long first.
        """
        if delay_ms:
            self._executor.host.call_later(delay_ms / 1000, partial(self.soon, action))
        elif self._node.executor is self._executor:
            self._node.deliver(lambda _: None if self.is_closed else action())

    def _beat(self) -> None:
        self.soon(self._beat, HEARTBEAT_MS)
        if self.subscriptions or self.slots:
            self.end.flush()

    # --- requests ---

    @property
    def is_busy(self) -> bool:
        """Whether a request is waiting or running."""
        return bool(self.slots or self._backlog)

    @property
    def is_blocked(self) -> bool:
        """Whether the only pending reply is that of a blocked command."""
        return len(self.slots) == 1 and isinstance(self.slots[0], _BlockingPop) and self.slots[0].reply is None

    def add_input(self, chunk: bytes) -> None:
        """Run the requests of a frame."""
        self._backlog += _requests(chunk)
        self.advance()

    add_reads = add_input

    def go_on(self) -> None:
        """Start the requests that have waited for the proxy's acknowledgement of earlier replies."""
        self.soon(self.advance)

    def end_input(self) -> None:
        """Let no command block from now on."""
        self.has_ended_input = True
        self._give_up()

    def defer(self) -> Fill:
        """Reserve the place of a reply."""
        self.slots.append(slot := _Slot(self))
        return slot.fill

    def advance(self) -> None:
        """Send the replies that are ready, and start the queued requests that need not wait.

        At random it stops after any request and continues later, so that the writes of a round go into several entries.
        """
        slots, time = self.slots, self._node.time
        while not self.is_closed:
            while slots and (reply := slots[0].reply) is not None:
                slots.popleft()
                self._out.append(reply)
            if not self._backlog or self._must_wait(self._backlog[0][0]):
                break
            self._start(self._backlog.popleft())
            self.started_requests += 1
            if self._backlog and time.chance(0.3):
                self.soon(self.advance, 0.1 + 2 * time.random.random())
                break
        if self._out:
            self.end.flush()
        if self.end.resume is not None and not self.is_busy:
            self.end.fence(self.defer())

    def _must_wait(self, name: bytes) -> bool:
        """Whether the next request, the command `name`, must wait before it starts.

        For a read behind writes, chance decides whether it joins their lane now or waits for their replies.
        """
        if self.slots and not isinstance(self.slots[-1], _Write):
            return True
        if name == b"GET":
            return bool(self.slots) and not self._node.time.chance(0.5)
        return bool(self.slots) if name == b"SUBSCRIBE" else self.end.pauses_write()

    def _start(self, words: list[bytes]) -> None:
        name, key, end = words[0], words[1].decode(), self.end
        self.last_command = name.decode().lower()
        if name == b"GET" and not (self.slots or end.is_recorded):
            end.note_unrecorded()
            self._out.append(_count_in(self._executor.replica.read_committed(key)))
        elif name == b"SUBSCRIBE":
            self.subscriptions.channels[words[1]] = True
            self.subscriptions.needing_leader += 1
            self.after_deliveries(self._subscribe(words[1]))
        elif (reply := end.replay()) is not None:
            self.defer()(reply)
        elif name == b"FLUSHDB":
            self.slots.append(slot := _Slot(self))
            slot.commit_reply, now_ms = OK + END, self._executor.host.now_ms
            flush = _Flush(slot.finish, now_ms, now_ms + self._executor.queue.timeout_ms)
            flush.names = [each.decode() for each in words[1:]]
            self._executor.submit(end.lane, flush)
        elif name == b"BLPOP" and (popped := end.circuit.unreplayed_pop) is not None:
            self.defer()(popped.elements[0] + END)
            end.circuit.unreplayed_pop = None
        elif name == b"BLPOP":
            self.slots.append(pop := _BlockingPop(self))
            pop.waiter = self._executor.waiters.begin(end.lane, pop, self, [key], LIST)
            pop.waiter.is_pop = True
            timeout_s = 0 if self.has_ended_input else end.rest_of_timeout_s(float(words[2]))
            self.soon(pop.waiter.time_out if timeout_s else pop.waiter.give_up, 1000 * timeout_s)
        else:
            self.slots.append(write := _Read(self, words) if name == b"GET" else _Write(self, words))
            end.circuit.positions[write] = end.circuit.position
            self._executor.submit(end.lane, write)

    def refusal(self, result: Result) -> bytes:
        """The reply to a write that is refused."""
        is_full = result.outcome is Outcome.NOT_WRITTEN and result.reason is Reason.DISK_LOW
        return (DISK_FULL if is_full else f"-{result.reason.name}".encode()) + END

    # --- the client's state, which consists of its subscriptions ---

    def portable_state(self) -> PortableState:
        """The client's state that the next link of the circuit needs."""
        return PortableState(b"", 2, 0, "", {}, False, len(self.subscriptions), -1, False)

    def restore(self, state: PortableState) -> None:
        """Do nothing: on a resumed link, the requests in the proxy's `Resume` frame restore the subscriptions."""

    # --- messages ---

    @property
    def delivered_version(self) -> int:
        """The version up to which the node has delivered all Pub/Sub messages in the log to their subscribers."""
        return self._executor.messages.cursor

    def after_deliveries(self, task: Task) -> None:
        """Run a task that must follow the deliveries of messages: now, since a simulated delivery takes no time."""
        deque(task, maxlen=0)

    def _subscribe(self, channel: bytes) -> Task:
        missed = yield from self.end.subscribed([channel], is_pattern=False)
        self._out += OK + END, missed

    def missed(self, after: int, channels: Container[bytes], patterns: Iterable[bytes]) -> Generator[None, None, bytes]:
        """The messages that these subscriptions have missed since the version `after`."""
        yield
        return _encoded(self._executor.messages.between(after, self.delivered_version), channels)

    def deliver(self, published: Sequence[Published]) -> None:
        """Send the client the trusted messages of the channels to which it has subscribed."""
        for version, messages in published:
            if (own := _encoded(messages, self.subscriptions.channels)) and self.end.takes_messages(version):
                self._out.append(own)
        if self._out:
            self.end.flush()

    # --- output ---

    def write(self, reply: bytes) -> None:
        """Add a reply to the output buffer, which `advance` flushes."""
        self._out.append(reply)

    def take_output(self) -> list[bytes]:
        """Empty the output buffer."""
        output, self._out = self._out, []
        return output

    def send_frame(self, data: bytes) -> None:
        """Send a frame."""
        self._to_proxy(data)

    def send_last_frame(self, data: bytes, *, has_replies: bool) -> None:
        """Send the frame that closes the circuit, and close the connection.

        This is reported as a violation unless the circuit needs records or messages from behind a horizon, which may
        have been deleted.
        """
        ((header, _, _),) = ProxyFrameReader(TO_PROXY).feed(data)
        if not any(self._is_behind(header, each) for each in (self._horizons_at_start, self._horizons())):
            self._node.cluster.oracle.report("a failover is a pause", f"{self.end.circuit.id.decode()} gets {header}")
        self._to_proxy(data)
        self.cut()

    def _is_behind(self, header: ToProxy, horizons: Horizons | None) -> bool:
        if (resume := self.end.resume) is None:
            return False
        if header == Closed(RECORD_IS_GONE) and resume.since is not None:
            return horizons is None or horizons.records > resume.since
        if header == Closed(MESSAGES_ARE_GONE) and self.subscriptions:
            return horizons is None or horizons.messages > resume.cursor
        return False

    def _horizons(self) -> Horizons | None:
        row = self._executor.replica.read_committed(HORIZONS_NAME)
        return None if row is None else msgspec.msgpack.decode(row.value, type=Horizons)

    def cut(self) -> None:
        """Close the connection."""
        if not self.is_closed:
            self.is_closed = True
            self._backlog.clear()
            self._to_proxy(b"")
            self._node.deliver(lambda _: self._lose())

    def _lose(self) -> None:
        self.end.connection_lost()
        self._give_up()

    def _give_up(self) -> None:
        for slot in self.slots:
            if isinstance(slot, _BlockingPop):
                slot.waiter.give_up()


def _encoded(messages: Iterable[tuple[bytes, bytes | None]], channels: Container[bytes]) -> bytes:
    return b"".join(MESSAGE + (payload or b"") + END for channel, payload in messages if channel in channels)
