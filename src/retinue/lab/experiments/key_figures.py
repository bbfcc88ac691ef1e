"""Key figures: a run's main numbers under stable names, for scripts (`summary.key_figures`).

Tables are for reading, and their columns may be renamed.
"""

from collections.abc import Callable, Iterator, Sequence
from statistics import fmean, median
from typing import Any

from retinue.core.events import Outcome
from retinue.lab.experiments import consistency, ordering, quorum_samples, throughput
from retinue.lab.experiments.faults_report import TrialResult, summarize
from retinue.lab.experiments.staleness import ReadSample
from retinue.lab.options import ExperimentSettings
from retinue.lab.results import Latency, grouped

Figures = Iterator[tuple[str, float]]


def key_figures(experiment: str, settings: ExperimentSettings, samples: Sequence[Any]) -> dict[str, float]:
    """The key figures of a run; those not measured are omitted."""
    figures = _EXPERIMENTS.get(experiment)
    return {name: float(value) for name, value in figures(settings, samples)} if figures else {}


def _quorum(settings: ExperimentSettings, samples: Sequence[quorum_samples.QuorumSample]) -> Figures:
    for size, here in grouped(samples, "quorum").items():
        place, writes = f"at quorum {size}", [sample for sample in here if sample.kind == quorum_samples.WRITE]
        done = [write for write in writes if write.outcome == Outcome.COMMITTED.value]
        if not done:
            continue
        latency = Latency.of(write.latency_ms for write in done)
        for name in ("mean", "p50", "p95", "p99"):
            yield f"{name} latency {place} (ms)", getattr(latency, f"{name}_ms")
        if overheads_ms := [write.latency_ms - write.drawn_ms for write in done if write.drawn_ms is not None]:
            yield f"mean overhead {place} (ms)", fmean(overheads_ms)
        elif settings.max_delay_ms:
            yield f"mean overhead {place} (ms)", latency.mean_ms - settings.latency_dist(size).mean()
        took_ms = max(write.begun_ms + write.latency_ms for write in writes) - min(write.begun_ms for write in writes)
        yield f"throughput {place} (writes/s)", 1000 * len(done) / max(took_ms, 1e-3)
        yield f"success {place} (%)", 100 * len(done) / len(writes)
        if behind := [sample.differing for sample in here if sample.moment == quorum_samples.AT_ONCE]:
            yield f"cells behind at once {place}", sum(behind)
    if different := [sample.differing for sample in samples if sample.moment == quorum_samples.SETTLED]:
        yield "cells different after settling", sum(different)


def _consistency(settings: consistency.ConsistencySettings, samples: Sequence[consistency.CellSample]) -> Figures:
    for size, here in grouped(samples, "quorum").items():
        behind = sum(cell.moment_ms == 0 and cell.state != consistency.EQUAL for cell in here)
        yield f"cells behind at +0 s, quorum {size}", behind / len(grouped(here, "round"))
        yield f"cells unequal after settling, quorum {size}", len(consistency.diverged_cells(settings, here))


def _staleness(_: ExperimentSettings, samples: Sequence[ReadSample]) -> Figures:
    local = [read for read in samples if read.answered and not read.session]
    for size, here in grouped(local, "quorum").items():
        first = next(iter(grouped(here, "due_ms").values()))
        yield f"stale at +0 ms, quorum {size} (%)", 100 * fmean(read.stale for read in first)
    yield "stale reads with session token", sum(read.stale for read in samples if read.session)


def _throughput(_: ExperimentSettings, samples: Sequence[throughput.LoadSample]) -> Figures:
    closed = [sample for sample in samples if sample.mode == throughput.CLOSED]
    for (kind, size), here in grouped(closed, "kind", "quorum").items():
        name = "reads" if kind == throughput.READ else f"writes, quorum {size}"
        yield f"highest rate, {name} (1/s)", max(sample.per_second for sample in here)


def _ordering(_: ExperimentSettings, samples: Sequence[ordering.OrderingSample]) -> Figures:
    done = [write for write in samples if write.acknowledged]
    for (in_order, rate), here in grouped(done, "in_order", "rate_per_s").items():
        kind = ordering.LINKS if in_order else ordering.INDEPENDENT
        yield f"mean at {rate:g}/s, {kind} (ms)", fmean(write.latency_ms for write in here)
        if not in_order:
            yield f"mean at {rate:g}/s, {ordering.ACKNOWLEDGED} (ms)", fmean(ordering.acknowledged_in_order(here))


def _faults(_: ExperimentSettings, results: Sequence[TrialResult]) -> Figures:
    endings = [result.ending for result in results if result.ending]
    yield "acknowledged writes lost", sum(len(ending.losses) for ending in endings)
    yield "violations", len(summarize(results).violations)
    yield "keys undecided", sum(ending.undecided for ending in endings)
    yield "writes committed", sum(result.committed for result in results if result.ending)
    if shares := [result.available for result in results if result.available is not None]:
        yield "available, mean (%)", 100 * fmean(shares)
    records = [record for result in results for record in result.deeds]
    if recoveries_ms := [record.writes_again_ms for record in records if record.writes_again_ms is not None]:
        yield "recovery, median (ms)", median(recoveries_ms)
    if catch_ups_ms := [record.caught_up_ms for record in records if record.caught_up_ms is not None]:
        yield "catch-up, median (ms)", median(catch_ups_ms)


_EXPERIMENTS: dict[str, Callable[[Any, Any], Figures]] = {
    "quorum": _quorum,
    "consistency": _consistency,
    "staleness": _staleness,
    "throughput": _throughput,
    "ordering": _ordering,
    "faults": _faults,
}
