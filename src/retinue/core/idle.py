"""How seldom an idle node may tick. With nothing in flight, only the timeouts of failure detection run."""

import math
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from retinue.core.leader import Leadership
    from retinue.core.replica import Replica

MAX_IDLE_MS = 1000.0

TIMER_SLACK_MS = 2.0
"""The time that is added to the pause between an idle leader's ticks.

A timer may fire early, and a tick that comes before a heartbeat is due would not send the heartbeat.
"""


def idle_ms(replica: Replica, now_ms: float) -> float:
    """How long the tick after the one at `now_ms` may wait if no other event comes; at most 0 if it may not.

    A leader needs a tick for each heartbeat. A follower needs one after a missing heartbeat, and before it would doubt
    its leader.
    """
    election, heartbeat_ms = replica.election, replica.limits.heartbeat_ms
    if replica.takeover is not None or replica.session_reads or replica.wanted_quorum is not None:
        return 0.0
    if replica.long_steps.is_active:
        return 0.0
    doubt_ms = election.doubt_ms if election.enabled else math.inf
    if replica.leadership is not None:
        ticks = math.ceil(heartbeat_ms / min(MAX_IDLE_MS, doubt_ms))
        return heartbeat_ms / ticks + TIMER_SLACK_MS if _is_idle(replica.leadership) else 0.0
    if election.link_lost or election.led_last or election.will_return or election.pre_vote_ms is not None:
        return 0.0
    return min(MAX_IDLE_MS, 2 * heartbeat_ms, doubt_ms - election.silence_ms - (now_ms - election.ticked_ms))


def _is_idle(leadership: Leadership) -> bool:
    """Whether a leader can write, no request waits, and all linked followers have everything."""
    is_in_round, last = leadership.strong_reads.is_in_round or leadership.lease.is_in_round, leadership.log.last
    if leadership.pending.versions or is_in_round or leadership.transfer.is_begun:
        return False
    if leadership.call_id is not None or leadership.reconfiguration.change is not None:
        return False
    if leadership.reconfiguration.members.is_busy:
        return False
    for progress in leadership.progress.values():
        if progress.linked and not (progress.promised and progress.contiguous == progress.commit_sent == last):
            return False
    return leadership.able
