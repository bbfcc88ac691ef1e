"""The plots of the `quorum` experiment, drawn from the rows of its first table."""

from collections.abc import Iterator, Sequence

import numpy as np

from retinue.lab.experiments.quorum_race import Race, race_plot
from retinue.lab.experiments.quorum_samples import (
    BEHIND,
    DIVERGED,
    OLD_WITHOUT_VERSIONS,
    STATISTICS,
    QuorumSample,
    QuorumSettings,
    acknowledged,
    compared_cells,
)
from retinue.lab.reports.figures import Panel, PlotSeries, curve, plot, points
from retinue.lab.results import Plot, Row, grouped


def plots_of(
    settings: QuorumSettings, samples: Sequence[QuorumSample], rows: Sequence[Row], race: Race
) -> Iterator[Plot]:
    """The plots for which the run has the data."""
    yield from _latency_plots(settings, samples, rows)
    if cells := compared_cells(samples):
        yield _replicas_plot(settings, rows, cells)
    if any(row[OLD_WITHOUT_VERSIONS] for row in rows):
        yield race_plot(race)


def _replicas_plot(settings: QuorumSettings, rows: Sequence[Row], cells: int) -> Plot:
    series = [
        PlotSeries("right after the last write", points(rows, "quorum", BEHIND)),
        PlotSeries("after settling", points(rows, "quorum", DIVERGED)),
    ]
    return plot(
        "replicas",
        "How many cells differ from the leader's. A cell is one key on one follower.",
        Panel(
            f"Replicas against the leader, {settings.delays}",
            f"write quorum (of {settings.followers} followers)",
            f"cells that differ (of {cells:,})",
            series,
            ticks=[row["quorum"] for row in rows],
            bars=True,
            top=1.15 * max(1, *(count for each in series for _, count in each.points)),
        ),
    )


def _latency_plots(settings: QuorumSettings, samples: Sequence[QuorumSample], rows: Sequence[Row]) -> Iterator[Plot]:
    """Plot latency by quorum, and its cumulative distribution."""
    by_quorum = grouped(acknowledged(samples), "quorum")
    latencies = {quorum: [write.latency_ms for write in done] for quorum, done in by_quorum.items()}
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
                PlotSeries(
                    name, points(rows, "quorum", measured), points(rows, "quorum", expected), hollow=name != "mean"
                )
                for name, (measured, expected) in STATISTICS.items()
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
            "acknowledged by then (%)",
            [
                PlotSeries(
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
