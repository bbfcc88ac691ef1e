"""Leader tracking: the current leader, since when and why, for the log, `GET /status` and the metrics."""

from __future__ import annotations

import logging
import time

from retinue.core.replica import Replica
from retinue.core.takeover import Mode

log = logging.getLogger("retinue.node.leaders")

NO_LEADER_GRACE_S = 2.0
"""A node reports why there is no leader only after this long: a normal election is faster."""

_REASONS = {
    Mode.BOOTSTRAP.value: "it bootstrapped the cluster",
    Mode.RESUME.value: "it was the leader before its restart",
    Mode.PROMOTE.value: "it was promoted by an operator",
    Mode.ELECTION.value: "it was elected, because the previous leader restarted, sent no heartbeat, or could not write",
    Mode.RETURN.value: "it is the configured leader, and took the leadership back",
    Mode.TRANSFER.value: "the previous leader transferred the leadership to it before it stopped",
}


class Leaders:
    """Tracks leader changes as this node observes them."""

    def __init__(self, replica: Replica) -> None:
        self.leader: str | None = None
        """The leader from which this node gets heartbeats, if any."""
        self.since_s = time.monotonic()
        """When `leader` last changed, by `time.monotonic`."""
        self.changes = 0
        """How many successive leaders this node has observed."""
        self._replica = replica
        self._epoch = 0
        self._logged: str | None = None

    @property
    def reason(self) -> str | None:
        """Why the current leader leads; `None` if there is none, or the reason is not known here."""
        return _REASONS.get(self._replica.led_by) if self.leader is not None else None

    def poll(self) -> None:
        """Detect and log a leader change. Called at each tick."""
        replica = self._replica
        leader = replica.heard_leader
        if leader is not None and replica.promised != self._epoch:
            self.changes += 1
        elif leader == self.leader:
            self._log_why_nobody_leads()
            return
        self.leader, self.since_s = leader, time.monotonic()
        if leader is None and replica.leader is None and replica.promised > self._epoch:
            log.info("a take-over for epoch %d has begun", replica.promised)
        elif leader is None:
            log.warning("lost leader %s: no heartbeat, or it cannot write", replica.leader or "(unknown)")
        else:
            self._epoch, self._logged = replica.promised, None
            log.info("%s leads in epoch %d%s", leader, self._epoch, f": {self.reason}" if self.reason else "")

    def _log_why_nobody_leads(self) -> None:
        message = self.why_nobody_leads()
        if message is not None and message != self._logged:
            self._logged = message
            log.warning("%s", message)

    def why_nobody_leads(self) -> str | None:
        """Why there is no leader, once this node has been without one for longer than an election; else `None`."""
        replica, election = self._replica, self._replica.election
        if election.pre_vote_ms is None or time.monotonic() < self.since_s + NO_LEADER_GRACE_S:
            return None
        needed, present, nodes = election.needed, len(election.links) + 1, len(replica.membership.names)
        if present >= needed:
            return "This node gets no heartbeat from the leader, but others do, so no election starts: check the links."
        return (
            f"Nobody leads: {needed} of the {nodes} nodes must take part in an election, and {present} are "
            f"here. Start {' or '.join(election.absent)}. If they are gone for good, promote a node by hand; "
            "with --accept-loss only if that is refused."
        )
