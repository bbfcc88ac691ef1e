"""Whether a follower takes its leader's messages as a reason not to elect another.

A leader with a very slow disk, or behind a link that drops many packets, is never silent for a whole election timeout.
But it stalls again and again, and each write needs several of its steps. So the follower adds up the stalls, and takes
off the time between them. Only its own run time counts as a stall, so if all disks are slow, no leader is replaced.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from retinue.core.replica import Replica

STALLED_TIMEOUTS = 1.5
"""A leader counts as silent while its stalls add up to this many election timeouts. One stall adds at most one."""


class LeaderHealth:
    """What one follower has seen of the leader of one epoch."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self.is_able = True
        """The leader can write, by its last heartbeat."""
        self._stalled_ms = 0.0
        self._heard_ms, self._heard_ran_ms = replica.now, replica.election.ran_ms

    def heard(self) -> None:
        """Handle a heartbeat, or part of a message: reset the election timer if the leader is of use."""
        now, election, limits = self.replica.now, self.replica.election, self.replica.limits
        silence_ms = election.ran_ms - max(self._heard_ran_ms, election.heard_ms)  # A long step is no silence.
        stall_ms = silence_ms if silence_ms >= limits.heartbeat_ms + election.doubt_ms else 0.0
        stalled_ms = self._stalled_ms + min(stall_ms, limits.failover_ms) - (now - self._heard_ms - stall_ms)
        limit_ms = STALLED_TIMEOUTS * limits.failover_ms
        self._stalled_ms = min(max(stalled_ms, 0.0), limit_ms + election.doubt_ms)
        self._heard_ms, self._heard_ran_ms = now, election.ran_ms
        if self.is_able and self._stalled_ms <= limit_ms:
            election.reset_timer()
