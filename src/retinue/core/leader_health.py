"""Detection of a leader that keeps stalling, so that its followers elect another although it is not silent.

A leader with a very slow disk, or behind a link that drops many packets, is never silent for a whole election timeout.
But it stalls again and again, and each write needs several cycles of its driver. So the follower adds up the stalls,
and takes off the time between them. Only its own run time counts as a stall, so if all disks are slow, no leader is
replaced.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from retinue.core.replica import Replica

STALLED_TIMEOUTS, LONGEST_STALL_TIMEOUTS = 1.5, 0.7
"""Two limits on the sum of a leader's stalls, both as multiples of the election timeout.

Above `STALLED_TIMEOUTS`, the follower misses the leader. One stall adds at most `LONGEST_STALL_TIMEOUTS` to the sum, so
that takes at least three stalls.
"""


class LeaderHealth:
    """The stalls that one follower has seen in the leader of one epoch."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self._stalled_ms = 0.0
        self._heard_ms, self._heard_ran_ms = replica.now, replica.election.ran_ms

    @property
    def keeps_stalling(self) -> bool:
        """Whether the leader has stalled so much that it should be replaced.

        If so, neither its messages nor its long steps reset this node's election timer.
        """
        return self._stalled_ms > STALLED_TIMEOUTS * self.replica.limits.failover_ms

    def heard(self, *, is_able: bool) -> None:
        """Handle a message of the leader: reset the election timer, unless it cannot write or keeps stalling."""
        now, election, limits = self.replica.now, self.replica.election, self.replica.limits
        silence_ms = election.ran_ms - max(self._heard_ran_ms, election.heard_ms)  # A long step is no silence.
        stall_ms = silence_ms if silence_ms >= limits.heartbeat_ms + election.doubt_ms else 0.0
        calm_ms = now - self._heard_ms - stall_ms
        stalled_ms = self._stalled_ms + min(stall_ms - calm_ms, LONGEST_STALL_TIMEOUTS * limits.failover_ms)
        self._stalled_ms = min(max(stalled_ms, 0.0), STALLED_TIMEOUTS * limits.failover_ms + election.doubt_ms)
        self._heard_ms, self._heard_ran_ms = now, election.ran_ms
        if is_able and self.keeps_stalling:
            election.heard_stalling_leader()
        elif is_able:
            election.reset_timer()
