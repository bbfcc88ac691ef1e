"""Mutants of the read lease: one for each rule in `core/lease.py`. See `mutants.py`."""

from retinue.core.events import ReadResult, Reason, StrongRead
from retinue.core.follower import Follower
from retinue.core.lease import LEASE_MS, Lease
from retinue.lab.simulator.faults import draw_deserted
from retinue.lab.simulator.mutant_registry import mutant


@mutant("a follower that has confirmed a lease promises no later epoch until it is over", draw_deserted)
class _IgnoresLease(Follower):
    @property
    def is_bound(self) -> bool:
        return False


@mutant("a lease needs min(k, n - k) followers", draw_deserted)
class _OneBoundFollowerTooFew(Lease):
    def followers_needed(self, followers: int, write_quorum: int) -> int:
        return max(0, super().followers_needed(followers, write_quorum) - 1)


@mutant("a lease counts from the start of its round", draw_deserted)
class _LeaseCountsFromResponse(Lease):
    def _end_round(self) -> None:
        self.until_ms = max(self.until_ms, self.leadership.replica.now + LEASE_MS)
        super()._end_round()


@mutant("a committed read needs the lease or a round", draw_deserted)
class _ReadsWithoutLease(Lease):
    def add(self, read: StrongRead) -> None:
        self.leadership.reply(read.call_id, ReadResult(Reason.OK))
