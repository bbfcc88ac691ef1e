"""Who leads, since when and why, as this node sees it: for the log, `GET /status` and the metrics."""

from __future__ import annotations

import logging
import time

from retinue.core.replica import Replica
from retinue.core.takeover import Mode

log = logging.getLogger("retinue.node.leaders")

PATIENCE_S = 2.0
"""How long nobody may lead before a node says what is missing: an election is faster."""

_REASONS = {
    Mode.BOOTSTRAP.value: "it founded the cluster",
    Mode.RESUME.value: "it led before it was restarted",
    Mode.PROMOTE.value: "it was promoted by hand",
    Mode.ELECTION.value: "it was elected, because the leader before was restarted, was not heard, or could not write",
    Mode.RETURN.value: "it is the configured leader, and took the leadership back",
}


class Leaders:
    """The leader that this node hears, and those before.

    `leader`: its name, or `None`. `since_s`: since when that is so, on the clock of `time.monotonic`. `changes`: how
    many leaders this node has heard, one after another.
    """

    def __init__(self, replica: Replica) -> None:
        self.leader: str | None = None
        self.since_s = time.monotonic()
        self.changes = 0
        self._replica = replica
        self._epoch = 0
        self._said: str | None = None

    @property
    def reason(self) -> str | None:
        """Why the present leader leads; `None` if there is none, or nobody has told this node."""
        return _REASONS.get(self._replica.led_by) if self.leader is not None else None

    def look(self) -> None:
        """Notice a change. Called a few times a second."""
        replica = self._replica
        leader = replica.heard_leader
        if leader is not None and replica.promised != self._epoch:
            self.changes += 1
        elif leader == self.leader:
            self._say_why_nobody_leads()
            return
        self.leader, self.since_s = leader, time.monotonic()
        if leader is None:
            log.warning("%s is not heard any more, or cannot write", replica.leader or "the leader")
        else:
            self._epoch, self._said = replica.promised, None
            log.info("%s leads in epoch %d%s", leader, self._epoch, f": {self.reason}" if self.reason else "")

    def _say_why_nobody_leads(self) -> None:
        sentence = self.why_nobody_leads()
        if sentence is not None and sentence != self._said:
            self._said = sentence
            log.warning("%s", sentence)

    def why_nobody_leads(self) -> str | None:
        """What is missing, once this node has looked for a leader for longer than an election takes; else `None`."""
        replica, election = self._replica, self._replica.election
        if election.asked_ms is None or time.monotonic() < self.since_s + PATIENCE_S:
            return None
        needed, present = election.needed, len(election.links) + 1
        if present >= needed:
            return "This node hears no leader, but others do, so it does not replace it: see whether links are cut."
        return (
            f"Nobody leads: {needed} of the {replica.nodes} nodes must take part in an election, and {present} are "
            f"here. Start {' or '.join(election.absent)}. If they are gone for good, promote a node by hand; "
            "with --accept-loss only if that is refused."
        )
