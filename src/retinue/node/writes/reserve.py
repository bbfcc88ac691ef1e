"""The reserve: room above `max_data_bytes` in which workers finish the jobs that a full store has accepted.

Workers do not identify themselves, and use several connections. So a write is judged by its effect, and by its relation
to the jobs that were taken. docs/queues.md has the rules. The size of the reserve depends on no history, so that a new
leader continues where the last one stopped.
"""

from __future__ import annotations

import math
import re
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from retinue.core.collection import HASH, LIST, SET, STREAM, ZSET
from retinue.core.entries import CollectionRow, RichValue
from retinue.node.limits import JOB_S, WORKER_KEYS, with_envelope
from retinue.node.writes.batch import PatchContent
from retinue.node.writes.commands import Lane, Writes

if TYPE_CHECKING:
    from retinue.node.writes.executor import Executor

FRACTION, SMALL_STORE_BYTES = 1 / 8, 64 << 20
"""The reserve is this fraction of the limit. A small store gets more, at most its limit again: results take room."""

START_BYTES = 64 << 10
"""What a connection may add from one job to the next, or before its first."""

NAME_BYTES = 1500
"""What a new collection with a name in it takes."""

REMEMBERED_JOBS = 20_000

_ID = re.compile(rb"-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")  # A UUID from its first hyphen, for speed.
_SEARCHED_BYTES = 4096


def _ends(data: bytes) -> bytes:
    """Libraries put a job's id before or after its arguments."""
    return data if len(data) <= 2 * _SEARCHED_BYTES else data[:_SEARCHED_BYTES] + data[-_SEARCHED_BYTES:]


class _Effect(NamedTuple):
    """What the writes of a command do."""

    grown: set[int]
    """The types of the keys without a TTL that get more elements; 0 for a string."""
    has_removed: bool
    has_ttl: bool


class Reserve:
    """The jobs that workers have taken from this node, and the admission of their writes."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self._ids: OrderedDict[bytes, None] = OrderedDict()
        """The first UUID in each recent job. Its result, its retry and its successors have it too."""
        self._taken_ms = -math.inf

    def note_taken(self, lane: Lane, jobs: Sequence[bytes]) -> None:
        """A command of this connection removes these elements from a list or a sorted set."""
        self._taken_ms, size_bytes = self._executor.host.now_ms, sum(map(with_envelope, map(len, jobs)))
        lane.job_bytes, lane.reserve_bytes = max(lane.job_bytes, size_bytes), -size_bytes
        for job in jobs[:REMEMBERED_JOBS]:
            if found := _ID.search(_ends(job)):
                self._ids[found[0]] = None
                self._ids.move_to_end(found[0])
        while len(self._ids) > REMEMBERED_JOBS:
            self._ids.popitem(last=False)

    def admit(self, lane: Lane, writes: Writes, size_bytes: int) -> bool:
        """Charge the writes of a command that reads, which the limit has refused. False unless they are a worker's."""
        reserve_bytes = self._room_for(lane, writes, size_bytes)
        return reserve_bytes > 0 and self._executor.data_limit.admit(writes, size_bytes, reserve_bytes)

    def _room_for(self, lane: Lane, writes: Writes, size_bytes: int) -> int:
        """How far these writes may exceed the limit. They are charged to the share of their connection."""
        executor, effect = self._executor, self._effect_of(writes)
        limits, max_bytes, rows = executor.limits, executor.data_limit.max_bytes, executor.replica.log.rows
        if not (rows.list_count or LIST in effect.grown or executor.host.now_ms < self._taken_ms + 1000 * JOB_S):
            return 0
        if executor.pop_receipts.recorded_in(_values(writes, HASH)):
            return rows.data_bytes + 2 * size_bytes
        whole_bytes = max(int(max_bytes * FRACTION), min(max_bytes, SMALL_STORE_BYTES, limits.step_bytes))
        for_jobs_bytes = whole_bytes + 2 * limits.returnable_bytes + START_BYTES
        if effect.has_removed:
            return for_jobs_bytes
        if not self._ids.keys().isdisjoint(_ids_in(writes)):
            # Results leave the last room to retries, whose refusal would lose a job.
            return whole_bytes + limits.returnable_bytes if effect.has_ttl else for_jobs_bytes
        if LIST in effect.grown:
            if (pushed_bytes := sum(map(len, _values(writes, LIST))) + 1) > lane.job_bytes:
                return 0
            lane.job_bytes -= pushed_bytes
            return for_jobs_bytes
        # A starting worker registers its name in sets and sorted sets, and its state in keys with a TTL.
        is_name = effect.grown <= {SET, ZSET} and size_bytes <= NAME_BYTES * len(writes)
        may_be_worker = lane.job_bytes > 0 or effect.has_ttl or is_name
        if lane.reserve_bytes + size_bytes > START_BYTES or (effect.grown & {ZSET, STREAM} and not may_be_worker):
            return 0
        lane.reserve_bytes += size_bytes
        return whole_bytes if may_be_worker else int(max_bytes * FRACTION / 2)

    def _effect_of(self, writes: Writes) -> _Effect:
        grown, has_removed, has_ttl = set(), False, False
        for key, content in writes:
            if content is None:
                has_removed |= isinstance(self._executor.replica.read_local(key), CollectionRow)
                continue
            patch = content.patch if isinstance(content, PatchContent) else None
            added = 1 if patch is None else patch.collection.count - patch.base.count
            has_removed |= added < 0
            if isinstance(content, RichValue) and content.expires_ms:
                has_ttl = True
            elif added > 0:
                grown.add(0 if patch is None else patch.base.type)
        return _Effect(grown, has_removed, has_ttl)


def _values(writes: Writes, type_: int) -> list[bytes]:
    """What the writes put into hashes, or into lists."""
    patches = [each.patch for _, each in writes if isinstance(each, PatchContent) and each.encoding == type_]
    return [value for patch in patches for value in patch.changes.values() if value]


def _ids_in(writes: Writes) -> Iterator[bytes]:
    """The UUIDs in the first keys, and in their first elements."""
    for key, content in writes[:WORKER_KEYS]:
        changes = islice(content.patch.changes.items(), WORKER_KEYS) if isinstance(content, PatchContent) else ()
        for part in (key.encode(), *[each for change in changes for each in change if isinstance(each, bytes)]):
            yield from _ID.findall(_ends(part))
