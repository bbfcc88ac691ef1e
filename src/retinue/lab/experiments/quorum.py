"""The `quorum` experiment: write latency by the number of followers that must acknowledge.

At each write quorum a closed loop writes to a few keys. All replicas are compared when its last write is acknowledged,
and again when every entry must have arrived. Only then does the next quorum start, so quorums do not interfere.

Each entry that `_row` returns is a column; this package's `__init__.py` has an example.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import random
from collections.abc import Iterator, Sequence
from types import MappingProxyType
from typing import Annotated, Any, Literal

import msgspec
import numpy as np
from msgspec import Meta

from retinue.checking.diagnosis import counted, slower_than_all
from retinue.checking.replicas import compare
from retinue.core.events import Outcome
from retinue.errors import ClusterError
from retinue.lab.experiments.catching_up import snapshots_after
from retinue.lab.experiments.contract import (
    Experiment,
    Report,
    Run,
    check_target,
    no_theory,
    simulate_network,
)
from retinue.lab.experiments.restarts import switch_quorum
from retinue.lab.inference import allowed_ms, fit_p_value, fit_verdict, latency_verdict, standard_error_in_order
from retinue.lab.loads import closed_loop, new_key_prefix
from retinue.lab.options import LARGEST, PRESETS, Count, Delivery, LargestDelay, SeveralQuorums
from retinue.lab.reports.figures import Panel, Series, curve, plot, points
from retinue.lab.results import (
    UNDECIDED,
    Latency,
    Plot,
    Row,
    Summary,
    Verdict,
    all_succeeded,
    grouped,
    judged,
    table,
)
from retinue.lab.targets.contract import Target, Written
from retinue.lab.theory import MAX_DRAWN_WRITES, DrawnLatency, Load, links_in_order, simulated

WRITE, READ, REPLICA, PASSED_ON = "write", "read", "replica", "passed on"
AT_ONCE, SETTLED = "at once", "settled"
RESPONDED = "answered"
DIVERGED = "different for good"

# Cost of a write without delays; used only to estimate the remaining time.
ORDINARY_WRITE_MS = 2.0
# After this many consecutive failures per client, the run checks that there is still a leader.
FAILURES_IN_A_ROW = 3

PUBLISHED_MEANS_MS = (209.5, 367.0, 520.0, 657.9, 838.7)
PUBLISHED_DIFFERING = (40, 29, 20, 10, 0)
"""A university lab's published results for the preset `classic`, at write quorums 1 to 5.

Mean latency, and the cells out of 50 that were missing or stale after the last write.
"""


BURST_SHARE = 0.15
"""Extra tolerance of a mean when writes share chunks.

Clients that are acknowledged together also write together, whereas theory assumes that chunks come at random.
"""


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
        """Whether this is the set-up of the published results."""
        classic = {"followers": 5, "distribution": "uniform", **PRESETS["classic"].settings}
        return all(getattr(self, name) == value for name, value in classic.items())

    def written_keys(self) -> list[str]:
        """The key of each write at a quorum, those of the warm-up first."""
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
        load = Load(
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
    """Relative to the first write."""
    latency_ms: float
    key: str = ""
    node: str = ""
    outcome: str = ""
    drawn_ms: float | None = None
    """The lowest latency that this write's simulated delays allow: the k-th smallest of them."""
    version: int = 0
    acked_by: list[str] = []
    """The followers that had the write when it was acknowledged; `acked_ms` has their times."""
    acked_ms: list[float] = []
    moment: str = ""
    """Of a comparison: `AT_ONCE` (after the last acknowledgement) or `SETTLED` (every entry must have arrived)."""
    cells: int = 0
    """Of a comparison: the leader's keys."""
    differing: int = 0
    """Of a comparison: how many of those are missing or different on the follower."""
    pieces: int = 0
    """Of `PASSED_ON`: chunks sent to each replica during this quorum's `latency_ms`; see `Target.chunks`."""
    detail: str = ""


class Quorum(Experiment[QuorumSettings, QuorumSample]):
    """Write latency against write quorum."""

    name = "quorum"
    title = "What a write quorum costs"
    question = "How long does a write take when 1, 2, ... all followers must confirm it?"
    settings_type = QuorumSettings
    sample_type = QuorumSample

    async def measure(self, target: Target, settings: QuorumSettings, run: Run[QuorumSample]) -> None:
        """Measure each quorum in turn."""
        check_target(target, settings.chosen_quorums, "--quorums", compares=False)
        if target.chunks is not None:
            settings.theory(1, 0.0)  # rejects more followers than theory can compute
        await simulate_network(target, settings)
        run.expect(sum(settings.expected_ms(k) + settings.settled_ms for k in settings.chosen_quorums))
        for quorum in settings.chosen_quorums:
            run.begin(f"write quorum {quorum}", settings.expected_ms(quorum))
            await switch_quorum(target, settings, quorum, run)
            load = _Load(target, settings, quorum, run)
            await load.write()
            run.begin(f"write quorum {quorum}, settling", settings.settled_ms)
            await load.compare()

    def report(self, settings: QuorumSettings, samples: Sequence[QuorumSample]) -> Report:
        """One row per quorum; verdicts and plots are derived from the rows."""
        rows = [_row(settings, quorum, here) for quorum, here in grouped(samples, "quorum").items()]
        return Report(_summary(settings, samples, rows), _plots(settings, samples, rows))


def _summary(settings: QuorumSettings, samples: Sequence[QuorumSample], rows: Sequence[Row]) -> Summary:
    by_kind = grouped(samples, "kind")
    name = f"Write latency by write quorum: {settings.followers} followers, {settings.delays}"
    tables = [
        table(name, rows, *_notes(settings, rows), printed=5),
        table("Reads at all nodes, while others wrote", _read_rows(by_kind.get(READ, []))),
        table("Writes that were not acknowledged", _failure_rows(by_kind.get(WRITE, []))),
    ]
    verdicts = _verdicts(settings, rows)
    return Summary(
        tables=[made for made in tables if made.rows],
        reading=_reading(settings, rows),
        conclusion=_conclusion(rows, verdicts["replicas_equal"]),
        verdicts=verdicts,
        violations=[
            f"{counted(row[DIVERGED], 'cell')} still differed from the leader's after settling at write quorum "
            f"{row['quorum']}: replicas must end up equal."
            for row in rows
            if row[DIVERGED]
        ],
    )


def _plots(settings: QuorumSettings, samples: Sequence[QuorumSample], rows: Sequence[Row]) -> Iterator[Plot]:
    """Plot latency by quorum, and its cumulative distribution."""
    acknowledged = grouped(_acknowledged(samples), "quorum")
    latencies = {quorum: [write.latency_ms for write in done] for quorum, done in acknowledged.items()}
    if not latencies:
        return
    times_ms = np.linspace(0, np.nanmax([row["p99 (ms)"] for row in rows]), 200)
    shares = np.linspace(0.05, 1, 20)
    theory = {row["quorum"]: settings.theory(row["quorum"], row["pieces/s"]) for row in rows}
    yield plot(
        "latency",
        "How long a write takes when that many followers must confirm it.",
        Panel(
            f"Write latency by write quorum, {settings.delays}",
            f"write quorum (of {settings.followers} followers)",
            "latency (ms)",
            [
                Series("mean", points(rows, "quorum", "mean (ms)"), points(rows, "quorum", "expected (ms)")),
                Series("p95", points(rows, "quorum", "p95 (ms)"), points(rows, "quorum", "expected p95 (ms)")),
            ],
            ticks=tuple(latencies),
        ),
    )
    yield plot(
        "cumulative",
        "The fraction of writes acknowledged within a given time. Each point is 5 % of the writes.",
        Panel(
            f"Cumulative distribution of write latency, {settings.delays}",
            "latency (ms)",
            "writes acknowledged by then (%)",
            [
                Series(
                    f"quorum {quorum}",
                    curve(np.quantile(ms, shares), 100 * shares),
                    curve(times_ms, 100 * dist.cdf(times_ms)) if dist else (),
                )
                for quorum, ms in latencies.items()
                for dist in [theory[quorum]]
            ],
            top=100,
        ),
    )


def _row(settings: QuorumSettings, quorum: int, samples: Sequence[QuorumSample]) -> Row:
    """The row of one quorum. Each entry is a column of the report, of `--details` and of `lab compare`."""
    writes = [sample for sample in samples if sample.kind == WRITE]
    done = _acknowledged(samples)
    seen = Latency.of(write.latency_ms for write in done)
    chunks_per_s = _chunks_per_s(samples)
    theory, independent = settings.theory(quorum, chunks_per_s), settings.delivery is Delivery.INDEPENDENT
    overhead = Latency.of(write.latency_ms - write.drawn_ms for write in done if independent and write.drawn_ms)
    published = settings.is_classic
    return {
        "quorum": quorum,
        "mean (ms)": seen.mean_ms,
        "expected (ms)": theory and theory.mean(),
        "p95 (ms)": seen.p95_ms,
        "cells behind": _differing(samples, AT_ONCE),
        DIVERGED: _differing(samples, SETTLED),
        "mean ± (ms)": seen.error_ms,
        "allowed ± (ms)": theory and _allowed_ms(settings, theory, done, chunks_per_s),
        "expected p95 (ms)": theory and theory.icdf(0.95),
        "p50 (ms)": seen.p50_ms,
        "p99 (ms)": seen.p99_ms,
        "max (ms)": seen.max_ms,
        "overhead p50 (ms)": overhead.p50_ms,
        "overhead p95 (ms)": overhead.p95_ms,
        "p of the law": fit_p_value([write.latency_ms for write in done], theory) if theory and independent else None,
        "writes": len(writes),
        "failed": len(writes) - len(done),
        "writes/s": _per_second(done),
        "pieces/s": chunks_per_s,
        "published mean (ms)": PUBLISHED_MEANS_MS[quorum - 1] if published else None,
        "published cells": PUBLISHED_DIFFERING[quorum - 1] if published else None,
    }


def _notes(settings: QuorumSettings, rows: Sequence[Row]) -> list[str]:
    notes = [
        "Expected: theory for the simulated delays alone. Allowed ±: tolerance for sampling error and overhead.",
        "Cells (key x follower) are behind after the last acknowledgement, and different for good after settling.",
    ]
    if settings.delivery is Delivery.INDEPENDENT:
        notes += [
            "Overhead is latency minus the simulated delay that the write had to wait for.",
            "p of the law: the p-value of a Kolmogorov-Smirnov test against the predicted distribution.",
        ]
    if any(row["pieces/s"] is not None for row in rows):
        notes.append("Pieces: chunks sent to each replica. Several writes may share one.")
        if settings.shares_chunks:
            notes.append(
                f"Expected is theory at this chunk rate. It may be {BURST_SHARE:.0%} off, because clients that are "
                "acknowledged together also write together."
            )
    if settings.is_classic:
        notes.append(
            "Published: the results of a university lab. Its cells differ permanently, because that system stops "
            "replicating once the quorum is met."
        )
    return notes


def _allowed_ms(
    settings: QuorumSettings, dist: Any, writes: Sequence[QuorumSample], chunks_per_s: float | None
) -> float:
    """The tolerance of the mean latency around the distribution's mean."""
    expected_ms = float(dist.mean())
    seen_ms = standard_error_in_order(np.array([write.latency_ms for write in writes])) if writes else math.inf
    if chunks_per_s is not None and settings.shares_chunks:
        return allowed_ms(expected_ms, seen_ms) + BURST_SHARE * expected_ms
    chance_ms = float(dist.standard_deviation()) / max(len(writes), 1) ** 0.5
    return allowed_ms(expected_ms, chance_ms if chunks_per_s is None else max(chance_ms, seen_ms))


def _chunks_per_s(samples: Sequence[QuorumSample]) -> float | None:
    """The rate of chunks forwarded to each replica; `None` if they were not counted."""
    counted = [sample for sample in samples if sample.kind == PASSED_ON]
    return counted[0].pieces / counted[0].latency_ms * 1000 if counted else None


def _read_rows(reads: Sequence[QuorumSample]) -> list[Row]:
    rows = []
    for quorum, here in grouped(reads, "quorum").items():
        responded = [read for read in here if read.outcome == RESPONDED]
        seen = Latency.of(read.latency_ms for read in responded)
        rows.append(
            {
                "quorum": quorum,
                "reads": len(here),
                "failed": len(here) - len(responded),
                "reads/s": _per_second(responded),
                "mean (ms)": seen.mean_ms,
                "p50 (ms)": seen.p50_ms,
                "p95 (ms)": seen.p95_ms,
                "p99 (ms)": seen.p99_ms,
            }
        )
    return rows


def _failure_rows(writes: Sequence[QuorumSample]) -> list[Row]:
    failed = [write for write in writes if write.outcome != Outcome.COMMITTED.value]
    return [
        {"quorum": quorum, "outcome": outcome, "writes": len(here), "the first": here[0].detail}
        for (quorum, outcome), here in grouped(failed, "quorum", "outcome").items()
    ]


def _verdicts(settings: QuorumSettings, rows: Sequence[Row]) -> dict[str, Verdict]:
    sent, failed = (sum(row[column] for row in rows) for column in ("writes", "failed"))
    verdicts = {"writes_acknowledged": all_succeeded(sent - failed, sent, "writes were acknowledged")}
    known = [row for row in rows if row["writes"] > row["failed"]]
    delayed = settings.conditions.delayed
    if not settings.delay_known or (delayed and settings.delivery is Delivery.UNKNOWN):
        verdicts["latency_as_theory"] = Verdict(UNDECIDED, no_theory(settings))
    elif delayed:
        compared = [(row["mean (ms)"], row["expected (ms)"], row["allowed ± (ms)"]) for row in known]
        if settings.distances_ms:  # Followers too near to measure count only if they disagree with theory.
            compared = [one for one in compared if max(one[1], abs(one[0] - one[1])) > one[2]] or compared
        verdicts["latency_as_theory"] = latency_verdict(compared)
    if settings.has_spread and settings.delivery is Delivery.INDEPENDENT:
        verdicts["latencies_follow_the_law"] = fit_verdict([row["p of the law"] for row in known])
    verdicts["replicas_equal"] = judged(
        (None if row[DIVERGED] is None else not row[DIVERGED] for row in rows),
        yes="All replicas ended up equal.",
        no=f"{counted(sum(row[DIVERGED] or 0 for row in rows), 'cell')} differed permanently.",
        undecided="Not all replicas were compared after settling.",
    )
    return verdicts


def _reading(settings: QuorumSettings, rows: Sequence[Row]) -> list[str]:
    known = [row for row in rows if row["writes"] > row["failed"]]
    if not known:
        return ["No write was acknowledged; see the table of failed writes."]
    first, last = known[0], known[-1]
    seen = f"A write takes {first['mean (ms)']:,.1f} ms at write quorum {first['quorum']}"
    if last is not first:
        seen += f" and {last['mean (ms)']:,.1f} ms at {last['quorum']}"
    explained = "The leader sends to all followers at once; a larger quorum waits for a slower one of them"
    if settings.delivery is Delivery.IN_ORDER and settings.conditions.max_delay_ms:
        explained += ", and a late write blocks all later ones on its link"
    return [
        f"{seen}.",
        f"{explained}.",
        *_likely_cause(settings, known),
    ]


def _likely_cause(settings: QuorumSettings, rows: Sequence[Row]) -> list[str]:
    """The likely cause if writes take longer than the delays explain, on a server that does not report its delays."""
    for row in rows:
        theory = settings.theory(settings.followers, row["pieces/s"])
        slowest_ms = settings.longest_delay_ms() if theory is None else theory.mean()
        if settings.conditions.delayed and math.isnan(row["overhead p50 (ms)"]):
            fault = slower_than_all(row["quorum"], row["mean (ms)"] - row["mean ± (ms)"], slowest_ms)
            if fault is not None:
                return [f"{fault.name.capitalize()}: {fault.seen}. Likely {fault.cause}. Fix: {fault.cure}."]
    return []


def _conclusion(rows: Sequence[Row], equality: Verdict) -> str:
    overheads_ms = [row["overhead p50 (ms)"] for row in rows if not math.isnan(row["overhead p50 (ms)"])]
    if not overheads_ms:
        return equality.why
    ended = equality.why[0].lower() + equality.why[1:]
    return f"The cluster itself adds {max(overheads_ms):,.1f} ms a write; {ended}"


def _acknowledged(samples: Sequence[QuorumSample]) -> list[QuorumSample]:
    return [sample for sample in samples if sample.kind == WRITE and sample.outcome == Outcome.COMMITTED.value]


def _differing(samples: Sequence[QuorumSample], moment: str) -> int | None:
    """The number of follower cells that differed from the leader's; `None` if there was nothing to compare."""
    compared = [sample for sample in samples if sample.kind == REPLICA and sample.moment == moment]
    return sum(sample.differing for sample in compared) if any(sample.cells for sample in compared) else None


def _per_second(samples: Sequence[QuorumSample]) -> float:
    """Responses per second, from the first request to the last response."""
    if not samples:
        return 0.0
    ended_ms = max(sample.begun_ms + sample.latency_ms for sample in samples)
    return len(samples) / max(ended_ms - min(sample.begun_ms for sample in samples), 1e-3) * 1000


class _Load:
    """The load at one quorum, and the comparisons after it."""

    def __init__(self, target: Target, settings: QuorumSettings, quorum: int, run: Run[QuorumSample]) -> None:
        self._target = target
        self._settings = settings
        self._quorum = quorum
        self._run = run
        # Copies from an earlier quorum or run would hide lost sends, or outrank the writes of a restarted leader.
        prefix = new_key_prefix(target) if settings.other_server else ""
        self._keys = [prefix + key for key in settings.written_keys()]
        self._origin_ms = target.now_ms()
        self._writes: list[Written] = []
        self._failed_in_a_row = 0

    async def write(self) -> None:
        """Warm up connections and caches, then write while the readers run."""
        numbered, warm_up = [*enumerate(self._keys)], self._settings.warm_up
        await closed_loop(numbered[:warm_up], self._settings.concurrency, self._put)
        self._origin_ms, forwarded = self._target.now_ms(), self._target.chunks
        readers = [asyncio.ensure_future(self._read(number)) for number in range(self._settings.readers)]
        try:
            await closed_loop(numbered[warm_up:], self._settings.concurrency, self._measure)
        finally:
            for reader in readers:
                reader.cancel()
            await asyncio.gather(*readers, return_exceptions=True)
        if forwarded is not None and self._target.chunks is not None:
            self._run.samples.append(self._chunk_sample(self._target.chunks - forwarded))

    def _chunk_sample(self, chunks: int) -> QuorumSample:
        took_ms = round(self._target.now_ms() - self._origin_ms, 4)
        return QuorumSample(kind=PASSED_ON, quorum=self._quorum, begun_ms=0.0, latency_ms=took_ms, pieces=chunks)

    async def _put(self, numbered: tuple[int, str]) -> Written:
        number, key = numbered
        value = f"value{number}".ljust(self._settings.value_bytes, ".")
        return await self._target.write(key, value, self._quorum)

    async def _measure(self, numbered: tuple[int, str]) -> None:
        written = await self._put(numbered)
        self._writes.append(written)
        self._run.samples.append(self._sample(numbered[1], written))
        self._run.at(len(self._writes) / self._settings.writes)
        await self._check_alive(written)

    async def compare(self) -> None:
        """Compare the replicas now, and again when every entry must have arrived."""
        if len(self._target.nodes) == 1 or self._target.unreadable:
            return
        offsets_ms = (0.0, self._settings.settled_ms)
        async for snapshot in snapshots_after(self._target, self._settings, {*self._keys}, self._writes, offsets_ms):
            for node, (dump, responded_ms) in snapshot.followers.items():
                self._run.samples.append(
                    QuorumSample(
                        kind=REPLICA,
                        quorum=self._quorum,
                        node=node,
                        moment=SETTLED if snapshot.offset_ms else AT_ONCE,
                        begun_ms=round(snapshot.requested_ms - self._origin_ms, 4),
                        latency_ms=round(responded_ms - snapshot.requested_ms, 4),
                        cells=len(snapshot.leading),
                        differing=len(compare(snapshot.leading, dump)),
                    )
                )

    def _sample(self, key: str, written: Written) -> QuorumSample:
        drawn_ms = sorted((written.delays_ms or {}).values())[self._quorum - 1 : self._quorum]
        return QuorumSample(
            kind=WRITE,
            quorum=self._quorum,
            key=key,
            begun_ms=round(written.begun_ms - self._origin_ms, 4),
            latency_ms=round(written.latency_ms, 4),
            outcome=written.outcome.value,
            drawn_ms=round(drawn_ms[0], 4) if drawn_ms else None,
            version=written.version,
            acked_by=[ack.node for ack in written.acked_by],
            acked_ms=[round(ack.ms, 4) for ack in written.acked_by],
            detail=written.detail,
        )

    async def _check_alive(self, written: Written) -> None:
        """Abort the run if the cluster is gone, instead of recording failure after failure."""
        self._failed_in_a_row = 0 if written.outcome is Outcome.COMMITTED else self._failed_in_a_row + 1
        if self._failed_in_a_row < FAILURES_IN_A_ROW * self._settings.concurrency:
            return
        self._failed_in_a_row = 0
        if await self._target.leader() is None:
            detail = f": {written.detail}" if written.detail else "."
            raise ClusterError(f"The cluster stopped responding at write quorum {self._quorum}{detail}")

    async def _read(self, number: int) -> None:
        """Read keys and nodes round-robin until cancelled."""
        keys, nodes = sorted({*self._keys}), self._target.nodes
        for turn in itertools.count(number):
            key, node = keys[turn % len(keys)], nodes[turn % len(nodes)]
            seen = await self._target.read(node, key)
            self._run.samples.append(
                QuorumSample(
                    kind=READ,
                    quorum=self._quorum,
                    key=key,
                    node=node,
                    begun_ms=round(seen.begun_ms - self._origin_ms, 4),
                    latency_ms=round(seen.ended_ms - seen.begun_ms, 4),
                    outcome=RESPONDED if seen.responded else Outcome.UNKNOWN.value,
                    version=seen.cell.version if seen.cell else 0,
                    detail=seen.detail,
                )
            )
            if seen.ended_ms <= seen.begun_ms:
                await asyncio.sleep(0.001)  # a read may take no virtual time, and the clock must advance
