"""Tables and verdicts of the `quorum` experiment.

Each entry that `_row` returns is a column; this package's `__init__.py` has an example.
"""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from retinue.core.events import Outcome
from retinue.lab.experiments.contract import (
    Report,
    no_theory,
)
from retinue.lab.experiments.quorum_analyses import explain_latency, explain_replicas, own_work_of
from retinue.lab.experiments.quorum_plots import plots_of
from retinue.lab.experiments.quorum_race import Race, old_by_quorum, race_analysis, race_of, race_omissions
from retinue.lab.experiments.quorum_samples import (
    AT_ONCE,
    BEHIND,
    DIVERGED,
    OLD_WITHOUT_VERSIONS,
    PASSED_ON,
    READ,
    REPLICA,
    RESPONDED,
    SETTLED,
    STATISTICS,
    WRITE,
    QuorumSample,
    QuorumSettings,
    acknowledged,
    compared_cells,
)
from retinue.lab.histories.diagnosis import counted
from retinue.lab.inference import (
    REJECTION_LEVEL,
    STANDARD_ERRORS,
    Fit,
    MeanLatency,
    allowed_ms,
    fit_p_value,
    fit_verdict,
    latency_verdict,
    standard_error_in_order,
)
from retinue.lab.options import Delivery
from retinue.lab.results import (
    UNDECIDED,
    Analysis,
    Latency,
    ResultTable,
    Row,
    RunSummary,
    Verdict,
    all_succeeded,
    grouped,
    judged,
    table,
)

PUBLISHED_MEANS_MS = (209.5, 367.0, 520.0, 657.9, 838.7)
PUBLISHED_DIFFERING = (40, 29, 20, 10, 0)
"""A university lab's published results for the preset `classic`, at write quorums 1 to 5.

`PUBLISHED_MEANS_MS` has the mean latencies. `PUBLISHED_DIFFERING` has how many of the 50 pairs of follower and key were
missing or stale after the last write.
"""


BURST_SHARE = 0.15
"""The extra tolerance of a mean latency, as a share of its theory, when writes share the chunks that a proxy delays.

Clients that are acknowledged together also write together, whereas theory assumes that chunks come at random.
"""


def report_of(settings: QuorumSettings, samples: Sequence[QuorumSample]) -> Report:
    """Build the report of a `quorum` run. Its verdicts and plots are derived from a table with one row per quorum."""
    race = race_of(settings, samples)
    old = old_by_quorum(race)
    rows = [_row(settings, quorum, here, old.get(quorum)) for quorum, here in grouped(samples, "quorum").items()]
    return Report(_summary(settings, samples, rows, race), plots_of(settings, samples, rows, race))


def _summary(settings: QuorumSettings, samples: Sequence[QuorumSample], rows: Sequence[Row], race: Race) -> RunSummary:
    by_kind = grouped(samples, "kind")
    setup = f"{settings.followers} followers, {settings.delays}"
    tables = [
        table(f"All figures by write quorum: {setup}", rows, *_notes(settings, rows)),
        table("Reads at all nodes, while others wrote", _read_rows(by_kind.get(READ, []))),
        table("Writes that were not acknowledged", _failure_rows(by_kind.get(WRITE, []))),
    ]
    verdicts = _verdicts(settings, rows)
    latency = explain_latency(settings, rows, verdicts.get("latency_as_theory"))
    replicas = explain_replicas(settings, rows, compared_cells(samples))
    analyses = [
        Analysis("How does the quorum change the latency?", "latency", " ".join(latency)),
        Analysis("Do the replicas match the leader?", "replicas", " ".join(replicas)),
        race_analysis(race),
    ]
    return RunSummary(
        tables=[made for made in tables if made.rows],
        analyses=analyses,
        workload=settings.workload,
        key_table=_key_table(setup, rows),
        conclusion=_conclusion(settings, rows, verdicts["replicas_equal"]),
        verdicts=verdicts,
        violations=_violations(rows),
        remarks=race_omissions(race),
    )


def _key_table(setup: str, rows: Sequence[Row]) -> ResultTable:
    has_theory = any(row["expected (ms)"] is not None for row in rows)
    unit = "in ms, with theory in parentheses" if has_theory else "in ms"
    return table(
        f"Write latency by write quorum, {unit}: {setup}",
        map(_key_row, rows),
        "Half of the acknowledged writes took at most the median, 95 % at most p95, and 99 % at most p99. The p99 "
        "rests on the slowest hundredth of the writes, so chance moves it most.",
    )


def _key_row(row: Row) -> Row:
    key_row = {"quorum": row["quorum"]}
    for name, (measured, expected) in STATISTICS.items():
        is_comparable = row[expected] is not None and not math.isnan(row[measured])
        key_row[name] = (row[measured], float(row[expected])) if is_comparable else row[measured]
    return key_row | {BEHIND: row[BEHIND], "failed": row["failed"] or None}


def _violations(rows: Sequence[Row]) -> list[str]:
    """The violations of a run: one message if any replicas stayed different, however many quorums show it."""
    diverged = sum(row[DIVERGED] or 0 for row in rows)
    return [f"{counted(diverged, 'cell')} still differed from the leader's after settling."] if diverged else []


def _row(settings: QuorumSettings, quorum: int, samples: Sequence[QuorumSample], old_cells: int | None) -> Row:
    """The row of one quorum. Each entry is a column of the report, of `--details` and of `lab compare`."""
    writes = [sample for sample in samples if sample.kind == WRITE]
    done = acknowledged(samples)
    seen = Latency.of(write.latency_ms for write in done)
    chunks_per_s = _chunks_per_s(samples)
    theory, independent = settings.theory(quorum, chunks_per_s), settings.delivery is Delivery.INDEPENDENT
    overhead = Latency.of(write.latency_ms - write.drawn_ms for write in done if independent and write.drawn_ms)
    published = settings.is_classic
    return {
        "quorum": quorum,
        "mean (ms)": seen.mean_ms,
        "expected (ms)": theory and theory.mean(),
        "p50 (ms)": seen.p50_ms,
        "expected p50 (ms)": theory and theory.icdf(0.5),
        "p95 (ms)": seen.p95_ms,
        "expected p95 (ms)": theory and theory.icdf(0.95),
        "p99 (ms)": seen.p99_ms,
        "expected p99 (ms)": theory and theory.icdf(0.99),
        BEHIND: _differing(samples, AT_ONCE),
        DIVERGED: _differing(samples, SETTLED),
        OLD_WITHOUT_VERSIONS: old_cells,
        "mean ± (ms)": seen.error_ms,
        "allowed ± (ms)": theory and _allowed_ms(settings, theory, done, chunks_per_s),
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
        "Expected: theory for the simulated delays alone.",
        f"Allowed ±: {STANDARD_ERRORS:g} standard errors of the mean, plus a margin for the cluster's own work.",
        "p50: the median. Mean ±: half the width of the mean's 95 % confidence interval.",
        "Cells (key x follower) are behind after the last acknowledgement, and different for good after settling.",
    ]
    if any(row[OLD_WITHOUT_VERSIONS] is not None for row in rows):
        notes.append("Old without versions: the cells that would have ended with an old value if the last arrival won.")
    if settings.delivery is Delivery.INDEPENDENT:
        notes += [
            "Overhead is latency minus the simulated delay that the write had to wait for.",
            "p of the law: the p-value of a Kolmogorov-Smirnov test of the latencies' shape, whatever their mean.",
            f"The shape differs from the predicted one if p is below {REJECTION_LEVEL:g}.",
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
        means = [*map(MeanLatency.of, known)]
        if settings.distances_ms:  # Followers too near to measure count only if they are outside the tolerance.
            means = [mean for mean in means if max(mean.expected_ms, abs(mean.slower_ms)) > mean.tolerance_ms] or means
        verdicts["latency_as_theory"] = latency_verdict(means, settings.slowdown)
    if settings.has_spread and settings.delivery is Delivery.INDEPENDENT:
        fits = [
            Fit(row["p of the law"], MeanLatency.of(row), settings.latency_dist(row["quorum"]).standard_deviation())
            for row in known
        ]
        verdicts["latencies_follow_the_law"] = fit_verdict(fits, settings.slowdown)
    verdicts["replicas_equal"] = judged(
        (None if row[DIVERGED] is None else not row[DIVERGED] for row in rows),
        yes="All replicas ended up equal.",
        no=f"{counted(sum(row[DIVERGED] or 0 for row in rows), 'cell')} differed permanently.",
        undecided="Not all replicas were compared after settling.",
    )
    return verdicts


def _conclusion(settings: QuorumSettings, rows: Sequence[Row], equality: Verdict) -> str:
    own_work = own_work_of(settings, rows)
    if not own_work:
        return equality.why
    ended = equality.why[0].lower() + equality.why[1:]
    return f"{own_work}; {ended}"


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
