"""Settings and samples of the `quorum` experiment: all that its report is built from."""

import random
from collections.abc import Sequence
from types import MappingProxyType
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from retinue.core.events import Outcome
from retinue.lab.histories.diagnosis import counted
from retinue.lab.options import LARGEST, PRESETS, Count, Delivery, LargestDelay, SeveralQuorums
from retinue.lab.results import grouped
from retinue.lab.theory import MAX_DRAWN_WRITES, DrawnLatency, SimulatedLoad, links_in_order, simulated

WRITE, READ, REPLICA, PASSED_ON = "write", "read", "replica", "passed on"
AT_ONCE, SETTLED = "at once", "settled"
RESPONDED = "answered"
BEHIND, DIVERGED = "cells behind", "different for good"
OLD_WITHOUT_VERSIONS = "old without versions"
STATISTICS = {
    "mean": ("mean (ms)", "expected (ms)"),
    "median": ("p50 (ms)", "expected p50 (ms)"),
    "p95": ("p95 (ms)", "expected p95 (ms)"),
    "p99": ("p99 (ms)", "expected p99 (ms)"),
}
"""The latency statistics that the report's plot and key table show.

Each has the titles of two columns: that of the measured value, and that of the value which theory expects.
"""

# Cost of a write without delays; used only to estimate the remaining time.
ORDINARY_WRITE_MS = 2.0


class QuorumSettings(SeveralQuorums, frozen=True, kw_only=True):
    """Settings of `retinue lab quorum`."""

    on_engines = MappingProxyType({"concurrency": 1, "max_delay_ms": 200.0, "memory": True})
    max_delay_ms: LargestDelay = 1000.0
    writes: Annotated[Count, Meta(description="writes at each quorum")] = 100
    keys: Annotated[Count, Meta(description="number of keys to write")] = 10
    concurrency: Annotated[Count, Meta(description="writes in flight at a time")] = 10
    order: Annotated[
        Literal["mixed", "by-key"],
        Meta(description="order of the writes: mixed, or by-key (all of one key, then the next)"),
    ] = "mixed"
    value_bytes: Annotated[Count, Meta(description="size of a value")] = 100
    warm_up: Annotated[int, Meta(ge=0, le=LARGEST, description="unmeasured writes at the start")] = 10
    readers: Annotated[int, Meta(ge=0, le=1000, description="clients that read at all nodes while others write")] = 0

    @property
    def is_classic(self) -> bool:
        """Whether these are the settings of a university lab's published results for the preset `classic`."""
        classic = {"followers": 5, "distribution": "uniform", **PRESETS["classic"].settings}
        return all(getattr(self, name) == value for name, value in classic.items())

    @property
    def workload(self) -> str:
        """The sentence that states the workload."""
        keys, concurrency = min(self.keys, self.writes), min(self.concurrency, self.writes)
        reads = f", with {counted(self.readers, 'client')} reading meanwhile" if self.readers else ""
        return (
            f"The workload at each quorum is {counted(self.writes, 'write')} to {counted(keys, 'key')}, "
            f"{concurrency:,} at a time{reads}."
        )

    def written_keys(self) -> list[str]:
        """The keys that are written at each quorum, one per write and in order, beginning with the warm-up."""
        rng = random.Random(f"{self.seed}/keys")
        numbers = [rng.randrange(self.keys) for _ in range(self.warm_up + self.writes)]
        if self.order == "by-key":
            numbers = [0] * self.warm_up + [write * self.keys // self.writes for write in range(self.writes)]
        return [f"lab-key{number}" for number in numbers]  # a running cluster may hold other keys

    def theory(self, quorum: int, chunks_per_s: float | None = None) -> Any | None:
        """The latency distribution caused by the delays; `None` without delays, or if the delivery order is unknown.

        `chunks_per_s`: the rate of chunks forwarded to each replica, if counted; see `Target.chunks`.
        """
        if not self.conditions.delayed or self.delivery is Delivery.UNKNOWN:
            return None
        if self.distances_ms or self.delivery is Delivery.INDEPENDENT:  # fixed delays cannot reorder entries
            return self.latency_dist(quorum)
        if chunks_per_s is not None and self.shares_chunks:
            return links_in_order(self.delay_dist, quorum, self.followers, chunks_per_s)
        load = SimulatedLoad(
            writes=self.warm_up + min(self.writes, MAX_DRAWN_WRITES),
            quorum=quorum,
            followers=self.followers,
            in_order=True,
            clients=self.concurrency,
        )
        drawn = simulated(self.delay_dist, load)
        return DrawnLatency((drawn.acked_ms - drawn.begun_ms)[:, self.warm_up :])

    @property
    def shares_chunks(self) -> bool:
        """Whether theory must account for several writes sharing a chunk."""
        return self.concurrency > 1 and not self.distances_ms

    def expected_ms(self, quorum: int) -> float:
        """Estimated duration of the writes at one quorum."""
        each_ms = ORDINARY_WRITE_MS + self.latency_dist(quorum).mean()
        return float((self.writes + self.warm_up) / self.concurrency * each_ms)


class QuorumSample(msgspec.Struct, frozen=True, kw_only=True):
    """A write, a read, a comparison of one follower with the leader, or a chunk count, according to `kind`."""

    kind: str
    quorum: int
    begun_ms: float
    """When the request began, relative to the first measured write at this quorum."""
    latency_ms: float
    key: str = ""
    node: str = ""
    outcome: str = ""
    drawn_ms: float | None = None
    """The lowest latency that this write's simulated delays allow: at quorum k, the k-th smallest of those delays."""
    version: int = 0
    acked_by: list[str] = []
    """The followers that had the write when it was acknowledged; `acked_ms` has their times."""
    acked_ms: list[float] = []
    moment: str = ""
    """When a comparison was made: `AT_ONCE` after the last acknowledgement, or `SETTLED` once all entries are due."""
    cells: int = 0
    """In a sample that compares a follower with the leader, the number of keys that the leader has."""
    differing: int = 0
    """In a comparison, the number of keys on which the follower differs from the leader."""
    pieces: int = 0
    """In a `PASSED_ON` sample, the number of chunks sent to each replica within `latency_ms`; see `Target.chunks`."""
    detail: str = ""
    delays_ms: list[float] = []
    """A write's simulated delay to each follower, in the order of their names; empty if the delays are unknown."""


def acknowledged(samples: Sequence[QuorumSample]) -> list[QuorumSample]:
    """The writes that were acknowledged."""
    return [sample for sample in samples if sample.kind == WRITE and sample.outcome == Outcome.COMMITTED.value]


def compared_cells(samples: Sequence[QuorumSample]) -> int:
    """The number of follower cells in the largest comparison with the leader."""
    return max(sum(sample.cells for sample in here) for here in grouped(samples, "quorum", "moment").values())
