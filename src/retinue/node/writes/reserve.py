"""The reserve: room above `max_data_bytes` in which workers finish the jobs that a full store has accepted.

Workers do not identify themselves, so a write is judged by its effect. While there are jobs, these may use the reserve:

- a step that removes an element, such as a move, an acknowledgement with its result, or a job that is put back;
- on each connection, one write for each job that was taken, such as its result;
- on each connection, a few small writes, with which a worker starts.

A write that only lengthens queues may not, nor may a blind write, which is how a cache is filled. The record of a job
that has a pop receipt passes at any size of the data.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from retinue.core.collection import HASH, LIST
from retinue.core.entries import CollectionRow
from retinue.node.writes.batch import PatchContent
from retinue.node.writes.commands import Lane, Writes

if TYPE_CHECKING:
    from retinue.node.writes.executor import Executor

FRACTION = 1 / 8
"""The size of the reserve, as a fraction of the limit."""

RESULT_BYTES, RESULTS_LIMIT_BYTES = 8 << 10, 64 << 20
"""It grows by so much with each job, up to that limit: a finished job of RQ takes more room than a waiting one."""

START_BYTES = 64 << 10
PREFETCHED_JOBS = 16
JOB_S = 600.0
"""A job that was taken counts as running for so long."""


def admit_from_reserve(executor: Executor, lane: Lane, writes: Writes, size_bytes: int) -> bool:
    """Charge the writes of a command that reads, and that the limit has refused. False unless they are a worker's."""
    limits, data_limit = executor.limits, executor.data_limit
    queued, has_removed = _effect(executor, writes)
    if queued > 0 and not has_removed:
        return False
    hashes = [each.patch for _, each in writes if isinstance(each, PatchContent) and each.encoding == HASH]
    if executor.pop_receipts.recorded_in([value for patch in hashes for value in patch.changes.values() if value]):
        return data_limit.admit(writes, size_bytes, executor.replica.log.rows.data_bytes + 2 * size_bytes)
    is_running = time.monotonic() < limits.taken_at_s + JOB_S
    if not (is_running or queued > 0 or executor.replica.log.rows.list_count):
        return False
    is_result = is_running and lane.reserve_jobs < limits.taken_count
    if has_removed:
        lane.reserve_bytes = 0
    elif is_result:
        lane.reserve_jobs = max(lane.reserve_jobs + 1, limits.taken_count - PREFETCHED_JOBS)
    else:
        lane.reserve_bytes += size_bytes
    reserve_bytes = int(data_limit.max_bytes * FRACTION)
    if lane.reserve_bytes > START_BYTES:  # It writes more than jobs explain, so it leaves the rest to the workers.
        return is_result and data_limit.admit(writes, size_bytes, reserve_bytes)
    reserve_bytes += START_BYTES + min(RESULT_BYTES * limits.taken_count, RESULTS_LIMIT_BYTES, limits.step_bytes)
    if has_removed or hashes:  # Room for a job itself, even if results have used up the rest.
        reserve_bytes += 2 * limits.returnable_bytes + START_BYTES
    return data_limit.admit(writes, size_bytes, reserve_bytes)


def _effect(executor: Executor, writes: Writes) -> tuple[int, bool]:
    """How many elements the writes add to queues, which are lists without a TTL; and whether they remove any."""
    queued, has_removed = 0, False
    for key, content in writes:
        if isinstance(content, PatchContent):
            added = content.patch.collection.count - content.patch.base.count
            queued += added if content.encoding == LIST and not content.expires_ms else 0
            has_removed |= added < 0
        elif content is None:
            has_removed |= isinstance(executor.replica.read_local(key), CollectionRow)
    return queued, has_removed
