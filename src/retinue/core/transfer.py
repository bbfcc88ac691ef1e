"""Leadership transfer: a planned change of leader that leaves no write with an unknown outcome.

The transferee requests the leadership. The leader holds back new writes, finishes the pending ones, and responds when
the transferee has all of them. Only then does the transferee take over. If the leader does not finish in time, a
promotion deposes it, and the outcome of its pending writes is unknown.

If the log has pop receipts, the leader first gives its executor up to `DRAIN_MS` to remove them: the transferee would
give their elements back, which repeats jobs. It also lets the read lease run out, so that no write is held back while
followers are bound.

A leader that is about to stop starts the same procedure, by offering the leadership to a follower (`Succession`).
"""

from collections import Counter
from typing import TYPE_CHECKING

from retinue.core.events import Reason, Send, Write
from retinue.core.messages import TransferOffer, TransferReady
from retinue.core.takeover import DRAIN_MS, Mode, Stage

if TYPE_CHECKING:
    from retinue.core.leader import Leadership
    from retinue.core.progress import Progress
    from retinue.core.replica import Replica


class LeadershipTransfer:
    """The leader's side of a leadership transfer."""

    def __init__(self, leadership: Leadership) -> None:
        self.leadership = leadership
        self.transferee = ""
        """The member that is to lead; empty if no transfer is in progress."""
        self.requester = ""
        """The member whose transfer request is on hold, at most until `until_ms`; empty if there is none.

        The request waits for the pop receipts to be removed, or for the read lease to end.
        """
        self.held: list[Write] = []
        """Writes that arrived during the transfer. They have no version."""
        self.until_ms = 0.0
        """When the leader aborts the transfer, unless it has been deposed by then."""
        self._ready_sent = False

    @property
    def is_begun(self) -> bool:
        """Whether a leadership transfer is in progress, or has been requested and waits to begin."""
        return bool(self.transferee or self.requester)

    def begin(self, transferee: str) -> None:
        """Handle a follower's transfer request. It is ignored if the follower could not take over immediately.

        A repeated request gets the response again, which may have been lost. It does not extend the time limit.
        """
        if transferee == self.transferee:
            self._ready_sent = False
            self.advance()
        elif not (self.transferee or self.requester) and self._is_fit(transferee):
            self.requester, self.until_ms = transferee, self.leadership.replica.now + DRAIN_MS
            self._begin_if_drained()

    def _is_fit(self, name: str) -> bool:
        leadership = self.leadership
        stays = all(name in followers for followers in leadership.reconfiguration.quorums)
        return stays and leadership.recovered and (progress := leadership.progress[name]).live and progress.voter

    def is_drained(self) -> bool:
        """Whether the log has no pop receipts left, for whose removal a transfer would wait."""
        return not self.leadership.log.has_pop_receipts

    def _begin_if_drained(self) -> None:
        replica = self.leadership.replica
        is_unbound = replica.now >= self.leadership.lease.bound_until_ms
        if (self.is_drained() and is_unbound) or replica.now >= self.until_ms:
            requester, self.requester = self.requester, ""
            if self._is_fit(requester):
                self.transferee, self._ready_sent = requester, False
                self.until_ms = replica.now + 2 * replica.retransmit_ms
                self.advance()

    def advance(self) -> None:
        """Send `TransferReady` once the transferee has every entry of this leader."""
        leadership, log = self.leadership, self.leadership.log
        if (
            self.transferee
            and not self._ready_sent
            and log.trusted == log.last <= leadership.progress[self.transferee].contiguous
        ):
            self._ready_sent = True
            leadership.replica.out.append(Send(self.transferee, TransferReady(leadership.epoch)))

    def hold(self, writes: list[Write]) -> bool:
        """Hold back new writes, up to `max_pending_writes`. False if no transfer is in progress: propose them."""
        if not self.transferee:
            return False
        capacity = self.leadership.replica.limits.max_pending_writes - len(self.held)
        self.held += writes[:capacity]
        for write in writes[capacity:]:
            self.leadership.refuse(write, Reason.OVERLOADED)
        return True

    def tick(self) -> None:
        """Refuse writes whose deadline has passed. Abort the transfer if it has timed out."""
        replica, held = self.leadership.replica, self.held
        now = replica.long_steps.due_ms(replica.now)
        self.held = [write for write in held if write.deadline > now]
        for write in held:
            if write.deadline <= now:
                self.leadership.refuse(write, Reason.RECOVERING)
        if self.transferee and replica.now >= self.until_ms:
            self._abort()
        if self.requester:
            self._begin_if_drained()

    def inbound_link_down(self, name: str) -> None:
        """Abort if the transferee has closed its link: it has given up or crashed."""
        if name == self.transferee:
            self._abort()
        elif name == self.requester:
            self.requester = ""

    def _abort(self) -> None:
        """Abort the transfer, and propose the writes that were held back."""
        self.transferee = ""
        held, self.held = self.held, []
        self.leadership.propose(held)

    def end(self) -> None:
        """Refuse the held writes, which clients can now send to the new leader."""
        for write in self.held:
            self.leadership.refuse(write, Reason.NOT_LEADER)


class Succession:
    """Both sides of a leadership transfer that a stopping leader starts."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self.stopping = False
        """This node is about to stop, so it starts no take-over by itself."""
        self._offers: Counter[str] = Counter()

    def successors(self, candidates: tuple[str, ...]) -> list[Progress]:
        """The followers among `candidates` to which this node could transfer the leadership now.

        The list is empty if the other nodes could not write without this one. This node then leads again after its
        restart.
        """
        leadership = self.replica.leadership
        if leadership is None or not self.replica.election.enabled or leadership.reachable <= leadership.quorum:
            return []
        staying = frozenset(candidates).intersection(*leadership.reconfiguration.quorums)
        followers = leadership.reconfiguration.followers
        return [each for each in followers if each.name in staying and each.live and each.voter and each.reachable]

    def stop(self, candidates: tuple[str, ...]) -> None:
        """Handle the coming stop of this node: if it leads, offer the leadership to the most advanced follower.

        Each further call offers it to the next follower, because the one before may hang.
        """
        replica, leadership, takeover = self.replica, self.replica.leadership, self.replica.takeover
        self.stopping = True
        if takeover is not None and takeover.mode is Mode.TRANSFER and takeover.stage is Stage.LINKING:
            replica.step_down(Reason.NOT_LEADER)
        elif leadership is not None and not leadership.transfer.is_begun and (fit := self.successors(candidates)):
            name = min(fit, key=lambda each: (self._offers[each.name], -each.contiguous)).name
            self._offers[name] += 1
            replica.out.append(Send(name, TransferOffer(leadership.epoch)))

    def offered(self, sender: str, offer: TransferOffer) -> None:
        """Begin a take-over if the offer comes from the current leader, and this node could also be elected."""
        replica, election = self.replica, self.replica.election
        is_current = (sender, offer.epoch) == (replica.leader, replica.promised)
        if is_current and replica.takeover is None and election.enabled and election.may_lead:
            replica.take_over(Mode.TRANSFER).tick()
