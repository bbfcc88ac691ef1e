"""The read lease: for `LEASE_MS` after the start of a round, a leader serves committed reads without another one.

A follower that confirms a lease round is *bound*: it promises no later epoch for `BOUND_MS`, whatever the reason for
the take-over. Another leader commits nothing without `max(P, W)` nodes. So `min(k, n - k)` bound followers of `n` rule
that out, and a leader with a write quorum of 0 or `n` needs none.

A read may be served, at any later time, once one of these has been true since it arrived:

* the lease has held;
* enough followers have confirmed a round that began after the read had arrived, however long that has taken.

At such a moment no other leader had committed anything, so this one had the newest state. Only reads renew the lease,
so an idle cluster sends nothing for it. The lease is shorter than the fastest election.

This is the only rule of the core whose safety depends on time: the leader's clock must count a suspend, and the clocks
of two nodes must not differ in their rates by a tenth.
"""

import math
from collections.abc import Container, Iterable
from typing import TYPE_CHECKING

from retinue.core.events import ReadResult, Reason, StrongRead
from retinue.core.messages import LEASE_ROUNDS, Confirmed
from retinue.core.waits import StrongReads

if TYPE_CHECKING:
    from retinue.core.leader import Leadership

LEASE_MS = 100.0
BOUND_MS = 1.1 * LEASE_MS
RENEW_MS = LEASE_MS / 2
"""The remaining time of the lease below which a read renews it.

It is also the time after which a round of confirmations without enough responses is repeated.
"""

_HELD = ReadResult(Reason.OK)


class Lease(StrongReads):
    """The lease of one leadership, and the reads that wait for it."""

    def __init__(self, leadership: Leadership) -> None:
        super().__init__(leadership)
        self.round, self.retry_ms = LEASE_ROUNDS, RENEW_MS
        self.until_ms = -math.inf
        """The time at which the lease ends."""
        self.bound_until_ms = -math.inf
        """Until about this time, a follower may be bound."""
        self._begun_ms = -math.inf
        self._needed: list[tuple[frozenset[str], int]] = []

    def reconsider(self, quorums: Iterable[tuple[frozenset[str], int]]) -> None:
        """Recompute how many of which followers must confirm the lease.

        `quorums` has the followers and the write quorum of each configuration that may be in force.
        """
        needed = [(followers, self.followers_needed(len(followers), k)) for followers, k in quorums]
        if needed != self._needed:
            self._needed = needed
            self.until_ms = math.inf if self.is_enough(()) else -math.inf

    def followers_needed(self, followers: int, write_quorum: int) -> int:
        """How many followers must be bound by the lease, so that no other leader can commit anything."""
        return min(write_quorum, followers - write_quorum)

    def is_enough(self, names: Container[str]) -> bool:
        """Whether the confirmations of these followers grant the lease, in each configuration that may be in force."""
        return all(sum([name in names for name in followers]) >= count for followers, count in self._needed)

    def add(self, read: StrongRead) -> None:
        """Tell a read that this node still leads: at once if the lease holds, else after a round of confirmations.

        That round must begin now or later.
        """
        leadership, now = self.leadership, self.leadership.replica.now
        if now < self.until_ms:
            leadership.reply(read.call_id, _HELD)
            if now >= self.until_ms - RENEW_MS and not (self.is_in_round or leadership.transfer.is_begun):
                self._begin_round()
        elif leadership.transfer.is_begun:  # The transferee waits until no follower is bound.
            leadership.strong_reads.add(read)
        elif self.is_enough({name for name, each in leadership.progress.items() if each.reachable}):
            self.wait_for_round(read, _HELD)
        else:
            leadership.reply(read.call_id, ReadResult(Reason.NO_QUORUM))

    def _begin_round(self) -> None:
        self._begun_ms = self.leadership.replica.now
        super()._begin_round()

    def _send_confirms(self) -> None:
        super()._send_confirms()
        self.bound_until_ms = self.sent_ms + BOUND_MS

    def confirmed(self, sender: str, message: Confirmed) -> None:
        """Count a follower's confirmation of the lease, and extend `bound_until_ms`.

        The follower is bound from when it got the request, which may have been just now. Confirmations of earlier
        rounds do not count: behind a slow link, they would delay a transfer for as long as they keep arriving.
        """
        if message.round == self.round:
            self.bound_until_ms = self.leadership.replica.now + BOUND_MS
        super().confirmed(sender, message)

    def _end_round(self) -> None:
        """Extend the lease, because enough followers have confirmed the round.

        If the lease holds now, the reads that have arrived during the round are completed too, without another round.
        """
        self.until_ms = max(self.until_ms, self._begun_ms + LEASE_MS)
        if self.leadership.replica.now < self.until_ms:
            self.confirming, self.waiting = self.confirming + self.waiting, []
        super()._end_round()
