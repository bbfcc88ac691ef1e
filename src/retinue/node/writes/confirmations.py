"""The replies to writes that change nothing wait until followers have confirmed the leadership.

Such a write has no entry whose commit would prove that its node still led. A replaced leader would acknowledge the
`DEL` of a key that only its successor has. So the reply waits for a strong read that begins after the command has run.
That needs no sync, and the core serves all strong reads that wait with one round (`core/waits.py`).
A failed condition counts as a committed read, so the read lease may confirm it.

A write of a circuit that has timed out waits here too, until its version is trusted (`circuits.py`).
"""

from collections.abc import Callable

from retinue.core.events import Outcome, ReadResult, Reason, Result, SessionRead, StrongRead
from retinue.core.replica import Replica
from retinue.node.requests import CoreResult, Requests
from retinue.node.writes.host import Host

_TIMEOUT = ReadResult(Reason.TIMEOUT)


def not_leading(replica: Replica) -> Result:
    """The refusal of a write on a node that does not lead."""
    return Result(Outcome.NOT_WRITTEN, Reason.RECOVERING if replica.is_candidate else Reason.NOT_LEADER)


class Confirmations:
    """The confirmations that the executor of one node waits for."""

    def __init__(self, host: Host, replica: Replica, requests: Requests) -> None:
        self._host = host
        self._replica = replica
        self._requests = requests
        self._call_ids: dict[int, None] = {}

    def request(self, finish: Callable[[Result], None], result: Result, deadline: float, *, by_lease: bool) -> None:
        """Call `finish` with `result` once the leadership is confirmed, or else with a refusal."""

        def on_read(read: CoreResult) -> None:
            del self._call_ids[call_id]
            finish(result if read.reason is Reason.OK else self._refusal(read.reason))

        call_id = self._requests.enter(on_read, deadline, _TIMEOUT)
        self._call_ids[call_id] = None
        self._host.post(StrongRead(call_id, "", deadline, by_lease))

    def await_commit(self, finish: Callable[[bool], None], result: Result, deadline: float) -> None:
        """Tell `finish` whether the write with this unknown result has committed, in its epoch and by the deadline."""

        def on_read(read: CoreResult) -> None:
            del self._call_ids[call_id]
            finish(read.reason is Reason.OK and self._replica.serving and self._replica.epoch == result.epoch)

        call_id = self._requests.enter(on_read, deadline, _TIMEOUT)
        self._call_ids[call_id] = None
        self._host.post(SessionRead(call_id, "", result.epoch, result.version, deadline))

    def tick(self) -> None:
        """If too few followers respond, fail all replies that wait for a confirmation of the leadership.

        Their clients then look for another leader.
        """
        leadership = self._replica.leadership
        if self._call_ids and leadership is not None and leadership.reachable < leadership.quorum:
            for call_id in list(self._call_ids):
                self._requests.complete(call_id, _TIMEOUT)

    def _refusal(self, reason: Reason) -> Result:
        leadership = self._replica.leadership
        if leadership is None:
            return not_leading(self._replica)
        if reason is not Reason.DISK_LOW:
            reason = Reason.NO_QUORUM if leadership.reachable < leadership.required else Reason.UNCONFIRMED
        return leadership.refusal(reason, leadership.required)
