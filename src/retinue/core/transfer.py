"""Handing over: how a leader makes room for another node without leaving a client in doubt.

The node that is to lead asks for the leadership. The leader begins nothing new, finishes the writes that are pending,
and says when its successor has all of them. Only then does the successor take over. If the leader does not finish in
time, a promotion deposes it, and the outcome of its pending writes is unknown.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from retinue.core.events import Reason, Send, Write
from retinue.core.messages import TransferReady

if TYPE_CHECKING:
    from retinue.core.leader import Leadership


class LeadershipTransfer:
    """What a leader does while it hands over to the member `transferee`; nothing while `transferee` is empty.

    `held`: writes that have come since, and have no version. `until_ms`: when the leader goes on, if nobody has deposed
    it by then.
    """

    def __init__(self, leadership: Leadership) -> None:
        self.leadership = leadership
        self.transferee = ""
        self.held: list[Write] = []
        self.until_ms = 0.0
        self._told = False

    def begin(self, transferee: str) -> None:
        """A follower wants to lead. It gets no answer if it could not take over at once.

        A repeated request gets the response again, which may have been lost. It does not extend the time limit.
        """
        leadership, progress = self.leadership, self.leadership.progress[transferee]
        if leadership.recovered and not self.transferee and progress.live and progress.voter:
            self.transferee = transferee
            self.until_ms = leadership.replica.now + 2 * leadership.replica.retransmit_ms
        if transferee == self.transferee:
            self._told = False
            self.advance()

    def advance(self) -> None:
        """Tell the heir once it has everything that this leader has begun."""
        leadership, log = self.leadership, self.leadership.log
        if (
            self.transferee
            and not self._told
            and log.trusted == log.last <= leadership.progress[self.transferee].contiguous
        ):
            self._told = True
            leadership.replica.out.append(Send(self.transferee, TransferReady(leadership.epoch)))

    def hold(self, writes: list[Write]) -> bool:
        """Keep new writes back, as many as may be pending. False if there is no hand-over: then they are proposed."""
        if not self.transferee:
            return False
        room = self.leadership.replica.limits.max_pending_writes - len(self.held)
        self.held += writes[:room]
        for write in writes[room:]:
            self.leadership.refuse(write, Reason.OVERLOADED)
        return True

    def tick(self) -> None:
        """Refuse writes whose deadline has passed. Go on leading if the heir has not taken over in time."""
        now, held = self.leadership.replica.now, self.held
        self.held = [write for write in held if write.deadline > now]
        for write in held:
            if write.deadline <= now:
                self.leadership.refuse(write, Reason.RECOVERING)
        if self.transferee and now >= self.until_ms:
            self._go_on()

    def inbound_link_down(self, name: str) -> None:
        """The heir has closed its link: it has given up, or died."""
        if name == self.transferee:
            self._go_on()

    def _go_on(self) -> None:
        """Lead as before, and begin with the writes that were kept back."""
        self.transferee = ""
        held, self.held = self.held, []
        self.leadership.propose(held)

    def end(self) -> None:
        """Another node leads: the writes that were kept back can be sent to it."""
        for write in self.held:
            self.leadership.refuse(write, Reason.NOT_LEADER)
