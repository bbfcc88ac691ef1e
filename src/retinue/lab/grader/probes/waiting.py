"""Watching one write while some followers are down, to see whether its response waits for them.

The wait is measured from the time at which the running followers have the write.
"""

from collections.abc import Sequence
from typing import NamedTuple

from retinue.lab.grader.probes.subject import Put, Subject
from retinue.lab.grader.probes.tracking import tracking

MARGIN_MS = 800.0
"""A write counts as waiting if it has no response this long after its copies arrived, beyond the noise."""
PROMPT_MS = 300.0
"""The longest time from a write's arrival at the running followers to a response that counts as prompt.

A prompt response has not waited for a timeout.
"""
NOISE_TIMES = 3


class Pace(NamedTuple):
    """How fast the healthy cluster is."""

    slowest_ms: float
    """The longest that a write takes."""
    max_delay_ms: float
    idle_ms: float
    """The machine's timing noise: the longest read at the leader while no write was in flight."""


class Watched(NamedTuple):
    """The observations of one write while some followers were paused or dead."""

    put: Put | None
    """The result of the write; `None` if it got no response in time."""
    has_copies: bool
    """Whether all running followers were seen to have the write."""
    is_prompt: bool
    """Whether the write was acknowledged soon after it reached the running followers, with no further wait."""
    waited_ms: float
    """The time from the beginning of the write to its response, or until it was abandoned."""
    unsent_ms: float
    """For how long after its start the write is known to have been on no follower."""

    @property
    def is_acknowledged(self) -> bool:
        """Whether the write was acknowledged in time."""
        return self.put is not None and self.put.is_acknowledged


async def watch(subject: Subject, running: Sequence[str], pace: Pace) -> Watched:
    """Write, and wait for the response until well after the `running` followers have the write, or should have."""
    now_ms = subject.target.now_ms
    async with tracking(subject) as tracker:
        write = tracker.write(running)
        tracker.poll([write], reads_leader=False)

        def is_overdue() -> bool:
            margin_ms = MARGIN_MS + NOISE_TIMES * max(pace.idle_ms, write.follower_read_ms)
            due_ms = write.begun_ms + pace.slowest_ms
            copied_ms = min(write.arrived_ms, due_ms + (margin_ms if write.copies else 0))
            return now_ms() > max(copied_ms + margin_ms, due_ms + PROMPT_MS)

        await tracker.wait(lambda: write.put is not None or is_overdue(), write.begun_ms + pace.slowest_ms + 20_000)
        put, ended_ms = write.put, now_ms()
        if put is not None and not put.is_acknowledged:
            await tracker.wait_for_copies(write, PROMPT_MS)
    copied_ms = write.begun_ms + max(write.delayed_ms, pace.max_delay_ms)
    return Watched(
        put=put,
        has_copies=bool(write.copies) and all(copy.has_arrived for copy in write.copies),
        is_prompt=put is not None and write.acknowledged_ms < copied_ms + PROMPT_MS,
        waited_ms=ended_ms - write.begun_ms,
        unsent_ms=min((copy.absent_ms for copy in write.copies), default=write.begun_ms) - write.begun_ms,
    )
