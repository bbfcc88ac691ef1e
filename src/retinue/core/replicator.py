"""Replication to followers: live entries, catch-up ranges, snapshots, retransmission and heartbeats."""

from __future__ import annotations

from typing import TYPE_CHECKING

from retinue.core.events import (
    RangeCut,
    Send,
    SendRange,
    SnapshotLeft,
)
from retinue.core.messages import Heartbeat
from retinue.core.progress import Progress

if TYPE_CHECKING:
    from retinue.core.replica import Replica


class Replicator:
    """Sends entries, snapshots and heartbeats to the followers of one leadership.

    New entries go to all live followers in parallel (`live_for`). A lagging follower gets ranges of missing entries, or
    a snapshot if the leader has compacted them (`feed`). `tick` retransmits what was lost, and sends heartbeats.
    """

    def __init__(self, replica: Replica, epoch: int, start: int, progress: dict[str, Progress]) -> None:
        self.replica = replica
        self.log = replica.log
        self.epoch = epoch
        self.start = start
        self.progress = progress

    def live_for(self, last: int) -> list[str]:
        """Return the followers that get new entries up to `last` now. One that lags too far leaves live mode."""
        names = []
        for progress in self.progress.values():
            if progress.live and last - progress.contiguous > self.replica.limits.window:
                progress.live = False
            if progress.live:
                if progress.contiguous >= progress.sent:  # nothing was in flight: the retransmit timer starts now
                    progress.since_ms = self.replica.now
                progress.sent = last
                progress.commit_sent = self.log.trusted
                names.append(progress.name)
        return names

    def seal(self, progress: Progress) -> None:
        """Request the follower's promise, which must precede everything else."""
        replica = self.replica
        progress.since_ms = replica.now
        first_node_id = "" if progress.new_location else replica.first_node_id_of(progress.name, progress.node_id)
        message = replica.make_seal(self.epoch, first_node_id, replica.led_by)
        replica.out.append(Send(progress.name, message))

    # --- catch-up ---

    @property
    def snapshot_version(self) -> int | None:
        """The lowest version of any snapshot in flight; `None` if there is none."""
        return min((each.sent for each in self.progress.values() if each.snapshot), default=None)

    def feed(self, progress: Progress) -> None:
        """Send the next range to a follower that is catching up and has acknowledged the one before."""
        if progress.snapshot and progress.contiguous >= progress.sent:
            progress.snapshot = progress.streaming = False
        if not progress.live and not progress.snapshot and progress.contiguous >= progress.sent:
            self._send_more(progress)

    def _send_more(self, progress: Progress) -> None:
        """Send the next range, or a snapshot if those versions are compacted.

        A range that reaches the end of the log makes the follower live.
        """
        if not progress.is_active:
            return
        log = self.log
        progress.since_ms = self.replica.now
        if progress.contiguous < log.floor:
            progress.snapshot = progress.streaming = True
            progress.sent = log.trusted
            self.replica.out.append(self.replica.send_snapshot(progress.name, self.epoch, self.start))
            return
        progress.sent = min(progress.contiguous + self.replica.limits.catch_up_batch, log.last)
        progress.live = progress.sent == log.last
        self._send_range(progress, progress.sent)

    def _send_range(self, progress: Progress, upto: int) -> None:
        after = progress.contiguous
        if upto > after:
            self.replica.out.append(SendRange(progress.name, self.epoch, self.start, self.log.trusted, after, upto))

    def range_cut(self, cut: RangeCut) -> None:
        """Handle a truncated range: the follower is not live yet, and the next range starts at the cut."""
        progress = self.progress[cut.peer]
        if not progress.snapshot:
            progress.live = False
            progress.sent = max(progress.contiguous, cut.upto)

    def snapshot_left(self, left: SnapshotLeft) -> None:
        """Handle the end of a snapshot stream: wait for the acknowledgement, or retry later if it was aborted."""
        progress = self.progress[left.peer]
        if progress.snapshot and progress.sent == left.trusted:
            progress.streaming = False
            progress.since_ms = self.replica.now
            if not left.whole:
                progress.snapshot = False
                progress.sent = progress.contiguous

    # --- time ---

    def tick(self, able: bool) -> None:
        """Retransmit what is overdue, and send heartbeats, which carry the flag `able`."""
        now, limits = self.replica.now, self.replica.limits
        for progress in self.progress.values():
            if not progress.linked:
                continue
            if not progress.promised:
                if now >= progress.since_ms + limits.seal_retry_ms:
                    self.seal(progress)
                continue
            if progress.streaming:
                # Its responses to heartbeats sent between snapshot chunks could arrive after the last chunk is sent,
                # and would be mistaken for a sign that the follower had lost the snapshot.
                continue
            if self._is_overdue(progress):
                self._retransmit(progress)
            if progress.commit_sent < self.log.trusted or now >= progress.heartbeat_ms + limits.heartbeat_ms:
                self._send_heartbeat(progress, able)

    def _is_overdue(self, progress: Progress) -> bool:
        """Whether the last transmission is presumed lost.

        A snapshot has no timeout. While it is streaming, the link itself fails if it makes no progress. After that the
        follower is silent until it has stored the snapshot, so a follower that responds without it has lost it.
        """
        if progress.contiguous >= progress.sent:
            return False
        replica = self.replica
        known_ms = progress.heard_ms if progress.snapshot else replica.now
        return known_ms >= progress.since_ms + replica.retransmit_ms + replica.long_steps.grace_ms(progress.name)

    def _retransmit(self, progress: Progress) -> None:
        if progress.live and progress.contiguous >= self.log.floor:
            progress.since_ms = self.replica.now
            self._send_range(progress, min(progress.contiguous + self.replica.limits.catch_up_batch, progress.sent))
        else:
            progress.live = progress.snapshot = False
            self._send_more(progress)

    def _send_heartbeat(self, progress: Progress, able: bool) -> None:
        progress.heartbeat_ms = self.replica.now
        progress.commit_sent = self.log.trusted
        message = Heartbeat(self.epoch, self.start, self.log.trusted, self.log.chain, able)
        self.replica.out.append(Send(progress.name, message))
