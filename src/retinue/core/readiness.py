"""Readiness: whether a node has caught up enough to be offered for reads.

A follower serves local reads from whatever it has. During its initial sync, it would report long-committed keys as
absent. So load balancers and Sentinel clients are kept away until it has everything that was committed when its leader
connected. The replication lag of a live follower does not matter here.
"""

import math
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from retinue.core.replica import Replica


class Readiness:
    """Tracks the version that a node must trust to be ready for reads.

    A voter that restarts with data is ready until a leader connects, so that reads continue without a leader.
    """

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self._target: float = 0 if replica.voter and replica.log.trusted else math.inf
        self._has_target = False
        self._awaits_heartbeat = True

    @property
    def ready(self) -> bool:
        """Whether this node has caught up."""
        return self.replica.log.trusted >= self._target

    def lead(self) -> None:
        """Mark this node as ready: it has taken over, so it has everything."""
        self._target, self._has_target = 0, True

    def linked(self) -> None:
        """Note that a leader has connected. Its next heartbeat shows how far behind this node is."""
        self._awaits_heartbeat = True
        if not self._has_target:
            self._target = math.inf

    def snapshot_arriving(self) -> None:
        """Mark this node as not ready: it gets a snapshot, so it is behind by more than the leader's log holds."""
        self._target, self._awaits_heartbeat = math.inf, True

    def heartbeat(self, commit: int) -> None:
        """After a leader has connected, take the commit point of its first heartbeat as the version to catch up to.

        A node that is ready stays ready if it has missed no more than `Limits.catch_up_batch` versions.
        """
        if self._awaits_heartbeat:
            missing = commit - self.replica.log.trusted
            if not self.ready or missing > self.replica.limits.catch_up_batch:
                self._target = commit
            self._has_target, self._awaits_heartbeat = True, False
