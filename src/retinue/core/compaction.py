"""Log compaction: periodic checkpoints of the state, so that the log before them can be deleted.

The store keeps each entry as it arrived. A *checkpoint* also writes the state, in slices, one or a few per tick. Once
all slices are saved, a restart no longer needs the log up to the version at which it began, and that is deleted a
little at each tick too. The log's tail is retained, so that a follower that was briefly down needs no snapshot.

A checkpoint is *fuzzy*: it saves each row as it is when its turn comes, so no old value stays in memory for it. A key
that is written meanwhile may be saved in either state, or not at all. That write is in the log after the checkpoint's
version, and the trusted prefix is saved with each slice, so a restart replays it.

A checkpoint is due when the log has outgrown the state, when the state has halved, or when the log is old. In the last
two cases the node is *shrinking*: it saves and deletes more at each tick, and tells the store to return the freed
space. A busy workload that only overwrites never gets there, so its file keeps the size that it needs again before each
checkpoint. No checkpoint begins while deletes free more than the log grows: it would save keys that are about to go.

The *history* is the part of the log that watches may begin in. It ends at the `horizon`, whether or not a checkpoint
has let the older entries go yet. Unless the log exceeds `log_bytes`, the horizon's own entry stays in it, for a watcher
that has stopped among its changes.

A restart loads the slices in the order in which they were written, then replays the log. An incomplete checkpoint is
harmless, because the log still has everything since the previous one.
"""

import math
from bisect import bisect_right
from collections.abc import Iterator
from operator import itemgetter

from retinue.core.entries import Slice, cut_slices
from retinue.core.events import DropLog, Save, SaveSlice
from retinue.core.log import Log

SNAPSHOT_LOG_FACTOR = 4
"""The log may grow to this multiple of its usual size while a follower receives a snapshot."""

SHRINK_SLICES = 24
"""How much a tick saves of a checkpoint, or drops of the log, while the node is shrinking, counted in slices."""

FALLING_TICKS = 10
"""The ticks for which a checkpoint is put off after the total size of state and log has reached a new low."""

KEPT_FRACTION = 64
"""The divisor of `log_bytes` that gives the least log to keep after the state has lost half of its size.

If the state is larger than that, as much log is kept as the size of the state.
"""

MAX_SLICES = 64
MAX_ROWS = 8192
"""A tick saves no further slice once it has saved this many slices or rows, however much was written."""

_VERSION, _BYTES = 0, 1  # The fields of an item of `Log.offsets`.


class Compaction:
    """Incremental checkpointing and log truncation for one node. `advance` is called on every tick.

    `retention` and `log_bytes` bound the retained log, in versions and in approximate bytes. `slice_bytes` is the size
    of a slice; 0 for an in-memory node, which never restarts from its store and needs no checkpoints.
    """

    def __init__(self, log: Log, retention: int, log_bytes: int, slice_bytes: int) -> None:
        self.store_is_behind = False
        """Whether the store has yet to return freed space to the file system. The driver sets this.

        Meanwhile a shrinking node drops its log more slowly.
        """
        self.is_paused = False
        """Set by the driver while it writes a fresh store: nothing is saved or dropped."""
        self.aged = 0
        """The last trusted version that is too old for a watch to begin in. The driver sets this."""
        self.overdue = 0
        """A version old enough to make a checkpoint due, unless the last one covers it. The driver sets this."""
        self._outweighed = 0  # The history before this version was given up when the state halved.
        self._log = log
        self._retention = retention
        self._log_bytes = log_bytes
        self._slice_bytes = slice_bytes
        self._seen_bytes = log.written_bytes
        self._floor_bytes = 0.0  # `log.written_bytes` at the floor
        self._slices: Iterator[Slice] | None = None  # remaining slices of the checkpoint in progress
        self._begun = 0  # the version of that checkpoint
        self._begun_bytes = self._interpolate(_VERSION, log.covered)  # `log.written_bytes` when it began
        self._peak_bytes = log.peak_bytes  # the largest size of the state since the node last began to shrink
        self._is_shrinking = self._begun_bytes > 2 * log_bytes  # A restart interrupted the truncation.
        self._low_bytes = self._falling_ticks = 0

    def advance(self, snapshot_version: int | None = None, *, disk_low: bool = False) -> list[Save]:
        """Return what to save and delete now. The amount keeps pace with writes, so that no backlog builds up.

        `snapshot_version`: a follower is receiving a snapshot at this version, and will need the log after it. Nothing
        is saved while the disk is low, because a checkpoint takes space before it frees any.
        """
        log = self._log
        log.forget_requests(log.trusted - self._retention, self._retention)
        if self.is_paused:
            return []
        fresh_bytes = log.written_bytes - self._seen_bytes
        self._seen_bytes = log.written_bytes
        self._peak_bytes = max(self._peak_bytes, log.rows.size_bytes)
        budget = max(self._slice_bytes, fresh_bytes)
        return [*(() if disk_low else self._save(budget)), *self._drop(2 * budget, snapshot_version)]

    @property
    def horizon(self) -> int:
        """The oldest version from which a watch may resume, if the log still has what follows it."""
        return max(self.aged, self._outweighed, self._log.trusted - self._retention)

    def restart_at(self, version: int) -> None:
        """Reset the compaction for a new store, which has a checkpoint at `version` and only the log after it."""
        self._raise_floor(version)
        self._log.covered, self._begun_bytes = version, self._floor_bytes
        self._slices, self._is_shrinking = None, False

    def _paced(self, budget: int) -> int:
        shrink_bytes = SHRINK_SLICES * self._slice_bytes or self._log_bytes // KEPT_FRACTION
        return max(budget, shrink_bytes) if self._is_shrinking else budget

    def _save(self, budget: int) -> Iterator[Save]:
        """Yield the next slices of the checkpoint in progress, or start one that is due."""
        log = self._log
        if not self._slice_bytes:
            log.covered = log.trusted
            return
        if self._is_falling() and self._slices is None:
            return
        if has_halved := self._has_halved():
            self._is_shrinking = True  # A checkpoint in progress speeds up, and another one follows it.
        if self._slices is None:
            if has_halved:
                self._peak_bytes = log.rows.size_bytes
                kept_bytes = max(log.rows.size_bytes, self._log_bytes // KEPT_FRACTION)
                self._outweighed = math.ceil(self._interpolate(_BYTES, log.written_bytes - kept_bytes))
            elif self.overdue > log.covered:
                self._is_shrinking = True
            elif not self._is_due():
                return
            self._begun, self._begun_bytes = log.trusted, log.written_bytes
            self._slices = cut_slices(log.rows.live_items(), log.saved_requests(), self._slice_bytes)
        budget, rows = min(self._paced(budget), MAX_SLICES * self._slice_bytes), 0
        while budget > 0 and rows < MAX_ROWS and self._slices is not None:
            part = next(self._slices, None)
            if part is None:
                self._slices, log.covered = None, self._begun
            else:
                budget -= part.size_bytes
                rows += len(part.rows)
            yield SaveSlice(self._begun, part or Slice(), is_last=part is None)

    def _is_falling(self) -> bool:
        """Return whether deletes are freeing more than the log grows, so that a checkpoint should wait.

        Each call counts as one tick. Only a new low of the total size of state and log extends the wait, so the log
        grows by less than the state's size meanwhile.
        """
        total_bytes = self._log.rows.size_bytes + self._log.written_bytes
        if total_bytes < self._low_bytes - self._slice_bytes:
            self._low_bytes, self._falling_ticks = total_bytes, FALLING_TICKS
        elif self._falling_ticks:
            self._falling_ticks -= 1
        else:
            self._low_bytes = total_bytes
        return self._falling_ticks > 0

    def _has_halved(self) -> bool:
        """Whether the state has lost half of its size, and enough to be worth a checkpoint."""
        return self._peak_bytes > 2 * self._log.rows.size_bytes + self._log_bytes // 2

    def _is_due(self) -> bool:
        """Whether the log has grown by `log_bytes`, and by twice the size of the state, since the last checkpoint.

        Before that, a checkpoint would be larger than the log it replaces.
        """
        return self._log.written_bytes - self._begun_bytes > max(self._log_bytes, 2 * self._log.state_bytes)

    def _drop(self, budget: int, snapshot_version: int | None) -> Iterator[Save]:
        """Truncate the log that neither a restart nor a follower needs, up to `budget` bytes."""
        log, ended = self._log, max(self.aged, self._outweighed) - 1
        shrink = self._is_shrinking = self._is_shrinking or log.floor < min(log.covered, ended)
        too_large = math.ceil(self._interpolate(_BYTES, log.written_bytes - self._log_bytes))
        unneeded = min(log.covered, max(self.horizon - 1, too_large))
        budget = budget if self.store_is_behind else self._paced(budget)
        floor = min(unneeded, 1 + int(self._interpolate(_BYTES, self._floor_bytes + budget)))
        kept_bytes = log.written_bytes - self._floor_bytes
        if snapshot_version is not None and kept_bytes < SNAPSHOT_LOG_FACTOR * self._log_bytes:
            floor = min(floor, snapshot_version)
        floor = max(floor, log.floor)
        if floor >= unneeded and self._slices is None:
            self._is_shrinking = False
        # The end of shrinking is reported even with no log to drop: the old checkpoint may have held the space.
        if floor > log.floor or shrink != self._is_shrinking:
            self._raise_floor(floor)
            yield DropLog(floor, shrink)

    def _raise_floor(self, floor: int) -> None:
        log = self._log
        assert log.floor <= floor <= log.trusted, "compaction deletes only trusted entries"
        self._floor_bytes, log.floor = self._interpolate(_VERSION, floor), floor
        del log.offsets[: bisect_right(log.offsets, floor, key=itemgetter(_VERSION))]

    def _interpolate(self, field: int, value: float) -> float:
        """Convert a version to `log.written_bytes` after it, or back, within the stored log.

        `field` says which of the two `value` is: `_VERSION` or `_BYTES`.
        """
        log, other = self._log, 1 - field
        index = bisect_right(log.offsets, value, key=itemgetter(field))
        low = log.offsets[index - 1] if index else (log.floor, self._floor_bytes)
        high = log.offsets[index] if index < len(log.offsets) else (log.trusted, log.written_bytes)
        if value <= low[field]:
            return low[other]
        if value >= high[field]:
            return high[other]
        return low[other] + (value - low[field]) * (high[other] - low[other]) / (high[field] - low[field])
