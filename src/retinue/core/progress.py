"""One follower as the leader sees it.

A follower is *live* when every new entry goes to it at once. Otherwise it is *catching up*: it gets one range of
entries after another, each when it has acknowledged the one before, until a range reaches the end of the log. If it
lacks what the leader has already compacted, it gets a snapshot first. So a slow follower costs the leader a bounded
window, and the other followers do not notice.
"""

from __future__ import annotations


class Progress:
    """What one follower has acknowledged in the leader's epoch, and what it has been sent.

    `linked`: it can be reached. `promised`: it has promised the leader's epoch. `diverged`: its history differs.
    `contiguous`: every version up to it is durable there. `acked`: versions above that which are durable there as well.
    `sent`: the highest version sent. `snapshot`: a snapshot is on its way; `streaming`: the link is still taking it.
    `silent`: it has not answered lately; `heard_ran_ms`: when it last did, on the clock of `Election.ran_ms`.
    `since_ms`: when `contiguous` last moved, or something was sent again.
    `ack_ms`: moving average of the time from assignment to acknowledgement.
    `admit_at`: a learner may vote once it has this version and all below (`None`: it is no learner).
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.node_id = ""
        self.linked = False
        self.promised = False
        self.voter = False
        self.diverged = False
        self.live = False
        self.snapshot = False
        self.streaming = False
        self.contiguous = 0
        self.acked: set[int] = set()
        self.trusted = 0
        self.sent = 0
        self.since_ms = 0.0
        self.heard_ms = 0.0
        self.heard_ran_ms = 0.0
        self.silent = False
        self.beat_ms = 0.0
        self.commit_sent = -1
        self.ack_ms = 0.0
        self.admit_at: int | None = None

    @property
    def reachable(self) -> bool:
        """Whether a write may count on this follower: it answers, is not in quarantine, and may vote.

        A follower that has not promised yet counts too: it will, within a round trip. A write that comes right after a
        take-over must not be refused because of that.
        """
        return self.linked and not self.silent and not self.diverged and (self.voter or not self.promised)

    @property
    def is_here(self) -> bool:
        """Whether the follower is linked, has promised the epoch, and has the leader's history."""
        return self.linked and self.promised and not self.diverged

    @property
    def is_learner(self) -> bool:
        """Whether the follower copies, but has no vote yet."""
        return self.is_here and not self.voter

    def holds(self, version: int) -> bool:
        """Whether the follower has acknowledged `version`."""
        return version <= self.contiguous or version in self.acked

    def acknowledge(self, versions: list[int], contiguous: int, decided: int) -> list[int]:
        """Note an acknowledgement; the versions above `decided` that it newly covers, in ascending order."""
        before, acked = self.contiguous, self.acked
        self.contiguous = max(before, contiguous)
        news = list(range(max(before, decided) + 1, contiguous + 1))
        if versions or acked:  # Some versions are acknowledged above a hole.
            beyond = sorted({version for version in versions if version > self.contiguous})
            news = [version for version in news + beyond if version > decided and version not in acked]
            acked.difference_update(range(before + 1, contiguous + 1))
            acked.update(beyond)
            while self.contiguous + 1 in acked:
                self.contiguous += 1
                acked.remove(self.contiguous)
        self.sent = max(self.sent, self.contiguous)
        return news

    def restart(self, node_id: str) -> None:
        """A link came up. Another node id means another disk: what the old one had acknowledged is gone."""
        if node_id != self.node_id:
            self.node_id = node_id
            self.contiguous, self.trusted = 0, 0
            self.acked = set()
            self.diverged = False
            self.admit_at = None
        self.linked = True
        self.silent = False
        self.promised = self.live = self.snapshot = self.streaming = self.voter = False
        self.commit_sent = -1
