"""The plot of the job benchmark. Requires matplotlib."""

from bisect import bisect_right
from collections.abc import Sequence
from typing import Any

from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, MaxNLocator, NullLocator

from bench.queues.run import Run
from retinue.lab.reports.figures import INK, new_axes, new_figure, series_style, title

SERIES = {
    "retinue": ("retinue through its proxy", 0),
    "valkey": ("Valkey, tuned", 5),
    "valkey-default": ("Valkey, default settings", 3),
}
"""The name of each system, and the number of its style."""

TOTALS = {
    "errors": "Errors",
    "exits": "Exits of workers",
    "lost": "Lost jobs",
    "stored": "Stuck jobs",
    "repeated": "Repeated jobs",
}


def outcomes(runs: Sequence[Run]) -> Figure:
    """Plot a running total of all libraries for each outcome, and the longest stall of any at each fault."""
    figure = new_figure(12.0, 6.8)
    *panels, stalls = (new_axes(figure, "faults so far" if at > 3 else "", "", (2, 3, at)) for at in range(1, 7))
    for run in runs:
        name, style = SERIES[run.system]
        look: dict[str, Any] = {"color": series_style(style).colour, "zorder": 4 if run.system == "retinue" else 3}
        label = f"{name}: {run.faults} faults, {sum(tally.acknowledged for tally in run.tallies):,} jobs"
        for axes, field in zip(panels, TOTALS, strict=True):
            cases = sorted(case for tally in run.tallies for case in getattr(tally, field))
            totals = [bisect_right(cases, fault) for fault in range(run.faults + 1)]
            axes.plot(totals, drawstyle="steps-post", linewidth=2, label=label, **look)
            end = (run.faults, totals[-1])
            axes.annotate(f"{end[1]:,}", end, (4, 2), textcoords="offset points", color=look["color"], weight="bold")
        longest_s = [max(each) for each in zip(*(tally.stalls_s for tally in run.tallies), strict=True)]
        stalls.plot(range(1, run.faults + 1), longest_s[1:], linestyle="", marker="o", markersize=3.5, **look)
    for axes, heading in zip(panels, TOTALS.values(), strict=True):
        top = max(axes.get_ylim()[1], 1)
        axes.set_ylim(-0.04 * top, 1.05 * top)
        axes.yaxis.set_major_locator(MaxNLocator(6, integer=True, steps=(1, 2, 5, 10)))
        title(axes, heading)
    stalls.set_yscale("log")
    stalls.yaxis.set(major_locator=LogLocator(subs=(1, 2, 5)), minor_locator=NullLocator())
    stalls.yaxis.set_major_formatter("{x:g}")
    title(stalls, "Longest stall at each fault, s")
    for axes in figure.axes:
        axes.set_xlim(0, 1.12 * max(1, *(run.faults for run in runs)))
        axes.xaxis.set_major_locator(MaxNLocator(6, integer=True))
    handles, labels = panels[0].get_legend_handles_labels()
    figure.legend(handles, labels, loc="outside lower center", ncols=3, frameon=False, labelcolor=INK)
    return figure
