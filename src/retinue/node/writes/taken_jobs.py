"""The jobs that workers have taken, by which the reserve recognizes their results, retries and successors.

A job can outlast its leader. So a leader whose store is nearly full also writes the checksums of the ids to an internal
list, in the step that hands out the jobs, and the next leader reads them.
"""

from __future__ import annotations

import struct
from collections import OrderedDict, deque
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import TYPE_CHECKING

from zlib_ng.zlib_ng import crc32

from retinue.core.collection import LIST, Collection, Patch
from retinue.core.entries import CollectionRow
from retinue.core.events import Outcome, Result
from retinue.core.names import INTERNAL_EXPIRES_MS, TAKEN_JOBS_NAME
from retinue.links.handshake import TAKEN_JOBS_PROTOCOL
from retinue.node.limits import JOB_S, with_envelope
from retinue.node.writes.batch import State, patch_content
from retinue.node.writes.commands import Lane, Writes
from retinue.node.writes.job_libraries import chain_ids

if TYPE_CHECKING:
    from retinue.node.writes.executor import Executor

REMEMBERED_JOBS, TAKEN_AT_ONCE = 20_000, 200_000
"""A leader remembers so many jobs, and so many more that one step has taken, as a scheduler does."""

SAVE_FRACTION, DELETE_FRACTION = 1 / 8, 1 / 4
"""The list is written while less than the first fraction of the limit is spare, and deleted above the second."""

LIST_FRACTION, MIN_LIST_BYTES, MAX_LIST_BYTES = 1 / 16, 4 << 10, 512 << 10
"""The list takes at most this fraction of the limit, within these bounds."""

_RECORD = struct.Struct(">I?II")
"""The checksum of an id, whether it is a successor's, the job's length, and the Unix time. Part of the store format."""

_ELEMENT_BYTES = 32 * _RECORD.size


class TakenJobs:
    """The recent jobs. Each has left a *place* of its size, which one retry or successor may claim."""

    def __init__(self, executor: Executor) -> None:
        self.saver = Saver(executor)
        self._executor = executor
        self._jobs: OrderedDict[int, int] = OrderedDict()
        """The size of each place, by the checksum of its job's id; 0 once it is claimed."""
        self._successors: OrderedDict[int, int] = OrderedDict()
        """The same by the ids that are nested in these jobs."""
        self._running_until_s = 0.0
        self._epoch = -1

    def __contains__(self, job_id: bytes) -> bool:
        return crc32(job_id) in self._jobs

    @property
    def may_be_running(self) -> bool:
        """Whether a job was taken recently."""
        return self._executor.host.wall_ms() < 1000 * self._running_until_s

    def add(self, jobs: Sequence[bytes]) -> None:
        """These jobs are being taken."""
        now_s, jobs = self._executor.host.wall_ms() // 1000, jobs[:TAKEN_AT_ONCE]
        self._running_until_s, capacity = now_s + JOB_S, REMEMBERED_JOBS + len(jobs)
        for job in jobs:
            for position, checksum in enumerate(map(crc32, chain_ids(job))):
                self._remember(checksum, position > 0, len(job), capacity)
                self.saver.add(_RECORD.pack(checksum, position > 0, len(job), now_s))

    def _remember(self, checksum: int, is_successor: bool, size_bytes: int, capacity: int) -> None:
        places = self._successors if is_successor else self._jobs
        if places.pop(checksum, None) is None and len(places) >= capacity:
            places.popitem(last=False)
        places[checksum] = with_envelope(size_bytes)

    def claim_place(self, job_ids: list[bytes], job: bytes) -> int:
        """Let `job` take the place of one that it names or was nested in. Returns the size of that place, or 0."""
        for checksum in map(crc32, job_ids):
            if place_bytes := self._jobs[checksum]:
                self._jobs[checksum] = 0
                return place_bytes
        ids = chain_ids(job)
        return self._successors.pop(crc32(ids[0]), 0) if ids else 0

    def follow_leadership(self) -> None:
        """Learn the jobs that earlier leaders have handed out, if this node has become the leader."""
        executor, replica = self._executor, self._executor.replica
        if replica.epoch == self._epoch or not replica.serving:
            return
        self._epoch, now_s = replica.epoch, executor.host.wall_ms() // 1000
        for checksum, is_successor, size_bytes, taken_s in map(_RECORD.unpack, self.saver.load()):
            self._remember(checksum, is_successor, size_bytes, REMEMBERED_JOBS)
            if now_s < taken_s + JOB_S:
                self._running_until_s = max(self._running_until_s, taken_s + JOB_S)
                executor.limits.allow_return(size_bytes)


class Saver:
    """The command that appends the records of taken jobs to the internal list, or deletes that list."""

    reads = True
    needs_confirmation = False

    def __init__(self, executor: Executor) -> None:
        self.keys = [TAKEN_JOBS_NAME]
        self.records: deque[bytes] = deque(maxlen=REMEMBERED_JOBS)
        self._executor = executor
        self._unsaved = 0
        """How many of the last records the list lacks."""
        self._is_stored = self._is_submitted = False

    def add(self, record: bytes) -> None:
        """Add a record, which is saved when that is due."""
        self.records.append(record)
        self._unsaved += 1

    def load(self) -> deque[bytes]:
        """Continue with the records of the stored list, and return them."""
        row = self._executor.replica.read_committed(TAKEN_JOBS_NAME)
        self._is_stored, self._unsaved = False, len(self.records)
        if isinstance(row, CollectionRow):
            self._is_stored, self._unsaved = True, 0
            self.records.clear()
            for _, element in row.collection.elements():
                self.records += _pieces(element, _RECORD.size)
        return self.records

    @property
    def _has_room(self) -> bool:
        limit = self._executor.data_limit
        return limit.spare_bytes > limit.max_bytes * (DELETE_FRACTION if self._is_stored else SAVE_FRACTION)

    def submit_if_due(self) -> bool:
        """Submit this command if it has something to write. Returns whether it did."""
        executor = self._executor
        is_due = self._is_stored if self._has_room else self._unsaved > 0
        if not is_due or self._is_submitted or executor.host.members_speak(TAKEN_JOBS_PROTOCOL) is False:
            return False
        self._is_submitted = True
        executor.submit(Lane(), self, is_limited=False)
        return True

    def run(self, state: State) -> Writes:
        """Append the unsaved records, and remove the oldest. Several records share an element, to save memory."""
        row = state.stored(TAKEN_JOBS_NAME)
        if self._has_room:
            self._is_stored, self._unsaved = False, len(self.records)
            return [] if row is None else [(TAKEN_JOBS_NAME, None)]
        newest_first = list(islice(reversed(self.records), self._unsaved))
        unsaved = b"".join(reversed(newest_first))
        self._is_stored, self._unsaved = True, 0
        if isinstance(row, CollectionRow):
            patch = Patch(row.collection)
            position, last = patch.collection.open().order[-1]
            patch.put(position, None)
            unsaved = last + unsaved
        else:
            patch = Patch(Collection(LIST), is_fresh=True)
        for element in _pieces(unsaved, _ELEMENT_BYTES):
            patch.push(element, is_left=False)
        limit_bytes = min(max(self._executor.data_limit.max_bytes * LIST_FRACTION, MIN_LIST_BYTES), MAX_LIST_BYTES)
        while patch.collection.size_bytes > limit_bytes:
            position, _ = patch.collection.open().order[0]
            patch.put(position, None)
        return [(TAKEN_JOBS_NAME, patch_content(patch, INTERNAL_EXPIRES_MS))]

    def finish(self, result: Result) -> None:
        """Go on with newer records. After a failure, the next step writes all of them again."""
        self._is_submitted = False
        if result.outcome is Outcome.COMMITTED:
            self.submit_if_due()
        else:
            self._is_stored, self._unsaved = True, len(self.records)


def _pieces(data: bytes, size_bytes: int) -> Iterator[bytes]:
    return (data[start : start + size_bytes] for start in range(0, len(data), size_bytes))
