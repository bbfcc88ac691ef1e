"""The interface of this package. Other code reports what clients do, and this package decides which are workers."""

import logging
import math
from collections.abc import Iterable, Sequence

from retinue.core.keyspace.datatypes import SortedSet
from retinue.node.limits import StepLimits, with_envelope
from retinue.node.writes.commands import Lane, Writes
from retinue.node.writes.data_limit import DataLimit
from retinue.node.writes.jobs.contents import WORKER_KEYS, effect_of
from retinue.node.writes.jobs.payloads import MIN_JOB_BYTES
from retinue.node.writes.jobs.records import claim_record, give_back_recorded
from retinue.node.writes.jobs.reserve import Reserve
from retinue.node.writes.jobs.saved import SavedJobs
from retinue.node.writes.jobs.taken import TAKEN_AT_ONCE, TakenJobs
from retinue.node.writes.pop_receipts import PopReceipts
from retinue.node.writes.queue import WriteQueue
from retinue.plumbing import clock

log = logging.getLogger(__name__)

LOG_INTERVAL_S = 60.0

LOGGED_KEY_BYTES = 24
"""How much of a key is logged: enough to show its library. A whole key may be a secret, such as a session id."""


class WorkerRefusals:
    """Counts and logs the workers' writes that a full store refuses, because each may cost a job."""

    def __init__(self) -> None:
        self.count = 0
        self._refused_at_s = self._logged_at_s = -math.inf

    @property
    def since_last_s(self) -> float | None:
        """The time since the last refusal; `None` if there was none."""
        return round(clock.node_s() - self._refused_at_s, 3) if self.count else None

    def add(self, key: bytes) -> None:
        """Count a refused write of a worker to this key, and log it at most once in `LOG_INTERVAL_S`."""
        self.count += 1
        self._refused_at_s = clock.node_s()
        if self._refused_at_s >= self._logged_at_s + LOG_INTERVAL_S:
            self._logged_at_s = self._refused_at_s
            log.error(
                "A job worker's write to a key that begins with %a was refused at max_data_bytes (%d so far), so its "
                "job or its result may be lost. Delete keys, or raise the limit on every node.",
                *(key[:LOGGED_KEY_BYTES].decode(errors="replace"), self.count),
            )


class Workers:
    """The exceptions that the limits of one node make for the workers of job queues."""

    def __init__(self, queue: WriteQueue, limits: StepLimits, data_limit: DataLimit, pop_receipts: PopReceipts) -> None:
        self._replica, self._limits = queue.replica, limits
        self._data_limit, self._pop_receipts = data_limit, pop_receipts
        self.saved_jobs = SavedJobs(queue, data_limit)
        self.refusals = WorkerRefusals()
        self._taken_jobs = TakenJobs(queue.host, self.saved_jobs)
        self._reserve = Reserve(queue.replica, limits, data_limit, self._taken_jobs)
        self._has_held_back = False

    @property
    def is_paused(self) -> bool:
        """Whether the store hands out no jobs, because their outcomes might not fit."""
        return self._reserve.is_paused

    @property
    def holds_jobs_back(self) -> bool:
        """Whether the store is too full to hand out jobs, and seems to have job queues.

        A sorted set counts as a job queue only once a pop from it was held back.
        """
        return self.is_paused and (self._reserve.has_queues or self._has_held_back)

    def must_hold_back(self, reply: bytes, writes: Writes) -> bool:
        """Whether a command that takes elements must not take effect, because the store is too full to hand out jobs.

        Two kinds of command may go on. A removal whose reply has no string hands out nothing, and it makes room. A
        rotation of a list, with which dramatiq waits for a result, leaves its element where it was.
        """
        if not self.is_paused or b"$" not in reply:
            return False
        effect = effect_of(writes, self._replica)
        takes_job = effect.has_removed or effect.changes_group or bool(effect.grown)
        if takes_job:
            self._has_held_back = True
        return takes_job

    def inherit(self) -> None:
        """On a new leader, learn the jobs that earlier leaders have handed out."""
        self._taken_jobs.inherit(self._limits)

    def admit(self, lane: Lane, writes: Writes, size_bytes: int, *, reads: bool) -> bool:
        """Admit writes that the data limit has refused into the reserve, the room above that limit for job workers.

        Returns false unless they seem to be a worker's, and the reserve has room.
        """
        if claim_record(self._pop_receipts, writes, size_bytes):
            room_bytes, is_outcome = self._replica.log.rows.data_bytes + 2 * size_bytes, True
        else:
            room_bytes, is_outcome = self._reserve.judge(lane, writes, size_bytes, reads=reads)
        if room_bytes > 0 and self._data_limit.admit(writes, size_bytes, room_bytes):
            return True
        if is_outcome:
            name, _ = writes[0]
            self.refusals.add(self._replica.log.names.key_of(name))
        return False

    def note_taken(self, lane: Lane, jobs: Sequence[bytes]) -> bool:
        """Note that a connection takes these elements of a list, a sorted set or a stream as jobs.

        Returns whether their ids must be saved in the command's entry. While the store is too full to hand out jobs,
        they are only noted as the lane's `wanted_jobs`.
        """
        if self.is_paused:
            lane.wanted_jobs = jobs
            return False
        lane.job_bytes = max(lane.job_bytes, sum(map(with_envelope, map(len, jobs))))
        lane.reserve_bytes = 0
        return self._taken_jobs.add(jobs)

    def admit_wanted_jobs(self, lane: Lane, reply: bytes, writes: Writes) -> bool:
        """Whether a command may take the `wanted_jobs` of its lane, although the store is too full to hand out jobs."""
        if self.must_hold_back(reply, writes):
            return False
        self._taken_jobs.add(lane.wanted_jobs)
        return True

    def note_watched(self, value: bytes) -> None:
        """Raise the size limits so that a client can write back a hash field's value that it has read under `WATCH`.

        Celery does that with its stored copy of a job that it puts back. The value stays in its hash, so rewriting it
        must lift no limit further.
        """
        is_from_higher_limits = len(value) > self._limits.argument_bytes
        self._limits.allow_return(len(value) if is_from_higher_limits else min(len(value), self._limits.value_bytes))

    def note_failed_transaction(self, requests: Sequence[list[bytes]]) -> None:
        """Put back any popped job whose record was in this transaction, which was refused or has an unknown outcome."""
        give_back_recorded(self._pop_receipts, requests)


def jobs_in_range(members: SortedSet, ranks: range) -> list[bytes]:
    """The jobs that a client takes by removing a range, as huey's scheduler does with those that are due."""
    has_jobs = len(ranks) > 0 and len(members.members_at(ranks[:1])[0]) >= MIN_JOB_BYTES
    return members.members_at(ranks[:TAKEN_AT_ONCE]) if has_jobs else []


def jobs_in_fields(values: Iterable[bytes | None], taken: Sequence[bytes]) -> list[bytes]:
    """The jobs that a step takes by reading fields of a hash: dramatiq pops ids, and fetches their jobs."""
    return [value for value in values if value] if taken else []


def is_worker_step(limits: StepLimits, keys: int, elements: int, size_bytes: int) -> bool:
    """Whether a step that changes so much may be recording or returning a job, which no batch limit refuses."""
    return elements > 0 and 1 < keys <= WORKER_KEYS and size_bytes < limits.worker_bytes
