"""Replication to followers: live entries, catch-up ranges, snapshots, retransmission and heartbeats."""

from __future__ import annotations

from typing import TYPE_CHECKING

from retinue.core.events import (
    RangeCut,
    Send,
    SendRange,
    SnapshotLeft,
)
from retinue.core.messages import Heartbeat, Seal
from retinue.core.progress import Progress

if TYPE_CHECKING:
    from retinue.core.replica import Replica


class Replicator:
    """What the leader sends to each follower, and when it sends it again.

    New entries go to all live followers at once (`live_for`). A follower that is behind gets ranges of missing entries,
    or a snapshot where the leader has compacted them (`feed`). `tick` repeats what was lost, and sends heartbeats.
    """

    def __init__(self, replica: Replica, epoch: int, start: int, progress: dict[str, Progress]) -> None:
        self.replica = replica
        self.log = replica.log
        self.epoch = epoch
        self.start = start
        self.progress = progress

    def live_for(self, last: int) -> list[str]:
        """Followers that get new entries up to `last` at once. A follower that is too far behind leaves live mode."""
        names = []
        for progress in self.progress.values():
            if progress.live and last - progress.contiguous > self.replica.limits.window:
                progress.live = False
            if progress.live:
                if progress.contiguous >= progress.sent:  # nothing was under way: the retransmit timer starts now
                    progress.since_ms = self.replica.now
                progress.sent = last
                progress.commit_sent = self.log.trusted
                names.append(progress.name)
        return names

    def seal(self, progress: Progress) -> None:
        """Ask for the promise that everything else depends on."""
        replica, configuration = self.replica, self.log.configuration
        assert configuration is not None
        progress.since_ms = replica.now
        first_node_id = replica.first_node_id_of(progress.name, progress.node_id)
        message = Seal(
            self.epoch, replica.cluster_id, first_node_id, False, configuration.write_quorum, mode=replica.led_by
        )
        replica.out.append(Send(progress.name, message))

    # --- followers that are behind ---

    @property
    def copied(self) -> int | None:
        """The lowest version of a snapshot that is on its way; `None` if there is none."""
        return min((each.sent for each in self.progress.values() if each.snapshot), default=None)

    def feed(self, progress: Progress) -> None:
        """Send the next range to a follower that is catching up and has acknowledged the one before."""
        if progress.snapshot and progress.contiguous >= progress.sent:
            progress.snapshot = progress.streaming = False
        if not progress.live and not progress.snapshot and progress.contiguous >= progress.sent:
            self._send_more(progress)

    def _send_more(self, progress: Progress) -> None:
        """The next range; a snapshot if the log no longer reaches so far down.

        A range that ends the log makes the follower live.
        """
        if not progress.is_here:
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
        """Less was sent than was asked for: the follower is not live yet, and the next range begins there."""
        progress = self.progress[cut.peer]
        if not progress.snapshot:
            progress.live = False
            progress.sent = max(progress.contiguous, cut.upto)

    def snapshot_left(self, left: SnapshotLeft) -> None:
        """From now on the follower may acknowledge the snapshot. If the stream broke off, it begins again later."""
        progress = self.progress[left.peer]
        if progress.snapshot and progress.sent == left.trusted:
            progress.streaming = False
            progress.since_ms = self.replica.now
            if not left.whole:
                progress.snapshot = False
                progress.sent = progress.contiguous

    # --- time ---

    def tick(self, able: bool) -> None:
        """Send again what has not been acknowledged for too long, and heartbeats, which say if the leader is `able`."""
        now, limits = self.replica.now, self.replica.limits
        for progress in self.progress.values():
            if not progress.linked:
                continue
            if not progress.promised:
                if now >= progress.since_ms + limits.seal_retry_ms:
                    self.seal(progress)
                continue
            if progress.streaming:
                # Its answers to heartbeats between the parts of a snapshot could come when the last part has left, and
                # would look as if the follower had lost the snapshot.
                continue
            if self._is_overdue(progress):
                self._send_again(progress)
            if progress.commit_sent < self.log.trusted or now >= progress.beat_ms + limits.heartbeat_ms:
                self._beat(progress, able)

    def _is_overdue(self, progress: Progress) -> bool:
        """Whether what was sent last must be lost.

        A snapshot has no time limit. While the link is taking it, the link itself fails if it makes no progress. After
        that the follower is silent until it has stored the snapshot, so a follower that is heard without it has lost
        it.
        """
        if progress.contiguous >= progress.sent:
            return False
        known_ms = progress.heard_ms if progress.snapshot else self.replica.now
        return known_ms >= progress.since_ms + self.replica.retransmit_ms

    def _send_again(self, progress: Progress) -> None:
        if progress.live and progress.contiguous >= self.log.floor:
            progress.since_ms = self.replica.now
            self._send_range(progress, min(progress.contiguous + self.replica.limits.catch_up_batch, progress.sent))
        else:
            progress.live = progress.snapshot = False
            self._send_more(progress)

    def _beat(self, progress: Progress, able: bool) -> None:
        progress.beat_ms = self.replica.now
        progress.commit_sent = self.log.trusted
        message = Heartbeat(self.epoch, self.start, self.log.trusted, self.log.chain, able)
        self.replica.out.append(Send(progress.name, message))
