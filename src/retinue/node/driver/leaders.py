"""Leader tracking: the current leader, since when and why, for the log, `GET /status` and the metrics."""

import logging

from retinue.core.quorum import WIDE_EPOCHS
from retinue.core.replica import Replica
from retinue.core.takeover import Mode
from retinue.node.naming import RECOVER, UNLABELLED, Naming
from retinue.plumbing import clock
from retinue.plumbing.settings import START_GRACE_S

log = logging.getLogger(__name__)

NO_LEADER_GRACE_S = 2.0
"""A node reports why there is no leader only after this long: a normal election is faster."""

FRESH_ROUNDS = 2
"""A member that has not responded in so many earlier rounds of a pre-vote counts as silent."""

_REASONS = {
    Mode.BOOTSTRAP.value: "it created the cluster",
    Mode.RESUME.value: "it was the leader before its restart",
    Mode.PROMOTE.value: "it was promoted by an operator",
    Mode.ELECTION.value: "it was elected, because the previous leader restarted, sent no heartbeat, or could not write",
    Mode.RETURN.value: "it is the configured leader, and took the leadership back",
    Mode.TRANSFER.value: "the previous leader transferred the leadership to it before it stopped",
}


class Leaders:
    """Tracks leader changes as this node observes them."""

    def __init__(self, replica: Replica, naming: Naming = UNLABELLED) -> None:
        self.leader: str | None = None
        """The leader from which this node gets heartbeats, if any."""
        self.since_s = clock.node_s()
        """When `leader` last changed, by `clock.node_s`."""
        self.changes = 0
        """How many successive leaders this node has observed."""
        self._replica = replica
        self._naming = naming
        self._epoch = 0
        self._must_log_leader = False
        self._logged: tuple[int, str] | None = None

    @property
    def reason(self) -> str | None:
        """Why the current leader leads; `None` if there is none, or the reason is not known here."""
        replica = self._replica
        if self.leader is None:
            return None
        # `retinue init` creates the data and then starts the node, so even a new cluster has had a take-over.
        is_start = replica.led_by == Mode.ELECTION.value or (
            replica.led_by == Mode.RESUME.value and self._naming.is_in_home
        )
        if is_start and replica.nodes == 1 and replica.promised < WIDE_EPOCHS:
            return "it is the first node of the cluster, and no other has led"
        return _REASONS.get(replica.led_by)

    def poll(self) -> None:
        """Detect and log a leader change. Called at each tick."""
        replica, named = self._replica, self._naming.name
        leader = replica.heard_leader
        if leader is not None and replica.promised != self._epoch:
            self.changes += 1
        elif leader == self.leader:
            self._log_leader()
            self._log_why_nobody_leads()
            return
        self.leader, self.since_s = leader, clock.node_s()
        if leader is None and replica.leader is None and replica.promised > self._epoch:
            log.info("a take-over for epoch %d has begun", replica.promised)
        elif leader is None:
            log.warning("lost leader %s: no heartbeat, or it cannot write", named(replica.leader or "(unknown)"))
        else:
            self._epoch, self._logged, self._must_log_leader = replica.promised, None, True
            self._log_leader()

    def _log_leader(self) -> None:
        """Log the name of a new leader.

        A machine that is joining postpones this until it has the roster, which has the operator's names for the nodes.
        """
        if not self._must_log_leader or self.leader is None:
            return
        name = self._naming.name(self.leader)
        if name != self.leader or not self._naming.is_in_home or self._replica.trusted_configuration.roster:
            self._must_log_leader = False
            log.info("%s leads in epoch %d%s", name, self._epoch, f": {self.reason}" if self.reason else "")

    def _log_why_nobody_leads(self) -> None:
        if (message := self.why_nobody_leads()) is None:
            return
        is_starting = not self.changes and clock.node_s() < self.since_s + START_GRACE_S
        level = logging.INFO if is_starting else logging.WARNING
        if (level, message) != self._logged:
            self._logged = level, message
            log.log(level, "%s", message)

    def why_nobody_leads(self) -> str | None:
        """Why there is no leader, once this node has been without one for longer than an election; else `None`."""
        replica, election = self._replica, self._replica.election
        if self.leader is not None or clock.node_s() < self.since_s + NO_LEADER_GRACE_S:
            return None
        if election.pre_vote_ms is not None:
            return self._why_no_election()
        if election.enabled and replica.cluster_id and not (replica.voter or replica.is_shut_out):
            return "This node hears no leader, and has no vote to elect one: see the status of a node that has a vote."
        return None

    def _why_no_election(self) -> str:
        """Explain why no leader is elected, from the responses to this node's pre-vote."""
        replica, election, names = self._replica, self._replica.election, self._naming.names
        responses = {
            name: response
            for name, response in election.responses.items()
            if name in election.links and response.round >= election.round - FRESH_ROUNDS
        }
        learners = [name for name, response in responses.items() if not response.voter]
        present = len(responses) - len(learners) + 1
        if present >= election.needed:
            content = [name for name, response in responses.items() if response.voter and not response.willing]
            if not content:
                return "Nobody leads: an election is in progress."
            return (
                f"This node gets no heartbeat from the leader, unlike {names(content)}: check its link to the leader."
            )
        needed, nodes = election.needed, len(replica.membership.names)
        here = "1 is" if present == 1 else f"{present} are"
        count = f"{needed} of the {nodes} nodes must take part in an election, and {here} here."
        is_alone = not responses  # It cannot know whether the others are down, or have a leader.
        parts = [f"This node reaches no other node: {count}" if is_alone else f"Nobody leads: {count}"]
        if (absent := election.absent) and is_alone:
            parts.append(f"Start {names(absent, 'or')}, or if they are running, check this node's network.")
        elif absent:
            parts.append(f"Start or reconnect {names(absent, 'or')}.")
        if silent := [name for name in election.links if name not in responses]:
            parts.append(f"No response comes from {names(silent)}, over a link that is open.")
        if learners:
            parts.append(f"A new or damaged disk has no vote: {names(learners)}.")
        cure = "run `retinue promote`; with --accept-loss only if that is refused"
        parts.append(f"If the others are gone for good, {RECOVER if self._naming.is_in_home else cure}.")
        return " ".join(parts)
