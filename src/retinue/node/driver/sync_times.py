"""How long the disk takes to sync, judged by the last commits."""

from collections.abc import Iterable
from statistics import median

from retinue.plumbing.settings import MIB

LAST_COMMITS, MIN_COMMITS = 9, 5
"""The median is taken of the `LAST_COMMITS`. Fewer than `MIN_COMMITS` say nothing about the disk."""

MAX_AGE_S = 300.0
"""A commit counts for this long, so that an idle node does not go on reporting a disk that may be fast again."""

TimedCommit = tuple[float, float, float]
"""When a commit began, how many milliseconds it waited for the disk, and its size in bytes."""


def median_wait_ms(commits: Iterable[TimedCommit], now_s: float) -> float | None:
    """The median time that recent commits have waited for the disk; `None` if too few are recent.

    A commit above 1 MiB counts with its wait per MiB.
    """
    waits_ms = [
        max(wait_ms, 0) / max(size_bytes / MIB, 1)
        for began_s, wait_ms, size_bytes in commits
        if now_s - began_s <= MAX_AGE_S
    ]
    return round(median(waits_ms), 3) if len(waits_ms) >= MIN_COMMITS else None
