"""The rule that proves that a leader acknowledges writes before their quorum has them.

A write's *copies* are the followers that have it.

The copies of a write are counted right after its acknowledgement. A busy machine can only raise that count. Too few
copies alone prove nothing, though, because a follower may confirm a write before its reads return it, and the user may
not have listed every follower. So a proof needs one of two patterns that neither explains:

- Most writes have the same count, none has less, and some stay there for a while. The leader then waits for that many
  followers. Each follower must be among the holders of these writes: followers that show writes late would scatter the
  counts, or would always be the missing ones.
- The responses come much sooner than the stated delays let a quorum confirm. Measured delays alone will not do,
  because they include the time that a follower takes to show a write.
"""

from collections.abc import Sequence
from statistics import mean
from typing import NamedTuple

EXERCISE_FOLLOWERS = 5
"""The number of followers in the students' exercise.

A user who lists this many followers is taken to have listed all of them.
"""
MOST_WRITES = 36
"""The most writes that a probe for early responses makes; it goes on to so many once one is on too few followers."""
FEWEST_WRITES, FEWEST_SHORT = 24, 5
"""The least evidence for a proof of early responses, in writes.

`FEWEST_WRITES` must show one of the two patterns that the module describes, and `FEWEST_SHORT` must still be on too few
followers after the grace period, which is at least `GRACE_MS`.
"""
GRACE_MS = 150.0
"""The grace period in which a follower must show a write that it has confirmed. It is longer if reads are slow."""
HASTY_SHARE = 1 / 3
"""The share of a quorum's expected delay below which the mean latency shows that the leader does not wait for it."""


class Acknowledged(NamedTuple):
    """An acknowledged write."""

    latency_ms: float
    holders: Sequence[str]
    """The followers that had the write right after the response."""
    later_copies: int
    """How many followers had the write at a second count, after a grace period.

    If the count right after the response already met the quorum, this is that count.
    """

    @property
    def copies(self) -> int:
        """How many followers had the write right after the response."""
        return len(self.holders)


def proof_of_early_responses(
    writes: Sequence[Acknowledged], quorum: int, followers: int, stated_delay_ms: float
) -> list[Acknowledged]:
    """The writes that prove that the leader responds before its quorum; empty if the evidence is too weak.

    `stated_delay_ms` is the largest delay that the server is said to have, or 0 if that is unknown.
    """
    if len(writes) < FEWEST_WRITES:
        return []
    short = [write for write in writes if write.later_copies < quorum]
    fewest = min(write.copies for write in writes)
    lowest = [write for write in writes if write.copies == fewest]
    stayed = [write for write in short if write.later_copies == fewest]
    holders = {node for write in lowest for node in write.holders}
    is_steady = len(lowest) >= FEWEST_WRITES and len(stayed) >= FEWEST_SHORT
    if is_steady and len(holders) == followers >= EXERCISE_FOLLOWERS:
        return stayed
    quorum_ms = stated_delay_ms * quorum / (max(followers, EXERCISE_FOLLOWERS) + 1)
    is_hasty = mean(write.latency_ms for write in writes) < HASTY_SHARE * quorum_ms
    return short if is_hasty and len(short) >= FEWEST_SHORT else []
