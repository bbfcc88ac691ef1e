"""The plot of the job benchmark. Requires matplotlib."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from bench.jobs_run import Fault, Tally
from retinue.lab.reports.figures import GRID, INK, new_axes, new_figure, series_style, title

NAMES = {"retinue": "retinue", "valkey": "Valkey", "celery": "Celery", "rq": "RQ"}
PANELS = {"lost": "Lost", "stored": "Stored, but not run", "repeated": "Repeated"}


def outcomes(faults: Sequence[Fault], tallies: Sequence[Tally]) -> Figure:
    """Plot the running totals over the faults, one panel per outcome. Partitions are shaded."""
    figure = new_figure(12.0, 4.4)
    first: Axes | None = None
    for number, (field, heading) in enumerate(PANELS.items()):
        place = (1, len(PANELS), number + 1)
        axes = new_axes(figure, "faults so far", "" if number else "jobs", place, sharey=first)
        first = first or axes
        for at, fault in enumerate(faults):
            if fault.kind == "partition":
                axes.axvspan(at + 0.5, at + 1.5, color=GRID, linewidth=0, zorder=0, label="a partition")
        for tally in tallies:
            _plot_total(axes, tally, getattr(tally, field), len(faults))
        for axis in (axes.xaxis, axes.yaxis):
            axis.set_major_locator(MaxNLocator(integer=True))
        title(axes, heading)
    handles, labels = axes.get_legend_handles_labels()
    unique = dict(zip(labels, handles, strict=True))
    figure.legend(unique.values(), unique, loc="outside lower center", ncols=5, frameon=False, labelcolor=INK)
    return figure


def _plot_total(axes: Axes, tally: Tally, jobs: Sequence[int], faults: int) -> None:
    axes.plot(
        [bisect_right(jobs, fault) for fault in range(faults + 1)],
        drawstyle="steps-mid",
        color=series_style(0 if tally.system == "retinue" else 3).colour,
        linestyle="-" if tally.library == "celery" else (0, (3, 2)),
        linewidth=1.8,
        zorder=3 if tally.system == "retinue" else 2,
        label=f"{NAMES[tally.library]} on {NAMES[tally.system]}, of {tally.acknowledged:,}",
    )
