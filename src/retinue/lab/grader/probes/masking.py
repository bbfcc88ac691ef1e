"""Defects that hide other defects from their probes.

In a solution with such a defect, the probe for a hidden defect has the same result whether or not that one is present.
"""

from retinue.lab.grader.probes import defects
from retinue.lab.grader.probes.failures import WAITING_DEFECTS
from retinue.lab.grader.probes.queues import QUEUE_DEFECTS
from retinue.lab.grader.probes.subject import Subject

_COUNTING = (defects.LEADER_COUNTED, defects.QUORUM_IGNORED)

HIDDEN_BY = {
    # No send is left after the response, and no write succeeds while a follower is paused, whatever the count.
    defects.WAITS_FOR_ALL: (defects.LOST_SENDS, *_COUNTING, defects.WAITS_FOR_TOO_MANY, defects.WAITS_FOR_FIXED),
    # One confirmation too many makes up for a quorum that is too low, and no write succeeds beside dead followers.
    defects.WAITS_FOR_TOO_MANY: (*_COUNTING, defects.DEAD_FOLLOWER),
    # Writes fail beside dead followers anyway.
    defects.WAITS_FOR_FIXED: (defects.DEAD_FOLLOWER,),
    # The probes do not know the number that the leader counts to.
    defects.QUORUM_IGNORED: (defects.LEADER_COUNTED, defects.WAITS_FOR_TOO_MANY),
    # Every write succeeds, whichever followers confirm it.
    defects.SUCCESS_WITHOUT_QUORUM: (
        *WAITING_DEFECTS,
        *_COUNTING,
        defects.DEAD_FOLLOWER,
        defects.FAILURE_IN_BODY,
        defects.FAILED_WRITE_VISIBLE,
    ),
    # A write without followers fails before anything is counted.
    defects.DEAD_FOLLOWER: (defects.SUCCESS_WITHOUT_QUORUM,),
    # Sends that queue within one write queue in any burst too.
    defects.ONE_BY_ONE: QUEUE_DEFECTS,
    # Requests queue before their sends can.
    defects.REQUESTS_QUEUE: (defects.POOL,),
    # No follower deletes a key, so none can get it back.
    defects.DELETE_NOT_SENT: (defects.DELETE_COMES_BACK,),
    # Followers that keep the last arrival take every overwrite.
    defects.OLD_VALUE_WINS: (defects.VERSIONS_RESTART,),
}


def skip_hidden(subject: Subject) -> None:
    """Mark a probe that found nothing as skipped, if another defect of the solution hides the one it looks for."""
    for found, hidden in HIDDEN_BY.items():
        if subject.has(found):
            subject.hide(hidden, found)
