"""Announces a node's long steps (`core/long_steps.py`), and foresees those that large entries cause."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from retinue import clock
from retinue.core.entries import Entry
from retinue.core.events import Event, Received
from retinue.core.messages import Ack, Append, Fetched, Heartbeat, LongStep, Promise, Seal, Snapshot
from retinue.core.replica import Replica
from retinue.core.sizes import LARGE_BYTES, is_large
from retinue.links.peers import Peers
from retinue.node.driver.commits import GroupCommit
from retinue.node.driver.ticker import Ticker


class Announcer:
    """The long steps of one driver."""

    def __init__(self, replica: Replica, peers: Peers, ticker: Ticker, commits: GroupCommit) -> None:
        self.large_version = max((each.version for each in replica.log.above.values() if is_large(each)), default=0)
        """The last version of a large entry that may not be applied yet; 0 if there is none."""
        self.on_long_step: Callable[[], None] = lambda: None
        self._replica, self._peers, self._ticker, self._commits = replica, peers, ticker, commits
        self._has_announced = False
        self._compacted_version = 0
        """The trusted version when compaction last met a large value; 0 once the store has no trace of it."""
        replica.before_long_step, peers.before_long_step = self._before_compaction, self.announce
        peers.on_entries = self.before_entries

    @property
    def is_disk_stuck(self) -> bool:
        """Whether the core cannot be stepped. That is no long step: the others must replace this node."""
        return self._commits.is_stuck(self._replica.limits.long_step_ms)

    def announce(self) -> None:
        """Announce a long step, or extend the one in progress."""
        if self.is_disk_stuck:
            return
        if self._ticker.is_idle:
            self._ticker.wake()
        self.send(self._replica.long_steps.announce(clock.node_s() * 1000))
        self.on_long_step()

    def send(self, step: LongStep) -> None:
        """Send the announcement of a step, or its end, to all peers."""
        self._has_announced |= step.duration_ms > 0
        self._peers.announce(step)

    def tick(self) -> None:
        """Report a step in progress to `on_long_step`, or end it if the disk is stuck."""
        if not self._replica.long_steps.is_active:
            return
        if not self.is_disk_stuck:
            self.on_long_step()
        elif self._has_announced:
            self._has_announced = False
            self.send(self._replica.long_steps.end())

    def _before_compaction(self) -> None:
        self._compacted_version = self._replica.log.trusted
        self.announce()

    def before_reclaiming(self, *, has_work: bool) -> None:
        """Announce a step if the store may be about to free or move a large value."""
        if self._compacted_version and not self._commits.busy:
            if has_work:
                self.announce()
            elif self._replica.log.covered > self._compacted_version:
                self._compacted_version = 0

    def before_entries(self, entries: Iterable[Entry]) -> None:
        """Announce a step if one of these entries, which are about to be sent or saved, is large."""
        for entry in filter(is_large, entries):
            self.large_version = max(self.large_version, entry.version)
            self.announce()

    def before_event(self, event: Event) -> None:
        """Announce a step if this event may apply a large entry, or have a take-over send or save it."""
        trusted = self._replica.log.trusted
        if trusted >= self.large_version:
            self.large_version = 0
        elif isinstance(event, Received):
            match event.message:
                case Append(commit=version) | Heartbeat(commit=version) | Ack(contiguous=version) if version > trusted:
                    self.announce()
                case Seal() | Promise() | Fetched() | Snapshot():
                    self.announce()

    def before_range(self, after: int, upto: int) -> None:
        """Announce a step if the store may have to read many bytes for one of these versions."""
        if self._replica.compaction.largest_bytes(after, upto) >= LARGE_BYTES:
            self.announce()
