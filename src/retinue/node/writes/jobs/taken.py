"""The jobs that workers have taken, by which the reserve recognizes their results, retries and successors.

A job can outlast its leader, so the next leader learns of it from `saved.py`.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence

from zlib_ng.zlib_ng import crc32

from retinue.node.limits import JOB_S, StepLimits, with_envelope
from retinue.node.writes.host import Host
from retinue.node.writes.jobs.payloads import chain_ids
from retinue.node.writes.jobs.saved import RECORD, SavedJobs

REMEMBERED_JOBS, TAKEN_AT_ONCE = 20_000, 200_000
"""A leader remembers `REMEMBERED_JOBS` jobs, plus up to `TAKEN_AT_ONCE` that a scheduler has taken in one step."""


class TakenJobs:
    """The recent jobs. Each has left a *place* of its size, which one retry or successor may claim."""

    def __init__(self, host: Host, saved: SavedJobs) -> None:
        self._host, self._saved = host, saved
        self._jobs: OrderedDict[int, int] = OrderedDict()
        """The size of each place, by the checksum of its job's id; 0 once it is claimed."""
        self._successors: OrderedDict[int, int] = OrderedDict()
        """The sizes of the same places, by the ids that are nested in these jobs."""
        self._running_until_s = 0.0

    def __contains__(self, job_id: bytes) -> bool:
        return crc32(job_id) in self._jobs

    @property
    def was_any_taken(self) -> bool:
        """Whether this node knows of a job that was taken, however long ago."""
        return self._running_until_s > 0

    @property
    def may_be_running(self) -> bool:
        """Whether a job was taken recently."""
        return self._host.wall_ms() < 1000 * self._running_until_s

    def add(self, jobs: Sequence[bytes]) -> bool:
        """These jobs are being taken. Returns whether their ids must be saved in the same entry."""
        now_s, jobs = self._host.wall_ms() // 1000, jobs[:TAKEN_AT_ONCE]
        self._running_until_s, capacity = now_s + JOB_S, REMEMBERED_JOBS + len(jobs)
        has_ids = False
        for job in jobs:
            for position, checksum in enumerate(map(crc32, chain_ids(job))):
                self._remember(checksum, position > 0, len(job), capacity)
                self._saved.add(RECORD.pack(checksum, position > 0, len(job), now_s))
                has_ids = True
        return has_ids and self._saved.is_needed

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

    def inherit(self, limits: StepLimits) -> None:
        """Learn the jobs that earlier leaders have handed out, and let the limits allow their return."""
        now_s = self._host.wall_ms() // 1000
        for checksum, is_successor, size_bytes, taken_s in map(RECORD.unpack, self._saved.load()):
            self._remember(checksum, is_successor, size_bytes, REMEMBERED_JOBS)
            self._running_until_s = max(self._running_until_s, taken_s + JOB_S)
            if now_s < taken_s + JOB_S:
                limits.allow_return(size_bytes)
