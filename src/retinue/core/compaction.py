"""Log compaction: periodic checkpoints of the state, so that the log before them can be deleted.

The store keeps each entry as it arrived. A *checkpoint* also writes the state, in slices, one or a few per tick. Once
all slices are saved, a restart no longer needs the log up to the version at which it began, and that is deleted in
small steps too. The log's tail is retained, so that a follower that was briefly down needs no snapshot.

A checkpoint is *fuzzy*: it saves each row as it is when its turn comes, so no old value stays in memory for it. A key
that is written meanwhile may be saved in either state, or not at all. That write is in the log after the checkpoint's
version, and the trusted prefix is saved with each slice, so a restart replays it.

A restart loads the slices in the order in which they were written, then replays the log. An incomplete checkpoint is
harmless, because the log still has everything since the previous one.
"""

from __future__ import annotations

from collections.abc import Iterator

from retinue.core.entries import Slice, cut_slices
from retinue.core.events import DropLog, Save, SaveSlice
from retinue.core.log import Log

SNAPSHOT_LOG_FACTOR = 4
"""The log may grow to this multiple of its usual size while a follower receives a snapshot."""


class Compaction:
    """Incremental checkpointing and log truncation for one node. `step` is called on every tick.

    `retention` and `log_bytes` bound the retained log, in versions and in approximate bytes. `slice_bytes` is the size
    of a slice; 0 for an in-memory node, which never restarts from its store and needs no checkpoints.
    """

    def __init__(self, log: Log, retention: int, log_bytes: int, slice_bytes: int) -> None:
        self._log = log
        self._retention = retention
        self._log_bytes = log_bytes
        self._slice_bytes = slice_bytes
        self._seen_bytes = self._kept_bytes = log.written_bytes  # `_kept_bytes`: approximate size of the stored log
        self._slices: Iterator[Slice] | None = None  # remaining slices of the checkpoint in progress
        self._begun = self._begun_bytes = 0  # its version, and `log.written_bytes` when it began

    def step(self, snapshot_version: int | None = None, *, disk_low: bool = False) -> list[Save]:
        """Return what to save and delete now. The amount keeps pace with writes, so that no backlog builds up.

        `snapshot_version`: a follower is receiving a snapshot at this version, and will need the log after it. Nothing
        is saved while the disk is low, because a checkpoint takes space before it frees any.
        """
        log = self._log
        log.forget_requests(log.trusted - self._retention)
        fresh_bytes = log.written_bytes - self._seen_bytes
        self._seen_bytes = log.written_bytes
        self._kept_bytes += fresh_bytes
        budget = max(self._slice_bytes, fresh_bytes)
        return [*(() if disk_low else self._save(budget)), *self._drop(2 * budget, snapshot_version)]

    def _save(self, budget: int) -> Iterator[Save]:
        """Yield the next slices of the checkpoint in progress, or start one that is due."""
        log = self._log
        if not self._slice_bytes:
            log.covered = log.trusted
            return
        if self._slices is None:
            if not self._is_due():
                return
            self._begun, self._begun_bytes = log.trusted, log.written_bytes
            self._slices = cut_slices(log.rows.live_items(), dict(log.requests), self._slice_bytes)
        while budget > 0 and self._slices is not None:
            part = next(self._slices, None)
            if part is None:
                self._slices, log.covered = None, self._begun
            else:
                budget -= part.size_bytes
            yield SaveSlice(self._begun, part or Slice(), is_last=part is None)

    def _is_due(self) -> bool:
        """Whether the log has grown by `log_bytes`, and by twice the size of the state, since the last checkpoint.

        Before that, a checkpoint would be larger than the log it replaces.
        """
        return self._log.written_bytes - self._begun_bytes > max(self._log_bytes, 2 * self._log.rows.size_bytes)

    def _drop(self, budget: int, snapshot_version: int | None) -> Iterator[Save]:
        """Truncate the log that neither a restart nor a follower needs, up to `budget` bytes."""
        log = self._log
        versions = log.trusted - log.floor
        if not versions:
            return
        entry_bytes = max(1.0, self._kept_bytes / versions)
        kept = min(self._retention, int(self._log_bytes / entry_bytes))
        floor = min(log.covered, log.trusted - kept, log.floor + 1 + int(budget / entry_bytes))
        if snapshot_version is not None and self._kept_bytes < SNAPSHOT_LOG_FACTOR * self._log_bytes:
            floor = min(floor, snapshot_version)
        if floor > log.floor:
            self._kept_bytes -= int((floor - log.floor) * entry_bytes)
            log.floor = floor
            yield DropLog(floor)
