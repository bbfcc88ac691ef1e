"""Gives a write its priority in the reserve.

Workers do not identify themselves, and use several connections. So a write is judged by its effect, and by its relation
to the jobs that were taken (`taken.py`). `Priority` in `reserve.py` describes each kind of write.
"""

from __future__ import annotations

from dataclasses import dataclass

from retinue.core.collection import HASH, LIST, SET, STREAM, ZSET
from retinue.core.datatypes import Hash
from retinue.core.names import TAKEN_JOBS_NAME, Names
from retinue.core.replica import Replica
from retinue.node.writes.batch import PatchContent
from retinue.node.writes.commands import Lane, Writes
from retinue.node.writes.data_limit import DataLimit
from retinue.node.writes.jobs.contents import (
    NAME_BYTES,
    WORKER_KEYS,
    Effect,
    adds_group_job,
    effect_of,
    parts_of,
    values_of,
)
from retinue.node.writes.jobs.payloads import ids_in, is_digest_key, is_huey_error, is_job_key, is_retry, is_worker_key
from retinue.node.writes.jobs.reserve import FRACTION, START_BYTES, Priority
from retinue.node.writes.jobs.taken import TakenJobs


@dataclass
class Classifier:
    """The rules, from the most specific to the most general."""

    replica: Replica
    data_limit: DataLimit
    taken_jobs: TakenJobs
    _is_open: bool = False
    """Whether the whole reserve was open at the last write."""

    def classify(self, lane: Lane, writes: Writes, size_bytes: int, *, reads: bool) -> Priority:
        """The priority of a command's writes. They use up a job's place, or a part of their connection's share.

        A command that does not read is a plain `SET`. It needs the id of a job in its key, as a result has.
        """
        if not (reads or self._job_ids_in([key.encode() for key, _ in writes[:1]])):
            return Priority.NONE
        if adds_group_job(writes):  # If this is a worker's retry or subtask, its own job stays pending.
            return Priority.NONE
        effect, rows = effect_of(writes, self.replica), self.replica.log.rows
        has_lists = rows.list_count > (1 if TAKEN_JOBS_NAME in rows else 0)
        has_queues = has_lists or self.replica.trusted_configuration.allows_groups
        if not (has_queues or LIST in effect.grown or self.taken_jobs.may_be_running):
            return Priority.NONE
        self._update_is_open()
        # A scheduler moves a job into its queue, however long ago the last job was taken.
        if effect.has_removed and (LIST in effect.grown or self._is_open or _has_worker_key(writes)):
            return Priority.COMPLETION if effect.has_ttl or effect.grown - {LIST, SET, ZSET} else Priority.MOVE
        if size_bytes <= START_BYTES and all(is_worker_key(key) for key, _ in writes):
            return Priority.REGISTRATION
        return self._by_content(writes, effect) or self._by_connection(lane, writes, size_bytes, effect)

    def _update_is_open(self) -> None:
        """The reserve opens for a taken job, or for more data than an application without jobs can write.

        It closes only when the data is small enough to leave room for idle workers.
        """
        limit, fraction = self.data_limit, FRACTION / 2 if self._is_open else FRACTION
        self._is_open = self.taken_jobs.may_be_running or limit.used_bytes > limit.max_bytes * (1 + fraction)

    def _job_ids_in(self, parts: list[bytes]) -> list[bytes]:
        return [job_id for part in parts for job_id in ids_in(part) if job_id in self.taken_jobs]

    def _by_content(self, writes: Writes, effect: Effect) -> Priority | None:
        parts = [*parts_of(writes)]
        job_ids, place_bytes = self._job_ids_in(parts), 0
        if effect.grown & {LIST, ZSET}:
            job = max(parts, key=len)
            place_bytes = self.taken_jobs.claim_place(job_ids, job)
            if (place_bytes and len(job) <= place_bytes + START_BYTES) or is_retry(job):
                return Priority.MOVE if len(job) <= place_bytes else Priority.RETRY
        if any(map(is_huey_error, parts)):
            return Priority.RETRY
        if job_ids or place_bytes or (LIST not in effect.grown and _changes_running_rq_job(writes)):
            return Priority.RESULT
        if _is_dramatiq_result(writes, self.replica.log.names):
            return Priority.RESULT if self._is_open or self.taken_jobs.was_any_taken else Priority.IDLE_STATE
        return None

    def _by_connection(self, lane: Lane, writes: Writes, size_bytes: int, effect: Effect) -> Priority:
        if effect.has_removed:
            return Priority.IDLE_REMOVAL
        if LIST in effect.grown:
            if (pushed_bytes := sum(map(len, values_of(writes, LIST))) + 1) > lane.job_bytes:
                return Priority.NONE
            lane.job_bytes -= pushed_bytes
            return Priority.RETRY
        # The worker of another library registers its name in sets and sorted sets, and its state in keys with a TTL.
        is_name = effect.grown <= {SET, ZSET} and size_bytes <= NAME_BYTES * len(writes)
        may_be_worker = lane.job_bytes > 0 or effect.has_ttl or is_name
        if lane.reserve_bytes + size_bytes > START_BYTES or (effect.grown & {ZSET, STREAM} and not may_be_worker):
            return Priority.NONE
        lane.reserve_bytes += size_bytes
        if not may_be_worker:
            return Priority.UNLIKELY_STATE
        if _has_worker_key(writes):
            # RQ starts a job with such a write, and its worker exits if results have left no room for it.
            return Priority.RETRY
        return Priority.STATE if self._is_open else Priority.IDLE_STATE


def _has_worker_key(writes: Writes) -> bool:
    return any(is_worker_key(key) for key, _ in writes[:WORKER_KEYS])


def _changes_running_rq_job(writes: Writes) -> bool:
    """Whether the writes change a job that RQ has started. A change to a waiting job may come from a producer."""
    for key, content in writes[:WORKER_KEYS]:
        if is_job_key(key) and isinstance(content, PatchContent) and content.encoding == HASH:
            status = Hash(content.patch.base).get_or(b"status", b"")
            if status == b"started":
                return True
    return False


def _is_dramatiq_result(writes: Writes, names: Names) -> bool:
    """Whether this is a list of one element with a TTL, like dramatiq's result."""
    name, content = writes[0]
    if len(writes) > 1 or not isinstance(content, PatchContent) or not is_digest_key(names.key_of(name)):
        return False
    return content.encoding == LIST and content.expires_ms > 0 and content.patch.collection.count == 1
