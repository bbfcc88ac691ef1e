"""Elections: which node tries to lead, and when.

`takeover` makes it safe that any node tries at any time. What is decided here only spares the cluster attempts that
would help nobody. This is the one place of the core where a guess about time decides anything, and a wrong guess costs
an attempt, never data.

1. A leader is *able* while as many followers as a write needs have answered it lately, and its disk has room. Its
   heartbeats say so. If it is not able, it refuses writes, but goes on leading, and supports any node that wants to
   replace it.
2. A follower *misses* a leader when it has heard no able one for `failover_ms`. Only the time in which it ran itself
   counts: after a pause, or on a busy machine, the silence may have been its own.
3. A node that misses a leader first asks all others whether they miss one too (in Raft: the pre-vote). This changes
   nothing anywhere. It takes over only if `max(P, W)` voters agree, itself included: `P` to take over, and `W` because
   a leader that cannot write helps nobody. As `P + W = N + 1`, that is always a majority.
4. A leader that was restarted asks in the same way, but at once. So it never replaces a leader elected meanwhile.
   During its turn it supports no other node: all that lacked only its vote would take over at the same moment.

Members try in turn, beginning after the last leader, because the core has no dice that could keep two of them apart.

The simulator's mutants override methods of `Election`, to show that the tests notice when a rule is missing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from retinue.core.entries import Configuration, Kind
from retinue.core.events import CloseLinks, LinkUp, OpenLinks, Reason, Send
from retinue.core.log import decode_configuration
from retinue.core.messages import PreVote, PreVoteResponse
from retinue.core.quorum import owner_of, replicas_needed
from retinue.core.takeover import Mode, Stage, Takeover

if TYPE_CHECKING:
    from retinue.core.replica import Replica


LONGEST_TICK_MS = 100.0
"""If more time has passed between two ticks, the node stood still, and the rest does not count as running."""

LINK_LOST_MS = 200.0
"""How long a follower waits for a leader whose link was closed: its process is probably dead."""

TURN_MS = 150.0
"""How long each member waits for the one whose turn comes before it."""

RETURN_MS = 2000.0
"""How long the configured leader runs after a start before it takes the leadership back."""

LONGEST_RETURN_PAUSE_MS = 60_000.0
"""After an attempt to return has failed, the pause doubles up to this: each attempt may hold writes back."""


class Election:
    """Whether this node misses a leader, and its question to the others.

    `ran_ms`: for how long this node has run, without pauses. `heard_ms`: when it heard an able leader, on that clock.
    `heard_once`: it has heard one since it was started. `link_lost`: the leader has closed its link. `led_last`: this
    node led last, so it need not wait. `failed`: its last attempt has failed, so the others go first. `returns`: this
    node is the configured leader and has not led since it was started. `links`: members that can be asked.
    `supporters`: those that have agreed in this `round`; `asked_ms`: when it began, or `None` if nothing is asked.
    """

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self.ran_ms = 0.0
        self.heard_ms = 0.0
        self.heard_once = False
        self.link_lost = False
        self.led_last = False
        self.failed = False
        self.returns = False
        self._return_ms = self._return_pause_ms = RETURN_MS
        self._return_epoch = 0
        self.round = 0
        self.asked_ms: float | None = None
        self.links: dict[str, LinkUp] = {}
        self.supporters: set[str] = set()
        self._ticked_ms = replica.now

    @property
    def enabled(self) -> bool:
        """Whether nodes take over by themselves. If not, a person promotes one."""
        return self.replica.limits.failover_ms > 0

    @property
    def will_return(self) -> bool:
        """Whether this node is the configured leader and is still to take the leadership back."""
        return self.returns and self.enabled

    # --- hearing a leader ---

    def hear(self) -> None:
        """This node hears an able leader, is one, or has promised the epoch of a candidate with enough support."""
        self.heard_ms = self.ran_ms
        self.heard_once = True
        self.link_lost = self.led_last = self.failed = False
        self._withdraw()

    def inbound_link_down(self, name: str) -> None:
        """A link that another node had opened is closed."""
        leadership = self.replica.leadership
        if leadership is not None:
            leadership.transfer.inbound_link_down(name)
        elif self.is_last_leader(name):
            self.link_lost = True

    def is_last_leader(self, name: str) -> bool:
        """Whether the epoch that this node has promised belongs to this member."""
        replica = self.replica
        return replica.promised > 0 and replica.members[owner_of(replica.promised, replica.nodes)] == name

    @property
    def silence_ms(self) -> float:
        """For how long this node has run without hearing an able leader, or being one."""
        return self.ran_ms - self.heard_ms

    @property
    def misses_leader(self) -> bool:
        """Whether this node supports a candidate: never while its own elections are off."""
        silent = self.link_lost or self.led_last or self.silence_ms >= self.replica.limits.failover_ms
        return self.enabled and silent

    @property
    def doubts_leader(self) -> bool:
        """Whether clients should look for a new leader: the present one, maybe this node, seems to be gone."""
        return self.enabled and (self.link_lost or self.silence_ms >= self.replica.limits.failover_ms / 3)

    # --- whose turn it is ---

    def tick(self) -> None:
        """Count the time in which this node ran; ask the others when it is time for that."""
        replica, now = self.replica, self.replica.now
        self.ran_ms += min(now - self._ticked_ms, LONGEST_TICK_MS)
        self._ticked_ms = now
        if not self.enabled:
            return
        if replica.leadership is not None:
            self.returns = False
            if replica.leadership.able:
                self.hear()
        elif replica.takeover is not None:
            if self._is_stuck(replica.takeover):
                replica.step_down(Reason.TIMEOUT)
        elif not self.may_lead:
            self._withdraw()
        elif self.asked_ms is not None:
            if now >= self.asked_ms + replica.limits.seal_retry_ms:
                self._ask()
        elif self.is_due:
            replica.out.append(OpenLinks())
            self._ask()
        elif self._may_return:
            self._return()

    def _return(self) -> None:
        """Try to take the leadership back, unless an operator has promoted another node since the last attempt."""
        replica = self.replica
        if 0 < self._return_epoch < replica.promised and replica.led_by == Mode.PROMOTE.value:
            self.returns = False
            return
        self._return_epoch = replica.promised
        self._return_pause_ms = min(2 * self._return_pause_ms, LONGEST_RETURN_PAUSE_MS)
        self._return_ms = self.ran_ms + self._return_pause_ms
        replica.take_over(Mode.RETURN)

    def _is_stuck(self, takeover: Takeover) -> bool:
        """Whether a candidate that no person chose has had its time. To go on would depose the next leader."""
        unasked = takeover.mode in (Mode.ELECTION, Mode.RETURN)
        return unasked and takeover.stage is not Stage.FETCHING and self._is_late(takeover)

    def _is_late(self, takeover: Takeover) -> bool:
        """Whether a take-over has not come further for so long that another node may try."""
        return self.replica.now >= takeover.moved_ms + self.replica.limits.failover_ms

    @property
    def may_lead(self) -> bool:
        """Whether this node would be of use as a leader."""
        return self.replica.may_vote and self.replica.cluster_id != "" and not self.replica.disk_low

    @property
    def is_due(self) -> bool:
        """Whether it is this node's turn to ask the others."""
        if self.led_last:
            return True
        patience_ms = LINK_LOST_MS if self.link_lost else self.replica.limits.failover_ms
        if not self.heard_once:
            patience_ms *= 2  # all nodes may just have been started: the last leader goes first
        return self.silence_ms >= patience_ms + self._turn * TURN_MS

    @property
    def _turn(self) -> int:
        """How many members go first: those between the last leader and this node, and all if it lacks much."""
        replica = self.replica
        turn = (replica.index - owner_of(replica.promised, replica.nodes) - 1) % replica.nodes
        return turn + replica.nodes if self.failed or self._is_behind else turn

    @property
    def _is_behind(self) -> bool:
        replica = self.replica
        return replica.follower.commit - replica.log.trusted > replica.limits.catch_up_batch

    @property
    def _may_return(self) -> bool:
        """Whether the configured leader tries to take the leadership back now, from a leader that it hears."""
        in_step = self.replica.leader is not None and not self.doubts_leader and not self._is_behind
        return self.returns and in_step and self.ran_ms >= self._return_ms

    def attempt_failed(self) -> None:
        """This node has tried to lead in vain: let all others have their turn first."""
        self.failed = True
        self.link_lost = self.led_last = False
        self.heard_ms = max(self.heard_ms, self.ran_ms - self.replica.limits.failover_ms)

    # --- asking the others ---

    def _ask(self) -> None:
        """Ask all in a new round. Answers to an earlier one may be out of date."""
        self.asked_ms = self.replica.now
        self.round += 1
        self.supporters.clear()
        for peer in sorted(self.links):
            self._ask_one(peer)
        self._take_over_if_enough()

    def _ask_one(self, peer: str) -> None:
        replica = self.replica
        question = PreVote(self.round, replica.node_id, replica.log.configuration_version)
        replica.out.append(Send(peer, question))

    def link_up(self, link: LinkUp) -> None:
        """Another member can be asked."""
        if self.asked_ms is not None:
            self.links[link.peer] = link
            self._ask_one(link.peer)

    @property
    def absent(self) -> list[str]:
        """Members that cannot be asked now."""
        return [name for name in self.replica.members if name != self.replica.name and name not in self.links]

    def link_down(self, peer: str) -> None:
        """A member is out of reach. What it has answered stays valid."""
        self.links.pop(peer, None)

    def stop_asking(self) -> dict[str, LinkUp]:
        """Ask no more; the links that are open."""
        links, self.links = self.links, {}
        self.asked_ms = None
        return links

    def _withdraw(self) -> None:
        """Take the question back, if there is one."""
        if self.asked_ms is not None:
            self.stop_asking()
            self.replica.out.append(CloseLinks())

    def answer(self, sender: str, question: PreVote) -> None:
        """Another node wants to lead: say whether this one supports it."""
        replica = self.replica
        if replica.leadership is not None:
            willing = not replica.leadership.able
        elif replica.takeover is not None:
            willing = self._is_late(replica.takeover)
        else:
            goes_first = self.led_last and self.silence_ms < TURN_MS
            willing = (self.misses_leader and not goes_first) or self.is_last_leader(sender)
        answer = PreVoteResponse(
            question.round,
            willing and not replica.quarantined and not self.is_replaced(sender, question.node_id, question.configured),
            replica.may_vote,
            replica.node_id,
            replica.promised,
            replica.log.configuration_version,
        )
        replica.out.append(Send(sender, answer))

    def is_replaced(self, name: str, node_id: str, configured: int) -> bool:
        """Whether a newer configuration than that of version `configured` names another disk for a member.

        The old disk could not lead, but would try for ever.
        """
        log = self.replica.log
        known = {} if log.configuration is None else log.configuration.members
        return log.configuration_version > configured and known.get(name, node_id) != node_id

    def answered(self, sender: str, answer: PreVoteResponse) -> None:
        """Another node says whether it supports this one."""
        if self.asked_ms is None or answer.round != self.round or sender not in self.links:
            return
        self.links[sender] = msgspec.structs.replace(self.links[sender], promised=answer.promised)
        is_voter = answer.voter or self._is_admitted(sender, answer)
        if answer.willing and is_voter and not self.is_replaced(sender, answer.node_id, answer.configured):
            self.supporters.add(sender)
            self._take_over_if_enough()

    def _is_admitted(self, name: str, answer: PreVoteResponse) -> bool:
        """Whether this node trusts a configuration that admits a learner which has not heard of it yet."""
        log = self.replica.log
        known = {} if log.configuration is None else log.configuration.members
        return log.configuration_version > answer.configured and known.get(name) == answer.node_id

    def _take_over_if_enough(self) -> None:
        if len(self.supporters) + 1 >= self.needed:
            self.replica.take_over(Mode.ELECTION).tick()

    @property
    def needed(self) -> int:
        """Voters that must miss a leader, this node included, whichever of the known configurations is in force."""
        replica, log = self.replica, self.replica.log
        configurations = [log.configuration or Configuration(replica.bootstrap_quorum)]
        configurations += [decode_configuration(entry) for entry in log.above.values() if entry.kind == Kind.CONFIG]
        quorums = {configuration.write_quorum for configuration in configurations}
        return max(max(replica.promises_needed(k), replicas_needed(k)) for k in quorums)
