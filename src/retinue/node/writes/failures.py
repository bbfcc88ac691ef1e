"""Final failures: a write whose condition has failed for a retry can no longer commit through an earlier attempt.

An attempt that has got no response may still be in another leader's log, or on its way. And a condition such as
"absent" can come true again. So if the condition of a retry fails, the leader commits a noop before it responds:

* Once that entry is committed, every entry that the take-over has missed is a ghost (`core/takeover.py`).
* Its request id names the write's call. An attempt of that call that arrives later finds it, and fails too.

The write's own request id stays unused, so that a new call may try it again.
"""

from functools import partial

import msgspec

from retinue.core.entries import Change, Kind
from retinue.core.events import Outcome, Reason, Result
from retinue.node.writes.batch import Finish
from retinue.node.writes.commands import SoloWrite


def recorded_failure(write: SoloWrite, failure: Result | None) -> SoloWrite:
    """Build the noop that is committed in place of a conditional write, to make its failure final.

    `failure` is `None` if the write has failed before, and its conditions have come true meanwhile.
    """
    if failure is None:
        needs_value = any(condition.present for _, condition in write.conditions)
        failure = Result(Outcome.NOT_WRITTEN, Reason.NOT_FOUND if needs_value else Reason.CONDITION_FAILED)
    finish = partial(_finish, write.finish, failure)
    noop = SoloWrite([Change(Kind.NOOP, "")], finish, write.since_ms, write.deadline, request_id=write.failure_id)
    noop.keys = []
    return noop


def _finish(finish: Finish, failure: Result, noop: Result) -> None:
    """Report the `failure` of a write's condition, if the noop that records it is committed.

    Otherwise the write's outcome is as unknown as before, and the client gets the noop's result.
    """
    if noop.outcome is Outcome.COMMITTED:
        finish(msgspec.structs.replace(failure, is_final=True))
    else:
        finish(Result(Outcome.UNKNOWN, noop.reason) if noop.outcome is Outcome.UNKNOWN else noop)
