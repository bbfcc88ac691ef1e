"""Requests in flight on a leader: pending writes and linearizable reads (read index), with their timeouts.

A request that a leader cannot complete immediately waits in one of two places:

| class | requests | waiting for |
|---|---|---|
| `PendingVersions` | writes that have a version | the acknowledgements of followers |
| `StrongReads` | reads that have their value | followers to confirm that this node still leads |

Committed reads wait in the same way, but only if the lease has run out (`lease.py`).

A request timeout ends the client's wait, but never cancels a write that has a version: that write may still commit.

Why a strong read needs a round
-------------------------------
A partitioned leader does not notice that another node has taken over. It would keep returning stale values while the
new leader commits newer ones. So a strong read takes the committed value when it arrives, and then polls the followers:
`k` of them must confirm that they have promised no higher epoch. A newer leader needs `P` promises, and any `P` nodes
include one of these `k` or this leader. So at the time of the round there was no newer leader, and the value was the
latest. The round must begin after the read has arrived. One round serves all reads that wait when it begins, and no
clock is involved.
"""

import heapq
import math
from collections.abc import Container, Iterable
from typing import TYPE_CHECKING

import msgspec

from retinue.core.entries import Entry
from retinue.core.events import Outcome, ReadResult, Reason, Result, Send, StrongRead, Write
from retinue.core.messages import Confirm, Confirmed
from retinue.core.sizes import LARGE_BYTES

if TYPE_CHECKING:
    from retinue.core.leader import Leadership

# An enum member costs a lookup on every use.
_COMMITTED, _OK = Outcome.COMMITTED, Reason.OK


# --- writes that have a version ---


class VersionWaiter(msgspec.Struct, gc=False):
    """A client that waits for a version: until it commits (`acks` is `None`), or until `acks` followers have it."""

    call_id: int
    acks: int | None
    deadline: float
    replayed: bool = False
    differs: bool = False
    """The version is that of another request with the same id. The client is refused once that one has committed."""


class PendingVersion(msgspec.Struct):
    """A version that is not committed yet, or for which a client still waits."""

    version: int
    assigned_ms: float
    waiters: list[VersionWaiter]
    acked: list[tuple[str, float]]
    """The followers that have acknowledged it, each with the milliseconds since `assigned_ms`."""
    committed: bool = False
    has_own_quorum: bool = False
    """Whether a waiting client has chosen its own number of acknowledgements.

    If so, its wait may end before the version has the write quorum.
    """


class PendingVersions:
    """The versions in flight in one leadership, and the clients that wait for them."""

    def __init__(self, leadership: Leadership) -> None:
        self.leadership = leadership
        self.versions: dict[int, PendingVersion] = {}
        """The versions in flight, in order of assignment."""
        self.awaited: set[int] = set()
        """The committed versions that are kept because a client waits for more acknowledgements than a commit needs."""
        self.tail_bytes = 0
        """The size of all entries above the trusted prefix, which a take-over would have to collect."""
        self.large_bytes = 0
        """The part of `tail_bytes` that is in entries of at least `LARGE_BYTES`.

        The executor keeps it within bounds by holding writes back, so it never makes a write fail.
        """
        self._awaited_order: list[int] = []
        self._deadlines: list[tuple[float, int]] = []
        """A heap of (deadline, version)."""

    @property
    def undecided(self) -> int:
        """How many versions are not committed yet."""
        return len(self.versions) - len(self.awaited)

    def all(self) -> list[PendingVersion]:
        """A list of all versions in flight, which stays as it is while they commit."""
        return list(self.versions.values())

    def among(self, versions: Iterable[int]) -> list[PendingVersion]:
        """The given versions that are in flight."""
        return [self.versions[version] for version in versions if version in self.versions]

    def append(self, entry: Entry) -> PendingVersion:
        """Put an entry into the log; its version is pending from now on."""
        assert entry.version not in self.versions, "a leader assigns a version once"
        self.leadership.log.accept(entry)
        self.tail_bytes += (size_bytes := len(entry.key) + len(entry.value))
        if size_bytes >= LARGE_BYTES:
            self.large_bytes += size_bytes
        pending = self.versions[entry.version] = PendingVersion(entry.version, self.leadership.replica.now, [], [])
        return pending

    def join(self, version: int, write: Write, *, replayed: bool = False, differs: bool = False) -> PendingVersion:
        """Make the client of a write wait for `version`.

        For a retry (`replayed`), that version may be committed and no longer tracked here. It is then added again.
        A retry that `differs` from the first write waits for the commit, because that write may yet be lost.
        """
        if version not in self.versions:
            holders = self.leadership.holders(version)
            self.versions[version] = PendingVersion(version, self.leadership.replica.now, [], holders, committed=True)
        pending = self.versions[version]
        acks = None if differs else write.acks
        pending.waiters.append(VersionWaiter(write.call_id, acks, write.deadline, replayed, differs))
        if acks is not None:
            pending.has_own_quorum = True
        if write.deadline < math.inf:
            heapq.heappush(self._deadlines, (write.deadline, version))
        return pending

    def decided(self) -> int:
        """The version up to which acknowledgements no longer matter: all is trusted, and no client waits for more."""
        order, trusted = self._awaited_order, self.leadership.log.trusted
        while order and order[0] not in self.awaited:
            heapq.heappop(order)
        return min(order[0] - 1, trusted) if order else trusted

    def serve(self, pending: PendingVersion) -> None:
        """Reply to the clients of a version that have as many acknowledgements as they wait for.

        A committed version for which no client waits any more is forgotten.
        """
        waiting, pending.waiters = pending.waiters, []
        for waiter in waiting:
            has_enough = pending.committed if waiter.acks is None else self._has_acks(pending, waiter.acks)
            if has_enough and self.leadership.recovered:
                self._reply(pending, waiter, _COMMITTED if pending.committed else Outcome.ACCEPTED, _OK)
            else:
                pending.waiters.append(waiter)
        if pending.committed and self.versions.get(pending.version) is pending:
            if not pending.waiters:
                del self.versions[pending.version]
                self.awaited.discard(pending.version)
            elif pending.version not in self.awaited:
                self.awaited.add(pending.version)
                heapq.heappush(self._awaited_order, pending.version)

    def _has_acks(self, pending: PendingVersion, acks: int) -> bool:
        """Whether a version satisfies a client that waits for `acks` acknowledgements.

        If `acks` is at least the write quorum, the version must also be committed.
        """
        return len(pending.acked) >= acks and (pending.committed or acks < self.leadership.quorum)

    def _reply(self, pending: PendingVersion, waiter: VersionWaiter, outcome: Outcome, reason: Reason) -> None:
        leadership, acked = self.leadership, tuple(pending.acked)
        required = leadership.reconfiguration.quorum if waiter.acks is None else waiter.acks
        result = Result(
            outcome, reason, pending.version, leadership.epoch, len(acked), required, acked, replayed=waiter.replayed
        )
        if waiter.differs and outcome is _COMMITTED:
            result = Result(Outcome.NOT_WRITTEN, Reason.REQUEST_ID_REUSED, pending.version, is_final=True)
        leadership.reply(waiter.call_id, result)

    def _reply_early(self, pending: PendingVersion, until: float, reason: Reason) -> None:
        """Reply to the waiters with a deadline up to `until`: as committed if that is certain, else as unknown."""
        certain = pending.committed and self.leadership.recovered
        for waiter in [waiter for waiter in pending.waiters if waiter.deadline <= until]:
            pending.waiters.remove(waiter)
            self._reply(pending, waiter, Outcome.COMMITTED if certain else Outcome.UNKNOWN, reason)
        self.serve(pending)

    def tick(self) -> None:
        """Time out the waiters whose deadline has passed, and drop the deadlines of completed versions."""
        replica = self.leadership.replica
        now, deadlines = replica.long_steps.due_ms(replica.now), self._deadlines
        while deadlines and (deadlines[0][0] <= now or deadlines[0][1] not in self.versions):
            if (pending := self.versions.get(heapq.heappop(deadlines)[1])) is not None:
                self._reply_early(pending, now, Reason.TIMEOUT)

    def release_all(self, reason: Reason) -> None:
        """Reply to all waiters now. Their versions may still commit, perhaps under another leader."""
        for pending in self.all():
            self._reply_early(pending, math.inf, reason)


# --- reads that wait for a round ---


class StrongReads:
    """The strong reads of one leadership, each with the value that it will return."""

    def __init__(self, leadership: Leadership) -> None:
        self.leadership = leadership
        self.round = 0
        self.is_in_round = False
        self.retry_ms = leadership.replica.limits.seal_retry_ms
        self.waiting: list[tuple[StrongRead, ReadResult]] = []
        """Reads that arrived after the current round began, and wait for the next."""
        self.confirming: list[tuple[StrongRead, ReadResult]] = []
        """The reads, with their results, that are returned when the followers confirm the round in progress."""
        self.confirmed_by: set[str] = set()
        self.sent_ms = 0.0

    def add(self, read: StrongRead) -> None:
        """Read the committed value now, and return it once the followers have confirmed that this node still leads.

        Their round of confirmations must begin now or later.
        """
        leadership = self.leadership
        if not leadership.recovered:
            leadership.reply(read.call_id, ReadResult(Reason.RECOVERING))
        elif leadership.reachable < leadership.quorum:
            leadership.reply(read.call_id, ReadResult(Reason.NO_QUORUM))
        else:
            session = leadership.replica.session(read.key)
            self.wait_for_round(read, ReadResult(_OK, leadership.committed_row(read.key), session))

    def wait_for_round(self, read: StrongRead, result: ReadResult) -> None:
        """Hold a read's result until followers confirm the leadership, in a round that begins now or later."""
        self.waiting.append((read, result))
        if not self.is_in_round:
            self._begin_round()

    def _begin_round(self) -> None:
        self.round += 1
        self.is_in_round = True
        self.confirming, self.waiting = self.waiting, []
        self.confirmed_by = set()
        self._send_confirms()
        self._finish_if_confirmed()

    def _send_confirms(self) -> None:
        leadership = self.leadership
        self.sent_ms = leadership.replica.now
        for progress in leadership.progress.values():
            if progress.reachable:
                leadership.replica.out.append(Send(progress.name, Confirm(leadership.epoch, self.round)))

    def confirmed(self, sender: str, message: Confirmed) -> None:
        """Count a follower's confirmation that it has promised no higher epoch, if it is a voter."""
        leadership = self.leadership
        if leadership.progress[sender].voter and (message.epoch, message.round) == (leadership.epoch, self.round):
            self.confirmed_by.add(sender)
            self._finish_if_confirmed()

    def _finish_if_confirmed(self) -> None:
        if self.is_in_round and self.is_enough(self.confirmed_by):
            self._end_round()

    def is_enough(self, names: Container[str]) -> bool:
        """Whether these followers make up a write quorum, so that their confirmations complete a round."""
        leadership, reconfiguration = self.leadership, self.leadership.reconfiguration
        members = [each.name for each in reconfiguration.followers if each.name in names]
        return len(members) >= leadership.quorum and (not reconfiguration.is_joint or leadership.is_quorum(members))

    def _end_round(self) -> None:
        for read, result in self.confirming:
            self.leadership.reply(read.call_id, result)
        self.confirming, self.is_in_round = [], False
        if self.waiting:
            self._begin_round()

    def tick(self) -> None:
        """Time out the reads whose deadline has passed, and repeat overdue confirmation requests."""
        replica = self.leadership.replica
        now = replica.long_steps.due_ms(replica.now)
        for read, _ in [*self.confirming, *self.waiting]:
            if read.deadline <= now:
                self.leadership.reply(read.call_id, ReadResult(Reason.TIMEOUT))
        self.confirming = [item for item in self.confirming if item[0].deadline > now]
        self.waiting = [item for item in self.waiting if item[0].deadline > now]
        is_overdue = replica.now >= self.sent_ms + self.retry_ms
        if self.waiting and not self.confirming:
            self._begin_round()
        elif is_overdue and self.confirming:
            self._send_confirms()
        elif is_overdue:
            self.is_in_round = False

    def end(self, reason: Reason) -> None:
        """Fail all reads at the end of the leadership: none can be confirmed."""
        for read, _ in [*self.confirming, *self.waiting]:
            self.leadership.reply(read.call_id, ReadResult(reason))
