"""The reserve: room above `max_data_bytes` in which workers finish the jobs that a full store has accepted.

Its size does not depend on how much of it is used, so that a new leader continues where the last one stopped.
docs/reference/queues.md has the formula of the whole size.
"""

from __future__ import annotations

from enum import IntEnum, auto

from retinue.core.streams import DELIVERY_BYTES
from retinue.node.limits import StepLimits

FRACTION, SMALL_STORE_BYTES = 1 / 8, 64 << 20
"""The reserve is this fraction of the limit. A small store gets more, at most its limit again: results take room."""

RETRY_GROWTH = 8
"""A retry may carry a traceback, which is up to so many times as long as a small job."""

START_BYTES = 64 << 10
"""What a connection may add from one job to the next, or before its first."""


class Priority(IntEnum):
    """What a write seems to be. Each priority leaves room for the next, whose refusal would be worse."""

    NONE = auto()
    """A new job, or an application's data."""
    UNLIKELY_STATE = auto()
    """Data that an unknown worker might need, although it does not resemble a worker's state."""
    IDLE_STATE = auto()
    """It resembles a worker's state, as sessions do too, but no jobs run."""
    IDLE_REMOVAL = auto()
    """It removes an element, as the maintenance of a queue does, but no jobs run."""
    STATE = auto()
    """It resembles a worker's state, and jobs run."""
    RESULT = auto()
    """A job's status, result or subtask. From this priority on, a write is taken for a worker's."""
    COMPLETION = auto()
    """It removes a job, and stores something else."""
    RETRY = auto()
    """A retry, the error that precedes it, the next job of a chain, or the start of a job by a known worker."""
    REGISTRATION = auto()
    """The registration or the lock of a known worker."""
    MOVE = auto()
    """A job only changes its place."""


def groups_reserve_bytes(max_bytes: int, limits: StepLimits, *, is_new_stream: bool) -> int:
    """How far a step that changes a consumer group may take the data above the limit.

    Whatever an application has stored as `Priority.STATE` or as new streams, there is room for the largest read.
    """
    return reserve_bytes(Priority.STATE, max_bytes, limits) + (0 if is_new_stream else DELIVERY_BYTES + START_BYTES)


def reserve_bytes(priority: Priority, max_bytes: int, limits: StepLimits) -> int:
    """How far a write of this priority may take the data above the limit `max_bytes`."""
    least_bytes, small_bytes = int(max_bytes * FRACTION), min(SMALL_STORE_BYTES, limits.step_bytes)
    first_bytes = max(least_bytes, min(max_bytes, small_bytes))
    second_bytes = max(least_bytes // 2, min(RETRY_GROWTH * max_bytes, small_bytes // 2))
    completion_bytes = first_bytes + 2 * limits.returnable_bytes + START_BYTES
    retry_bytes = completion_bytes + second_bytes
    return {
        Priority.NONE: 0,
        Priority.UNLIKELY_STATE: least_bytes // 2,
        # These two stay well below `FRACTION`, because more data is taken as a sign of jobs.
        Priority.IDLE_STATE: least_bytes * 5 // 8,
        Priority.IDLE_REMOVAL: least_bytes * 6 // 8,
        Priority.STATE: first_bytes,
        Priority.RESULT: first_bytes + limits.returnable_bytes + START_BYTES // 2,
        Priority.COMPLETION: completion_bytes,
        Priority.RETRY: retry_bytes,
        Priority.REGISTRATION: retry_bytes + START_BYTES // 2,
        Priority.MOVE: retry_bytes + limits.returnable_bytes + START_BYTES,
    }[priority]
