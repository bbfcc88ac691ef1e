"""The proxy's half of a circuit: it sends one round at a time, and after a lost link what has no reply yet.

It keeps all that a new link needs: the position, the cursor, the client's state as the leader has reported it, the
subscriptions, and the requests of an open transaction.

*A read of an idle circuit takes no position.* It has no effect, and nothing follows it before its reply, so it may run
twice. Input that has only reads (`count_reads`) goes to the leader as it has arrived, and both sides skip the
bookkeeping of a round. If the link is lost, the reads that have no reply become a round. These rules have mutants in
`lab/simulator/circuit_mutants.py`.

Only the proxy knows whether a client has got a popped job. So a circuit that has popped outlives its client until it
has *settled*: the leader has dropped the pop receipts of the jobs that were delivered, and given back the others.
"""

from typing import Protocol

import msgspec

from retinue.server.proxy.rounds import REQUEST_OVERHEAD_BYTES, Arrival, RedisRequest, RequestKind, Rounds, count_reads
from retinue.server.resp.protocol import frames
from retinue.server.resp.protocol.frames import (
    Acknowledge,
    Closed,
    End,
    ReadReplies,
    Replies,
    Resume,
    Round,
    frame,
    request,
)
from retinue.server.resp.protocol.parser import whole_requests
from retinue.server.resp.protocol.replies import NO_LIST

_SETTLEMENT = b"settlement"
_READS = frames.Reads()


class CircuitHost(Protocol):
    """The I/O and the clock that a circuit needs. `Relay` provides them, and so does the simulator."""

    cursor: int
    """The newest committed version that the proxy knows of. A circuit increases it when a reply shows a later one."""

    @property
    def now_ms(self) -> float:
        """The time on a monotonic clock."""

    def send_to_client(self, *chunks: bytes) -> None:
        """Send replies and pub/sub messages to the client."""

    def send_to_leader(self, data: bytes) -> None:
        """Send data to the leader, on the current link."""

    def close(self, reason: str) -> None:
        """Close the client's connection, and `abandon` or `leave` the circuit.

        `reason` is empty for an ordinary end.
        """


class Circuit:
    """One client's session with the cluster: its requests, and the state with which a new link resumes it."""

    rounds_class = Rounds

    def __init__(self, id_: bytes, host: CircuitHost) -> None:
        self.id, self._host = id_, host
        self.waiting = self.rounds_class()
        self.round: list[RedisRequest] = []
        """The requests of the current round that have no reply."""
        self.answered = 0
        """The position of the first request without a reply. Positions count the requests of the circuit."""
        self.pending_reads = 0
        """How many of the reads that `try_reads` has sent outside a round have no reply yet."""
        self.is_ready = False
        """Whether the circuit has a link on which rounds can be sent."""
        self.has_begun = False
        """Whether the circuit has sent a round, so that a leader may have got one of its requests."""
        self.is_authenticated = False
        """Whether the client may do more than authenticate."""
        self.has_popped = False
        """Whether the proxy has got the reply to a blocking pop whose pop receipt the cluster may still hold."""
        self.is_stopping = False
        """Whether the proxy has ended the client's input, because the proxy is stopping.

        An empty reply to a blocking command then does not mean that the command has timed out.
        """
        self.subscriptions: dict[bytes, None] = {}
        self._transaction: list[bytes] = []
        self._reads = b""
        """The input that `try_reads` last sent outside a round. Its last `pending_reads` requests have no reply yet."""
        self._takes_reads = False
        """Whether the leader now accepts reads outside a round (`try_reads`), as its last `Replies` frame reported."""
        self._state, self._cursor, self._links = b"", 0, 0
        self._sent_ms = 0.0
        self._since = 0
        self._outages = 0
        self._delivered: int | None = None
        """Once the client has left, the number of its requests whose replies it has got; until then `None`."""
        self._awaits_horizons = True
        """Whether the leader has yet to confirm that the cluster has stored its horizons.

        If so, an empty round, which makes the leader store them, must precede the next write or subscription.
        """
        self._was_cut = self._has_left = self._has_ended_input = False
        self._reader = frames.ProxyFrameReader(frames.TO_PROXY)
        self._chunks: list[bytes] = []

    @property
    def buffered_bytes(self) -> int:
        """An estimate of the memory that the circuit holds."""
        parts = [*self._transaction, *self.subscriptions, *self._chunks, *(each.encoded for each in self.round)]
        return self.waiting.size_bytes + len(self._reads) + sum(map(len, parts)) + REQUEST_OVERHEAD_BYTES * len(parts)

    @property
    def arrival(self) -> Arrival:
        """The `Arrival` of a request that reaches the proxy now."""
        return Arrival(self._host.cursor, self._outages)

    @property
    def has_requests(self) -> bool:
        """Whether a request of the client has no reply yet, or the circuit has yet to settle.

        To settle is to report to the leader which replies a client that has left got, so that its pop receipt ends.
        """
        return bool(self.round or self.pending_reads or self.waiting.requests) or self._must_settle

    @property
    def _must_settle(self) -> bool:
        return self._delivered is not None and self.has_popped

    @property
    def is_idle(self) -> bool:
        """Whether the circuit has no request in flight, no open transaction and no subscription."""
        return not (self.round or self.pending_reads or self._transaction or self.subscriptions)

    @property
    def is_blocking(self) -> bool:
        """Whether the next request to be answered may block."""
        requests = self.round or self.waiting.requests
        return bool(requests) and not self.pending_reads and RequestKind.BLOCKS in requests[0].kind

    @property
    def is_urgent(self) -> bool:
        """Whether the circuit needs a link soon.

        It does if it waits for a reply or for pub/sub messages, or must claim the pop receipt of the client's last job.
        """
        return self.has_requests or bool(self.subscriptions) or self.has_popped

    @property
    def _is_round_empty(self) -> bool:
        return bool(self.round) and not self.round[0].encoded

    @property
    def _is_settling(self) -> bool:
        return bool(self.round) and self.round[0].name == _SETTLEMENT and self._is_round_empty

    # --- the client ---

    def try_reads(self, data: bytes) -> bool:
        """Send this input to the leader as a `Reads` frame, outside any round, and return whether that was possible.

        The input must have only reads, and all earlier requests must have their replies.
        """
        if not (self.is_ready and self._takes_reads and self.is_idle) or self.waiting.requests:
            return False
        if not (count := count_reads(data)):
            return False
        self._reads, self.pending_reads = data, count
        self._host.send_to_leader(frame(_READS, data))
        return True

    def advance(self, *, continues: bool = False) -> None:
        """Send the next round, if the link is ready and all earlier requests have their replies."""
        if self.is_ready and not (self.round or self.pending_reads) and self.has_requests:
            if self._must_settle or (self._awaits_horizons and self.waiting.needs_horizons):
                name = _SETTLEMENT if self._must_settle else b""
                self.round = [RedisRequest(b"", name, RequestKind.ALONE, bool(self._transaction), self.arrival)]
            else:
                self.round = self.waiting.take()
            self._since, self._sent_ms, self.has_begun = self._host.cursor, self._host.now_ms, True
            self._send_round(continues, 0.0)

    def end_input(self) -> None:
        """Report to the leader that the client has ended its input, so that its commands no longer block.

        The client may be gone. A direct connection behaves in the same way.
        """
        if self.is_ready and not self._has_ended_input:
            self._has_ended_input = True
            self._host.send_to_leader(frame(frames.EndOfInput()))

    def lose_client(self) -> None:
        """Record that the client gets no further reply. Its requests still run."""
        if self._delivered is None:
            self._delivered = self.answered

    def abandon(self) -> bool:
        """Drop the requests of a client that has left, and return whether the circuit has yet to settle.

        To settle is to report to the leader which replies the client got, so that its pop receipt ends. That may need a
        new link.
        """
        self.lose_client()
        self.waiting = self.rounds_class()
        if self._must_settle and self.round:
            self.round = []
            self.lose_link()
        return self._must_settle

    def leave(self) -> None:
        """End the circuit. Nothing more of it is sent."""
        self._has_left = True
        if self.is_ready:
            self.is_ready = False
            self._host.send_to_leader(frame(End(self.answered)))

    def _send_round(self, continues: bool, waited_ms: float) -> None:
        arrival = self.round[0].arrival
        held_since = arrival.cursor if arrival.outages < self._outages else None
        header = Round(self.answered, continues, waited_ms, held_since, self._is_round_empty)
        if self._is_settling:
            header.delivered = self._delivered
        self._host.send_to_leader(frame(header, *[each.encoded for each in self.round]))

    # --- links ---

    def opening(self, cluster_id: str, epoch: int) -> bytes:
        """The `PROXY OPEN` request that begins a new link.

        Nothing else may be sent before its reply, because what is sent might arrive much later.
        """
        self._links += 1
        words = frames.VERSION, cluster_id, epoch, self.id.decode(), self._links, "RESUME" if self.has_begun else "NEW"
        return request(b"PROXY", b"OPEN", *[str(word).encode() for word in words])

    def move(self) -> None:
        """Forget what an idle circuit knows of its present cluster, so that it can continue in another one."""
        self._cursor, self._awaits_horizons, self.has_popped = 0, True, False

    def opened(self) -> None:
        """Continue on a new link that the leader has accepted: resume the circuit there, if it had begun."""
        self._reader, self._chunks = frames.ProxyFrameReader(frames.TO_PROXY), []
        if not self.has_begun:
            self._go_on()
        elif self.round and RequestKind.UNRECORDED in self.round[0].kind:
            self._host.close(f"its {self.round[0].name.decode().upper()} has no reply, and cannot be sent twice")
        else:
            may_have_written = any(RequestKind.WRITES in each.kind for each in self.round)
            header = Resume(self.answered, self._since if may_have_written else None, self._cursor, self._state)
            self._host.send_to_leader(frame(header, *self.subscriptions, *self._transaction))

    def lose_link(self) -> None:
        """Record that the link is gone, or that there is no leader.

        Reads that were sent outside a round, and have no reply, become the current round, so that they are sent again.
        """
        self.is_ready, self._was_cut, self._chunks = False, True, []
        if self.pending_reads:
            self.round = [
                RedisRequest(
                    request(*each), each[0].lower(), RequestKind.READS, is_in_transaction=False, arrival=self.arrival
                )
                for each in self._lost_reads()
            ]
            self._reads, self.pending_reads = b"", 0

    def _lost_reads(self) -> list[list[bytes]]:
        reads = whole_requests(self._reads, len(self._reads))
        assert reads is not None, "`count_reads` has parsed them"
        return reads[-self.pending_reads :]

    def _go_on(self) -> None:
        self.is_ready, self._has_ended_input = True, False
        self._outages += self._was_cut
        if self.round:
            self._send_round(False, self._host.now_ms - self._sent_ms)
        else:
            self.advance()

    # --- frames ---

    def receive(self, data: bytes) -> None:
        """Handle input from the current link. A frame counts whole or not at all. Raises `ValueError`."""
        for header, chunk, is_last in self._reader.feed(data):
            self._chunks.append(chunk)
            if not is_last:
                continue
            chunks, self._chunks = self._chunks, []
            if isinstance(header, ReadReplies):
                self._host.send_to_client(*chunks)
                self._note_reads(header)
            elif isinstance(header, Replies):
                if self.is_stopping and self.is_blocking and b"".join(chunks) in NO_LIST.values():
                    # The command has not timed out. Its client is closed without a reply, as by a node that stops.
                    self.waiting = self.rounds_class()
                    self._note(header)
                    self._host.close("")
                    return
                self._host.send_to_client(*chunks)
                if self._has_left:
                    return
                self._note(header)
            elif isinstance(header, Closed):
                self.is_ready = False
                self._host.send_to_client(*chunks)
                self._host.close(header.reason)
                return
            elif self.round or self.pending_reads:
                self._host.send_to_client(*chunks)

    def _note_reads(self, replies: ReadReplies) -> None:
        if not 0 <= replies.count <= self.pending_reads:
            raise ValueError("it answers more reads than were sent")
        self.pending_reads -= replies.count
        if replies.trusted > self._host.cursor:
            self._host.cursor = replies.trusted
        if not self.pending_reads:
            self._reads = b""
            self.advance()

    def _note(self, replies: Replies) -> None:
        self._cursor, self.is_authenticated = replies.cursor, replies.is_authenticated
        self._host.cursor = max(self._host.cursor, replies.cursor, replies.trusted)
        self._takes_reads = replies.takes_reads
        # The empty round of a client without a token is answered without horizons.
        is_awaited = replies.answered > self.answered and self._is_round_empty and not self._is_settling
        self._awaits_horizons = not (replies.has_horizons or is_awaited)
        if replies.state is not None:
            self._state = replies.state
        if not self.is_ready:
            self._go_on()
            return
        for subscription, is_active in replies.subscriptions.items():
            if is_active:
                self.subscriptions[subscription] = None
            else:
                self.subscriptions.pop(subscription, None)
        if (count := replies.answered - self.answered) > 0:
            if self._is_settling:
                self.has_popped = False
            elif replies.needs_acknowledgement and self.is_blocking:
                self.has_popped = True
            self._note_answered(count)
            self.advance(continues=True)
            if replies.needs_acknowledgement and not self.round:
                self._host.send_to_leader(frame(Acknowledge(self.answered)))
        elif self.round:
            if replies.is_unwritten:
                self._since = replies.cursor
            if replies.retry_as is not None:
                self.round[0] = msgspec.structs.replace(self.round[0], encoded=request(*replies.retry_as))
        if replies.is_paused:
            self._host.send_to_leader(frame(Acknowledge(self.answered)))

    def _note_answered(self, count: int) -> None:
        for each in self.round[:count]:
            if each.is_in_transaction:
                self._transaction.append(each.encoded)
            elif self._transaction:
                self._transaction = []
        del self.round[:count]
        self.answered += count
