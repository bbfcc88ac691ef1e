"""The leader's end of a link, without I/O. `circuits.py` drives it on a socket, and the simulator on virtual time.

Requests run one round at a time. Output waits until every request that has started has its reply, or is blocked. So
each frame is a point from which the circuit can be resumed: it has the position, the cursor, and the changes of the
client's state, which the proxy keeps for the next leader.

A round is a pipeline like any other. The record has the replies of all that runs in the lane, reads included. A request
that runs outside the lane would run again on the next link, and see later writes. So the next write *pauses* until the
proxy has acknowledged that reply. This costs no commit, because such a request waits for the earlier replies anyway.

The reads of an idle circuit take no position (`server/proxy/circuit.py`). They run like the requests of a round, but
change nothing that the next link needs, so their frames only count the replies.

A link resumes in four phases: it restores the state, runs the requests of the `Resume` frame, commits the fence, and
sends the messages that it has missed. `node/writes/circuits.py` has the rules of its writes.
"""

import weakref
from collections.abc import Callable, Collection, Container, Generator, Iterable, Sized
from functools import partial
from typing import Protocol, cast

import msgspec

from retinue.node.tasks import Pause
from retinue.node.writes.circuits import UNKNOWN_REPLY, CircuitLink, Circuits
from retinue.node.writes.commands import Lane
from retinue.server.resp.execution.transactions import PortableWatch
from retinue.server.resp.keys import ReplyTask
from retinue.server.resp.protocol import frames
from retinue.server.resp.protocol.frames import (
    Acknowledge,
    Closed,
    ReadReplies,
    Reads,
    Replies,
    Resume,
    Round,
    frame,
    request,
)
from retinue.server.resp.pubsub import Subscriptions, Task

HEADER_LIMIT_BYTES = 128 << 10

RECORD_IS_GONE = "the record of its last writes may have been deleted, by a flush or after a long absence"
MESSAGES_ARE_GONE = "it may have missed messages that are not kept"
ENDED = "the node has ended it"

Fill = Callable[[bytes], None]
"""A function that sets a deferred reply."""


class PortableState(msgspec.Struct, array_like=True):
    """A client's state, which the proxy keeps so that the next link can restore it.

    `subscriptions`, `queued` and `is_failed` serve to check that the requests of `Resume` have restored the rest.
    """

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


class RequestRunner(CircuitLink, Protocol):
    """The Redis connection that runs the requests of a proxy's link, as `LeaderEnd` uses it."""

    subscriptions: Subscriptions
    closing: bool
    last_command: str
    has_failed_write: bool

    @property
    def slots(self) -> Sized:
        """The replies that are pending."""

    @property
    def started_requests(self) -> int:
        """How many requests have started on this connection."""

    @property
    def is_busy(self) -> bool:
        """Whether a request is waiting or running."""

    @property
    def is_blocked(self) -> bool:
        """Whether the only pending reply is that of a blocked command."""

    @property
    def is_authenticated(self) -> bool:
        """Whether the client may do more than authenticate."""

    @property
    def delivered_version(self) -> int:
        """The version up to which the node has delivered all logged messages."""

    def portable_state(self) -> PortableState:
        """Return the client's current state."""

    def restore(self, state: PortableState) -> None:
        """Set the state that the client had on another link. Raises `ValueError`."""

    def add_input(self, chunk: bytes) -> None:
        """Run the requests in this input.

        If they are those of a `Resume` frame, call `LeaderEnd.fence` once all have their replies.
        """

    def add_reads(self, payload: bytes) -> None:
        """Run the whole payload of a `Reads` frame: reads outside any round, which get no number in the circuit."""

    def go_on(self) -> None:
        """Continue a paused round: start the requests that waited until the proxy acknowledged the earlier replies."""

    def end_input(self) -> None:
        """Let no command block from now on."""

    def defer(self) -> Fill:
        """Reserve the next place in the order of replies, and return the function that sets that reply.

        Later requests wait until it is set.
        """

    def after_deliveries(self, task: Task) -> None:
        """Run a task once all deliveries of pub/sub messages that have already begun are finished."""

    def missed(
        self, after: int, channels: Container[bytes], patterns: Iterable[bytes]
    ) -> Generator[Pause, None, bytes | None]:
        """A task that returns the messages that these subscriptions have missed; `None` if some were not kept."""

    def write(self, reply: bytes) -> None:
        """Add to the output buffer, and call `LeaderEnd.flush` soon."""

    def take_output(self) -> list[bytes]:
        """Empty the output buffer."""

    def send_frame(self, data: bytes) -> None:
        """Send an encoded frame to the proxy."""

    def send_last_frame(self, data: bytes, *, has_replies: bool) -> None:
        """Send a frame, and close the connection."""


class LeaderEnd:
    """The leader's side of the protocol on one link from a proxy.

    It handles the link's rounds, numbers their requests by position, and decides when the circuit must be closed.
    """

    def __init__(self, connection: RequestRunner, circuits: Circuits, circuit_id: bytes, number: int) -> None:
        # The connection owns this object, and should be freed without the garbage collector.
        self._connection = cast(RequestRunner, weakref.proxy(connection))
        self._circuits = circuits
        self.circuit = circuits.open(self._connection, circuit_id, number)
        self.lane = Lane(circuit=self.circuit)
        self.round = Round(0)
        self.resume: Resume | None = None
        """The `Resume` frame with which this link began, while the circuit is being resumed; otherwise `None`.

        Output is dropped during that time.
        """
        self.is_receiving = False
        """Whether a frame has arrived in part."""
        self.retry_as: list[bytes] | None = None
        """What the proxy should send instead of the blocked request, if it has to send that again."""
        self.is_paused = self._must_report_pause = False
        self._paused_bytes = 0
        """The bytes of input that have arrived since the round was paused to wait for the proxy's `Acknowledge`."""
        self._has_unrecorded_reply = False
        self._frames = frames.ProxyFrameReader(frames.TO_LEADER, HEADER_LIMIT_BYTES)
        self._offset = 0
        """The difference between a request's position and its number on this connection."""
        self._next_read: int | None = None
        """While this link serves `Reads` frames, the number of its requests that have their replies; otherwise `None`.

        It is set by a `Reads` frame, and cleared by the next round.
        """
        self._cursor = 0
        """The version of the last pub/sub message that this link has got."""
        self._reported_state = connection.portable_state()
        self._subscription_changes: dict[bytes, bool] = {}
        self._left_at: dict[bytes, int] = {}
        """For each subscription that was ended in a round which a failover has delayed, the version at its end.

        If the client subscribes to the same name again, it gets only the messages after that version. The next round
        that was not delayed clears this.
        """

    @property
    def position(self) -> int:
        """The position of the next request to start. Positions count the requests of a circuit, across its links."""
        return self._offset + self._connection.started_requests

    def _go_on_from(self, position: int) -> None:
        self._offset = position - self._connection.started_requests

    # --- input ---

    def receive(self, data: bytes) -> None:
        """Handle the frames of the proxy. Raises `ValueError`."""
        for header, chunk, is_last in self._frames.feed(data):
            if self.circuit.is_live and not self.is_receiving:
                self._begin(header)
            if not self.circuit.is_live:
                return
            if is_last and not self.is_receiving and isinstance(header, Reads):
                self._connection.add_reads(chunk)
                continue
            self.is_receiving = not is_last
            if self.is_paused:
                self._paused_bytes += len(chunk)
                if self._paused_bytes > 2 * frames.ROUND_BYTES:
                    raise ValueError("a round is too large")
            self._connection.add_input(chunk)

    def _begin(self, header: frames.ToLeader) -> None:
        if isinstance(header, frames.End):
            self.circuit.close(header.answered)
            self._connection.cut()
        elif isinstance(header, frames.EndOfInput):
            self._connection.end_input()
        elif isinstance(header, Acknowledge) and self.is_paused and header.answered == self.position:
            self.is_paused = self._has_unrecorded_reply = False
            self.circuit.begin_round(header.answered)
            self._connection.go_on()
        elif self._connection.is_busy or self.resume is not None:
            raise ValueError("the previous round has not ended")
        elif isinstance(header, Reads):
            self._next_read = self._connection.started_requests
        elif isinstance(header, Round):
            self._begin_round(header)
        elif isinstance(header, Acknowledge):
            self.circuit.acknowledge(self.lane, header.answered)
        else:
            self.resume = header
            if header.state:
                self._reported_state = msgspec.msgpack.decode(header.state, type=PortableState)
                self._connection.restore(self._reported_state)

    def _begin_round(self, header: Round) -> None:
        self.round, self._has_unrecorded_reply, self._next_read = header, False, None
        self._go_on_from(header.first + header.is_empty)
        self._connection.has_failed_write &= header.continues
        if header.held_since is None:
            self._left_at.clear()
        self.circuit.begin_round(header.first)
        is_attached = self._attach()
        if header.is_empty:
            self._run_empty_round(header, partial(self._connection.defer(), b""), is_attached=is_attached)
        elif is_attached and not self._circuits.has_horizons:
            # Any round tries to write the horizons, so that a client's handshake spares its first write the empty
            # round.
            self._circuits.write_horizons(partial(self._connection.defer(), b""))

    def _run_empty_round(self, header: Round, reply: Callable[[], None], *, is_attached: bool) -> None:
        if not is_attached:
            reply()
        elif header.delivered is not None:
            self._circuits.pop_receipts.settle(self.circuit.id, header.delivered, reply)
        elif header.waited_ms and not self._circuits.has_horizons:
            self._circuits.when_able(self.circuit, partial(self.circuit.await_horizons, reply))
        else:
            self.circuit.await_horizons(reply)

    def _attach(self) -> bool:
        """Make this the current link of its circuit, and return whether it is.

        That ends any older link, so only an authenticated client may do it.
        """
        if not self._connection.is_authenticated:
            return False
        if not (is_newest := self._circuits.attach(self.circuit)):
            self.circuit.cut()
        return is_newest

    def note_unrecorded(self) -> None:
        """Note that a request runs outside the lane, so that its reply is not stored.

        A later link could not repeat that reply from the circuit's record, which has only the replies of the lane.
        """
        self._has_unrecorded_reply = True

    def pauses_write(self) -> bool:
        """Whether the next write must wait until the proxy has acknowledged the replies so far; if so, pause the round.

        The circuit's record stores unacknowledged replies for a later link. The write must wait after a reply that is
        not in that record, and when the record is full.
        """
        is_due = self._has_unrecorded_reply or (self.circuit.is_record_full and not self._connection.slots)
        if is_due and not self.is_paused:
            self.is_paused, self._must_report_pause, self._paused_bytes = True, True, 0
            self._connection.write(b"")
        return self.is_paused

    @property
    def is_recorded(self) -> bool:
        """Whether the next request has already run on an earlier link, and the cluster has stored its reply."""
        return self.position in self.circuit.unreplayed

    def replay(self) -> bytes | None:
        """Return the recorded reply of the next command, or `None` if the command has to run.

        If the reply was too large to record, this closes the circuit, and returns `UNKNOWN_REPLY`.
        """
        if (reply := self.circuit.replay(self.position)) == UNKNOWN_REPLY:
            self.close(f"its {self._connection.last_command.upper()} may have run, but its reply was too large to keep")
        return reply

    def rest_of_timeout_s(self, timeout_s: float) -> float:
        """How long a command may still block, since earlier links have waited too. 0 stands for no limit."""
        return timeout_s and max(timeout_s - self.round.waited_ms / 1000, 0.001)

    # --- subscriptions ---

    def takes_messages(self, version: int) -> bool:
        """Whether to send the pub/sub messages of `version` on this link now; if so, note that it has got them.

        While the link resumes its circuit, it gets them from the log instead.
        """
        if self.resume is None:
            self._cursor = version or self._cursor
        return self.resume is None

    def subscribed(self, names: Collection[bytes], is_pattern: bool) -> ReplyTask:
        """A task that notes new subscriptions, and returns the pub/sub messages that they have missed.

        If a failover has delayed the request, these are the messages since it reached the proxy. Otherwise there are
        none.
        """
        requests = [_subscription(name, is_pattern) for name in names]
        self._subscription_changes |= dict.fromkeys(requests, True)
        if self.round.held_since is None or self.resume is not None:
            return b""
        after = max([self.round.held_since, *(self._left_at.get(each, 0) for each in requests)])
        channels, patterns = ((), names) if is_pattern else (names, ())
        if (missed := (yield from self._connection.missed(after, channels, patterns))) is None:
            self.close("a message for its new subscription was too large to keep")
        return missed or b""

    def unsubscribed(self, name: bytes, is_pattern: bool) -> None:
        """Note the end of a subscription."""
        self._subscription_changes[subscription := _subscription(name, is_pattern)] = False
        if self.round.held_since is not None:
            self._left_at[subscription] = self._connection.delivered_version

    # --- resuming ---

    def fence(self, fill: Fill) -> None:
        """Commit the fence of a link that resumes, and then pass the missed pub/sub messages to `fill`.

        Call this once the requests in the `Resume` frame have run. If they have not restored the client's subscriptions
        and transaction, this closes the circuit.
        """
        connection, reported, resume = self._connection, self._reported_state, self.resume
        assert resume is not None
        if not self.circuit.is_live:
            return
        if msgspec.structs.replace(connection.portable_state(), watch=reported.watch) != reported:
            self.close("this leader has refused its subscriptions or its open transaction")
        elif self._attach():
            self.circuit.resume(self.lane, resume.answered, resume.since, partial(self._after_fence, resume, fill))
        elif not connection.is_authenticated:
            self._after_fence(resume, fill, is_safe=True)

    def _after_fence(self, resume: Resume, fill: Fill, is_safe: bool) -> None:
        if is_safe:
            self._connection.after_deliveries(self._send_missed(resume, fill))
        else:
            self.close(RECORD_IS_GONE)

    def _send_missed(self, resume: Resume, fill: Fill) -> Task:
        own, missed = self._connection.subscriptions, b""
        if own.needing_leader:
            is_kept = self._circuits.has_messages_after(resume.cursor)
            found = yield from self._connection.missed(resume.cursor, own.channels, own.patterns)
            if not is_kept or found is None:
                self.close(MESSAGES_ARE_GONE)
                return
            missed = found
        self.resume, self._subscription_changes = None, {}
        self._go_on_from(resume.answered)
        # Until the next round, no frame may claim that the unanswered round has written nothing.
        self.circuit.has_written = True
        fill(missed)

    # --- output ---

    def flush(self) -> None:
        """Send the output as one frame, unless a reply is pending."""
        connection, circuit = self._connection, self.circuit
        if not circuit.is_live or self.resume is not None:
            connection.take_output()
        elif self._next_read is not None and not (connection.slots or connection.closing):
            before, self._next_read = self._next_read, connection.started_requests
            header = ReadReplies(self._next_read - before, self._circuits.trusted)
            connection.send_frame(frame(header, *connection.take_output()))
        elif (is_blocked := connection.is_blocked) or not connection.slots:
            answered = self.position - is_blocked
            circuit.positions.clear()  # The circuit's commands have finished, and may hold large values.
            if circuit.has_unreplayed_before(answered):
                self.close("this leader has refused a write that an earlier one has run")
            elif connection.closing:
                self.close("" if connection.last_command == "quit" else ENDED, *connection.take_output())
            else:
                connection.send_frame(frame(self._header(answered, is_blocked), *connection.take_output()))

    def _header(self, answered: int, is_blocked: bool) -> Replies:
        circuit, cursor = self.circuit, max(self._cursor, self._connection.delivered_version)
        header = Replies(answered, cursor, circuit.needs_acknowledgement, is_blocked and not circuit.has_written)
        header.has_horizons = self._circuits.has_horizons
        header.is_authenticated, header.trusted = self._connection.is_authenticated, self._circuits.trusted
        header.takes_reads = self._circuits.attached.get(circuit.name) is circuit
        header.is_paused, self._must_report_pause = self._must_report_pause, False
        if (state := self._connection.portable_state()) != self._reported_state:
            self._reported_state, header.state = state, msgspec.msgpack.encode(state)
        if self._subscription_changes:
            header.subscriptions, self._subscription_changes = self._subscription_changes, {}
        header.retry_as, self.retry_as = self.retry_as if is_blocked else None, None
        return header

    # --- the end ---

    def close(self, reason: str, *replies: bytes) -> None:
        """End the circuit after these replies. The reason is empty if the client has asked for it."""
        if not self.circuit.is_live:
            return
        if reason:
            if self.circuit.pop_receipt:  # Nobody would acknowledge the reply, so its job goes back.
                replies = ()
            self.circuit.dismiss()
        else:
            self.circuit.close(self.round.first)
        self._connection.send_last_frame(frame(Closed(reason), *replies), has_replies=bool(replies))

    def connection_lost(self) -> None:
        """Cut this link after the loss of its socket. The circuit may resume on another link."""
        self.circuit.cut()
        self.circuit.positions.clear()  # The circuit's commands refer to the connection, which makes a reference cycle.


def _subscription(name: bytes, is_pattern: bool) -> bytes:
    return request(b"PSUBSCRIBE" if is_pattern else b"SUBSCRIBE", name)
