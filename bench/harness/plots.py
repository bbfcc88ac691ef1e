"""Benchmark plots: comparison with other systems, delay accuracy, and scaling. Requires matplotlib."""

import statistics
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, LogLocator, NullFormatter

from bench.harness.results import Curve, Measured, Outcome
from retinue.lab.reports.figures import GRID, INK, new_axes, new_figure, png, series_style, title

SMALLEST_MS = 0.01

COMPARED = range(1, 8)
"""The goals that compare with other systems."""


def write(figure: Figure, file: Path) -> None:
    """Write a plot as PNG, creating its directory."""
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(png(figure))


def decimal_ticks(axes: Axes, axis: str) -> None:
    """Format the ticks of an axis ("x" or "y") as decimal numbers instead of powers of ten."""
    chosen = axes.xaxis if axis == "x" else axes.yaxis
    chosen.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,g}"))
    chosen.set_minor_formatter(NullFormatter())


# --- other systems ---


def compared(outcomes: Sequence[Outcome]) -> Figure:
    """Plot the throughput of both systems, one row per comparison.

    Points are the medians of the rounds. Each line spans the slowest to the fastest round.
    """
    rows = [outcome for outcome in outcomes if outcome.number in COMPARED and outcome.peer.endswith("/s")]
    figure = new_figure(10, 1.6 + 0.36 * len(rows))
    axes = new_axes(figure, "requests a second, more is better")
    for side, (label, number, shift) in {"ours": ("retinue", 0, -0.14), "peer": ("the other system", 3, 0.14)}.items():
        colour, marker, _ = series_style(number)
        for place, outcome in enumerate(rows):
            rounds = [result.per_second for result in outcome.results[side]]
            axes.plot([min(rounds), max(rounds)], [place + shift] * 2, color=colour, linewidth=1.6)
            axes.plot(statistics.median(rounds), place + shift, marker, color=colour, markersize=7)
        axes.plot([], [], marker, color=colour, label=label)
    for place, outcome in enumerate(rows):
        ratio = f"{statistics.median(outcome.ratios):.2f}x"
        axes.text(1.01, place, ratio, transform=axes.get_yaxis_transform(), va="center", color=INK, fontsize=10)
    axes.set_xlim(left=0)
    decimal_ticks(axes, "x")
    axes.grid(visible=True, axis="x", color=GRID)
    axes.set_yticks(range(len(rows)), [outcome.what for outcome in rows])
    axes.set_ylim(len(rows) - 0.4, -0.6)
    axes.legend(loc="lower left", bbox_to_anchor=(0.0, 1.0), ncols=2, frameon=False, fontsize=10, labelcolor=INK)
    return figure


# --- delays ---


def delays(results: Sequence[Measured]) -> Figure:
    """Plot the CDFs of the overheads, one panel per case. The marker is the mean, to which the goal applies."""
    figure = new_figure(12.0, 4.6)
    first: Axes | None = None
    for number, result in enumerate(results):
        y_label = "share that was no later (%)" if number == 0 else ""
        axes = new_axes(figure, "later than drawn by (ms)", y_label, (1, len(results), number + 1), sharex=first)
        first = first or axes
        rows = (
            ("delivery (timer alone)", result.delivery_ms),
            ("each acknowledgement", result.acknowledgements_ms),
            ("third acknowledgement (whole excess)", result.excess_ms),
        )
        for kind, (name, values_ms) in enumerate(rows):
            _plot_cdf(axes, kind, name, values_ms)
        axes.axvline(result.case.bound_ms, color=INK, linewidth=1.2, zorder=2, label="goal for the mean (the mark)")
        axes.set_xscale("log")
        axes.set_xlim(left=SMALLEST_MS)
        decimal_ticks(axes, "x")
        axes.set_ylim(0, 102)
        title(axes, result.case.name)
    handles, labels = axes.get_legend_handles_labels()
    figure.legend(handles, labels, loc="outside lower center", ncols=4, frameon=False, fontsize=10)
    return figure


def _plot_cdf(axes: Axes, kind: int, name: str, values_ms: Sequence[float]) -> None:
    style = series_style(kind)
    ordered = np.maximum(np.sort(values_ms), SMALLEST_MS)
    shares = 100 * np.arange(1, len(ordered) + 1) / len(ordered)
    axes.plot(ordered, shares, color=style.colour, linestyle=style.dash, linewidth=1.8, zorder=3)
    mean_ms = max(float(np.mean(values_ms)), SMALLEST_MS)
    at = 100 * float(np.searchsorted(ordered, mean_ms)) / len(ordered)
    axes.plot(mean_ms, at, style.marker, color=style.colour, markersize=8, markeredgecolor="white", zorder=4)
    axes.plot([], [], color=style.colour, linestyle=style.dash, marker=style.marker, label=name)


# --- scaling ---


def scaling(curves: Sequence[Curve]) -> Figure:
    """Plot the CPU cost per write, one panel per curve, with the fitted line dashed."""
    figure = new_figure(4.0 * len(curves), 4.2)
    for number, curve in enumerate(curves):
        y_label = "CPU of all nodes (µs per write)" if number == 0 else ""
        axes = new_axes(figure, curve.label, y_label, (1, len(curves), number + 1))
        sizes = [point.size for point in curve.points]
        style = series_style(number)
        slope_us, intercept_us = curve.line()
        grid = np.geomspace(sizes[0], sizes[-1], 200)
        axes.plot(grid, intercept_us + slope_us * grid, color=INK, linewidth=1.2, linestyle=(0, (4, 2)), zorder=2)
        axes.plot(sizes, [point.cpu_us for point in curve.points], style.marker, color=style.colour, markersize=8)
        if sizes[-1] >= 10 * sizes[0]:
            axes.set_xscale("log")
            axes.xaxis.set_major_formatter(lambda value, _: f"{value:,.0f}")
        else:
            axes.set_xticks(sizes)
        highest = max(point.cpu_us for point in curve.points)
        if highest > 10 * min(point.cpu_us for point in curve.points):
            axes.set_yscale("log")
            axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
            axes.yaxis.set_major_formatter(lambda value, _: f"{value:,.0f}")
        else:
            axes.set_ylim(0, highest * 1.15)
        axes.minorticks_off()
        caption = f"{curve.summary()}, within {curve.max_residual:.0%}"
        axes.set_title(caption, loc="left", color=INK, fontsize=10.5, pad=10)
    return figure
