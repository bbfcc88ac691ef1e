"""Compaction: saving the state now and then, so that the log before it can be deleted.

The store keeps each entry as it came. A *checkpoint* writes the state at one version beside them, in slices, one or a
few a tick. When all slices are there, a restart does not need the log up to that version any more. It is deleted in
small steps as well. Its newest part stays: a follower that was away for a while gets that instead of a snapshot.

A restart takes the slices in the order in which they were written, and then plays back the log. A checkpoint that was
not completed does no harm, because the log still has everything since the one before.
"""

from __future__ import annotations

from collections.abc import Iterator

from retinue.core.entries import Slice
from retinue.core.events import DropLog, Save, SaveSlice
from retinue.core.log import Log

HELD_LOGS = 4
"""How many times as large as usual the log may be while a follower gets a copy of the state."""


class Compaction:
    """What a node saves of its state and deletes of its log. `step` is called at every tick.

    `retention` and `log_bytes` bound the log that stays, in versions and in bytes (about). `slice_bytes` is the size of
    a slice; 0 for a node in memory, which never restarts from its store and needs no checkpoints.

    `_kept_bytes`: the size of the log in the store, about. `_slices`: what is left of the checkpoint that is being
    written, of version `_begun`, when the log had `_begun_bytes`.
    """

    def __init__(self, log: Log, retention: int, log_bytes: int, slice_bytes: int) -> None:
        self._log = log
        self._retention = retention
        self._log_bytes = self._measure_at_bytes = log_bytes
        self._slice_bytes = slice_bytes
        self._seen_bytes = self._kept_bytes = log.written_bytes
        self._slices: Iterator[Slice] | None = None
        self._begun = self._begun_bytes = 0

    def step(self, copied: int | None = None, *, disk_low: bool = False) -> list[Save]:
        """What to save and delete now. It keeps pace with the writes, so neither the log nor a checkpoint grows.

        `copied`: a follower gets the state at this version, and will need the log after it. While the disk is low no
        more is saved, because a checkpoint needs room before it frees any.
        """
        log = self._log
        log.forget_requests(log.trusted - self._retention)
        fresh_bytes = log.written_bytes - self._seen_bytes
        self._seen_bytes = log.written_bytes
        self._kept_bytes += fresh_bytes
        budget = max(self._slice_bytes, fresh_bytes)
        return [*(() if disk_low else self._save(budget)), *self._drop(2 * budget, copied)]

    def _save(self, budget: int) -> Iterator[Save]:
        """The next slices of the checkpoint under way, or of a checkpoint that is due."""
        log = self._log
        if not self._slice_bytes:
            log.covered = log.trusted
            return
        if self._slices is None:
            if not self._is_due():
                return
            self._begun, self._begun_bytes = log.trusted, log.written_bytes
            self._slices = log.state().cut(self._slice_bytes)
        while budget > 0 and self._slices is not None:
            part = next(self._slices, None)
            if part is None:
                self._slices, log.covered = None, self._begun
            else:
                budget -= part.size_bytes
            yield SaveSlice(self._begun, part or Slice(), is_last=part is None)

    def _is_due(self) -> bool:
        """Whether the log has grown by `log_bytes`, and by twice the size of the state, since the last checkpoint.

        Before that a checkpoint would take more room than the part of the log that it replaces. The size of the state
        takes long to find out, so it is measured again only when the log has grown by half of it.
        """
        written_bytes = self._log.written_bytes
        if written_bytes <= self._measure_at_bytes:
            return False
        state_bytes = self._log.rows.size_bytes()
        self._measure_at_bytes = written_bytes + max(self._log_bytes, state_bytes // 2)
        return written_bytes - self._begun_bytes > 2 * state_bytes

    def _drop(self, budget: int, copied: int | None) -> Iterator[Save]:
        """The part of the log that is neither needed for a restart nor kept for followers, as far as `budget` goes."""
        log = self._log
        versions = log.trusted - log.floor
        if not versions:
            return
        entry_bytes = max(1.0, self._kept_bytes / versions)
        kept = min(self._retention, int(self._log_bytes / entry_bytes))
        floor = min(log.covered, log.trusted - kept, log.floor + 1 + int(budget / entry_bytes))
        if copied is not None and self._kept_bytes < HELD_LOGS * self._log_bytes:
            floor = min(floor, copied)
        if floor > log.floor:
            self._kept_bytes -= int((floor - log.floor) * entry_bytes)
            log.floor = floor
            yield DropLog(floor)
