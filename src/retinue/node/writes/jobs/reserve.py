"""The reserve: room above `max_data_bytes` in which workers finish their jobs.

Workers do not identify themselves, and use several connections. So a write is judged by its content, with four rules:

- *No job without room.* While the data is above `PAUSE_FRACTION` of the reserve, no job is handed out.
- *A job may be finished.* A write that names a taken job, removes an element or registers a worker may use all of it.
- *No new job.* Any other push onto a queue is refused at the limit, and so is a plain `SET`. A connection that has
  taken a job may still put it back, and set its result.
- *In doubt, admit.* While jobs run, all other writes may use `DOUBT_FRACTION`. So jobs stop before those are refused.

The size of the reserve does not depend on its use, so a new leader continues where the last one stopped.
"""

from dataclasses import dataclass

from retinue.core.keyspace.collection import HASH, LIST, STREAM, ZSET
from retinue.core.keyspace.names import TAKEN_JOBS_NAME
from retinue.core.replica import Replica
from retinue.node.limits import StepLimits
from retinue.node.writes.commands import Lane, Writes
from retinue.node.writes.data_limit import DataLimit
from retinue.node.writes.jobs.contents import (
    WriteEffect,
    changes_running_rq_job,
    effect_of,
    has_worker_key,
    is_dramatiq_result,
    parts_of,
    values_of,
)
from retinue.node.writes.jobs.payloads import MIN_JOB_BYTES, is_retry
from retinue.node.writes.jobs.taken import TakenJobs

LIMIT_FRACTION = 3 / 16
"""The reserve of a large store is this fraction of its limit."""

SMALL_STORE_FACTOR, SMALL_STORE_BYTES = 9, 96 << 20
"""The reserve of a small store is `SMALL_STORE_FACTOR` times its data limit, but at most `SMALL_STORE_BYTES`.

It is so large because the results of jobs do not shrink with the limit.
"""

PAUSE_FRACTION, DOUBT_FRACTION = 1 / 2, 3 / 4

IDLE_FRACTION, IDLE_CONNECTION_BYTES = 1 / 16, 64 << 10
"""The room above the data limit in which an unknown job worker may start while no jobs run.

It is `IDLE_FRACTION` of the limit in all, and `IDLE_CONNECTION_BYTES` for each connection.
"""


@dataclass
class Reserve:
    """Decides by how much each write may exceed `max_data_bytes`, so that job workers can finish their jobs."""

    replica: Replica
    limits: StepLimits
    data_limit: DataLimit
    taken_jobs: TakenJobs
    _is_in_use: bool = False
    """Whether jobs used the room above the data limit at the last write: they ran, or had left their outcomes there."""

    @property
    def size_bytes(self) -> int:
        """The size of the reserve. docs/reference/queues.md has this formula."""
        max_bytes, small_bytes = self.data_limit.max_bytes, min(SMALL_STORE_BYTES, self.limits.step_bytes * 3 // 2)
        return max(int(max_bytes * LIMIT_FRACTION), min(SMALL_STORE_FACTOR * max_bytes, small_bytes))

    @property
    def is_paused(self) -> bool:
        """Whether the data is so far above its limit that no job is handed out (*no job without room*)."""
        return self.data_limit.spare_bytes < 0 and self.data_limit.excess_bytes > self.size_bytes * PAUSE_FRACTION

    def judge(self, lane: Lane, writes: Writes, size_bytes: int, *, reads: bool) -> tuple[int, bool]:
        """Return by how many bytes a command's writes may exceed the data limit, and if they seem a job's outcome.

        A command that does not read is a plain `SET`. Only its key is searched for the id of a job, because a web
        session may have such an id in its value.
        """
        whole_bytes = self.size_bytes + self.limits.returnable_bytes
        has_taken_job = lane.job_bytes > 0 and self.taken_jobs.may_be_running
        if not (reads or has_taken_job):
            is_result = self.taken_jobs.is_named_in([key.encode() for key, _ in writes[:1]])
            return (whole_bytes if is_result else 0), is_result
        self._update_is_in_use()
        effect, parts = effect_of(writes, self.replica), [*parts_of(writes)]
        job = max(parts, key=len)
        if self._finishes_job(writes, effect, parts, job):
            return whole_bytes, True
        is_push = _is_push(writes, effect, job)
        if effect.changes_group or (has_worker_key(writes) and not is_push):
            return whole_bytes, False
        if not is_push:
            return self._room_in_doubt(lane, size_bytes), has_taken_job
        pushed_bytes = max(len(job), sum(map(len, values_of(writes, LIST, STREAM))))
        if pushed_bytes > lane.job_bytes:
            return 0, has_taken_job
        lane.job_bytes -= pushed_bytes  # A connection may put back as much as it has taken, even without an id.
        return whole_bytes, True

    def _update_is_in_use(self) -> None:
        """Decide whether jobs are using the reserve: they run now, or have left the data well above the limit.

        Only jobs make the data exceed the limit by well over `IDLE_FRACTION`. The reserve then stays in use until the
        excess is below that fraction again.
        """
        fraction = IDLE_FRACTION if self._is_in_use else LIMIT_FRACTION * PAUSE_FRACTION
        is_above = self.data_limit.used_bytes > self.data_limit.max_bytes * (1 + fraction)
        self._is_in_use = self.taken_jobs.may_be_running or (is_above and self.has_queues)

    @property
    def has_queues(self) -> bool:
        """Whether the store has a list, or has had a stream."""
        rows = self.replica.log.rows
        has_lists = rows.list_count > (1 if TAKEN_JOBS_NAME in rows else 0)
        return has_lists or self.replica.trusted_configuration.allows_groups

    def _finishes_job(self, writes: Writes, effect: WriteEffect, parts: list[bytes], job: bytes) -> bool:
        # A scheduler moves a job into its queue, and a worker ends one, however long ago the last job was taken.
        if effect.has_removed and (self._is_in_use or LIST in effect.grown or has_worker_key(writes)):
            return True
        if self.taken_jobs.is_named_in(parts) or self.taken_jobs.is_successor(job):
            return True
        if LIST not in effect.grown and changes_running_rq_job(writes):
            return True
        return is_retry(job) or is_dramatiq_result(writes, self.replica.log.names)

    def _room_in_doubt(self, lane: Lane, size_bytes: int) -> int:
        doubt_bytes = int(self.size_bytes * DOUBT_FRACTION)
        if self.taken_jobs.may_be_running:
            return doubt_bytes
        if not self.has_queues or lane.reserve_bytes + size_bytes > IDLE_CONNECTION_BYTES:
            return 0
        lane.reserve_bytes += size_bytes
        return doubt_bytes if self._is_in_use else int(self.data_limit.max_bytes * IDLE_FRACTION)


def _is_push(writes: Writes, effect: WriteEffect, job: bytes) -> bool:
    """Whether the writes lengthen a queue. A sorted set is one if it gets a job, or the id of a job in a hash."""
    if effect.grown & {LIST, STREAM}:
        return True
    has_job = HASH in effect.grown or (len(writes) == 1 and len(job) >= MIN_JOB_BYTES)
    return ZSET in effect.grown and has_job and not has_worker_key(writes)
