"""Plot style and helpers: measured points next to theory lines.

Figures are light and labelled with units. Series differ in colour, marker and dash, so they work in greyscale. Figures
avoid `pyplot`, which has global state, and are rendered by Agg, which needs no display.
"""

import io
import math
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import matplotlib
import numpy as np
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from matplotlib.ticker import FixedLocator, FuncFormatter, LogLocator, NullLocator

from retinue.lab.results import Plot

# Labels contain user-chosen names, such as $POD_$ZONE: treat them as text, not formulas.
matplotlib.rcParams.update({"text.parse_math": False, "text.usetex": False})

DPI = 160

INK = "#222222"
QUIET = "#6b6b6b"
GRID = "#e4e4e4"

# The palette of Okabe and Ito (2008), ordered so that neighbours also differ in greyscale. Yellow is omitted, because
# it is invisible on white.
COLOURS = ("#0072B2", "#E69F00", "#009E73", "#D55E00", "#56B4E9", "#CC79A7", "#000000")
MARKERS = ("o", "s", "^", "D", "v", "P", "X")
DASHES: tuple[Any, ...] = ("-", (0, (6, 2)), (0, (2, 1.5)), (0, (6, 2, 1.5, 2)), (0, (1, 1)), (0, (9, 3)), (0, (4, 1)))


class SeriesStyle(NamedTuple):
    """The style of one series."""

    colour: str
    marker: str
    dash: Any


def series_style(number: int) -> SeriesStyle:
    """The style of series `number` (from 0); styles repeat after seven."""
    return SeriesStyle(COLOURS[number % len(COLOURS)], MARKERS[number % len(MARKERS)], DASHES[number % len(DASHES)])


def new_figure(width: float, height: float) -> Figure:
    """An empty figure; sizes in inches at 160 dots per inch."""
    figure = Figure(figsize=(width, height), dpi=DPI, layout="constrained", facecolor="white")
    FigureCanvasAgg(figure)
    return figure


def new_axes(
    figure: Figure, x_label: str, y_label: str = "", position: tuple[int, int, int] = (1, 1, 1), **options: Any
) -> Axes:
    """Add axes in the lab's style. `position` is (rows, columns, index from 1); `options` go to matplotlib."""
    axes: Axes = figure.add_subplot(*position, **options)
    axes.set_xlabel(x_label, color=INK, fontsize=11)
    axes.set_ylabel(y_label, color=INK, fontsize=11)
    axes.set_axisbelow(True)
    axes.grid(visible=True, axis="y", color=GRID, linewidth=0.8)
    for side in ("top", "right"):
        axes.spines[side].set_visible(False)
    for side in ("left", "bottom"):
        axes.spines[side].set_color("#9a9a9a")
    axes.tick_params(colors=INK, labelsize=10, length=3, color="#9a9a9a")
    return axes


def title(axes: Axes, text: str) -> None:
    """Set the title of the axes, at their upper left."""
    axes.set_title(text, loc="left", color=INK, fontsize=12, fontweight="bold", pad=10)


def mark_simulated(figure: Figure) -> None:
    """Label the figure of a simulated run, because its file may be handed in without the report."""
    figure.suptitle("simulated run", x=0.99, horizontalalignment="right", color=QUIET, fontsize=10)


def png(figure: Figure) -> bytes:
    """Render the figure as a PNG without timestamp or version, so equal samples give equal files."""
    buffer = io.BytesIO()
    figure.savefig(buffer, format="png", dpi=DPI, metadata={"Software": None})
    return buffer.getvalue()


# --- plots ---

Points = Sequence[tuple[float, float]]

PANEL_INCHES = 5.2
"""The width of every plot. At this width, its labels stay legible on a phone and in print."""
PANEL_HEIGHT_INCHES = 3.8
STACKED_HEIGHT_INCHES = 3.0
HEADING_CHARACTERS = 40
MAX_LEGEND_COLUMNS = 6
LEGEND_STYLE: dict[str, Any] = {"frameon": False, "handlelength": 1.2, "handletextpad": 0.4, "columnspacing": 0.8}

WIDE_RANGE = 500
"""A logarithmic axis that spans a larger factor has ticks only at powers of ten; others also at 2 and 5."""


def points(rows: Sequence[Mapping[str, Any]], x: str, y: str) -> Points:
    """Two columns of a table's rows, as points for a plot."""
    return curve(*([row[column] for row in rows] for column in (x, y)))


def curve(x: Iterable[float], y: Iterable[float | None]) -> Points:
    """Pair up coordinates, omitting missing values."""
    return [(at, value) for at, value in zip(x, y, strict=True) if value is not None and not math.isnan(value)]


class PlotSeries(NamedTuple):
    """A named set of measured points, with theory as a line in the same colour."""

    name: str
    points: Points
    theory: Points = ()
    intervals: Points = ()
    """The confidence interval of each point."""
    joined: bool = False
    """Whether to connect the points, as for data without a theory."""
    steps: bool = False
    """Whether to draw a step function: each value is a whole number that holds until the next point."""
    hollow: bool = False
    """Whether to draw only the outline of each point, so that a point of another series shows through."""


class Panel(NamedTuple):
    """One pair of axes."""

    heading: str
    x_label: str
    y_label: str
    series: Sequence[PlotSeries]
    ticks: Sequence[float] = ()
    """If given, the only labelled positions on the x axis."""
    log: str = ""
    """The logarithmic axes, such as "x" or "xy"."""
    bottom: float = 0
    top: float | None = None
    bars: bool = False
    """Whether to draw each point as a bar that is labelled with its value, which suits counts."""


def plot(name: str, caption: str, *panels: Panel) -> Plot:
    """Plot one panel, or several below each other. `name` is the file name without extension."""
    panel_height = PANEL_HEIGHT_INCHES if len(panels) == 1 else STACKED_HEIGHT_INCHES
    figure = new_figure(PANEL_INCHES, panel_height * len(panels))
    for number, panel in enumerate(panels, 1):
        axes = new_axes(figure, panel.x_label, panel.y_label, (len(panels), 1, number))
        if panel.bars:
            _draw_bars(axes, panel.series)
        else:
            for index, series in enumerate(panel.series):
                _draw(axes, series, index)
        _scale(axes, panel)
        title(axes, _wrapped(panel.heading))
    _legend(figure, "points: this run; lines: theory" if any(s.theory for p in panels for s in p.series) else None)
    return Plot(name, caption, figure)


def _wrapped(heading: str) -> str:
    """Wrap a heading that is too long for its panel: at its first comma, and then between words."""
    parts = heading.split(", ", 1) if len(heading) > HEADING_CHARACTERS else [heading]
    return ",\n".join(textwrap.fill(part, HEADING_CHARACTERS) for part in parts)


def _legend(figure: Any, heading: str | None) -> None:
    """Extend the figure by one legend below all panels: each series once, in as many columns as fit."""
    handles: dict[str, Any] = {}
    for axes in figure.axes:
        for handle, name in zip(*axes.get_legend_handles_labels(), strict=True):
            handles.setdefault(name, handle)
    for columns in range(min(len(handles), MAX_LEGEND_COLUMNS), 0, -1):
        legend = figure.legend(
            handles.values(), handles, loc="outside lower center", ncols=columns, title=heading, **LEGEND_STYLE
        )
        extent = legend.get_window_extent()
        if columns == 1 or extent.width <= figure.bbox.width:
            figure.set_figheight(figure.get_figheight() + extent.height / DPI)
            return
        legend.remove()


def _draw_bars(axes: Any, series: Sequence[PlotSeries]) -> None:
    """Draw the series side by side. Each bar has an edge and a label, so that 0 differs from a missing count."""
    width = 0.8 / len(series)
    for index, each in enumerate(series):
        if each.points:
            x, y = np.transpose(each.points)
            offset = (index - (len(series) - 1) / 2) * width
            colour = series_style(index).colour
            edge = {"edgecolor": colour, "linewidth": 2, "clip_on": False, "zorder": 3}
            bars = axes.bar(x + offset, y, 0.85 * width, color=colour, label=each.name, **edge)
            axes.bar_label(bars, fmt="{:,.0f}", color=INK, padding=2)
    axes.locator_params(axis="y", integer=True)


def _draw(axes: Any, series: PlotSeries, index: int) -> None:
    style = series_style(index)
    marks = {"color": style.colour, "marker": style.marker, "markersize": 7, "markeredgecolor": "white"}
    if series.theory:
        stroke = {"color": style.colour, "linestyle": style.dash, "linewidth": 1.6}
        if len(series.theory) == 1:  # A line through one point would not show.
            stroke |= {"marker": "_", "markersize": 60, "markeredgewidth": 1.6}
        axes.plot(*zip(*series.theory, strict=True), zorder=2, **stroke)
    if series.points:
        x, y = zip(*series.points, strict=True)
        if series.intervals:
            low, high = (np.array(ends) for ends in zip(*series.intervals, strict=True))
            spans = np.maximum([y - low, high - y], 0)
            axes.errorbar(x, y, spans, fmt="none", ecolor=style.colour, elinewidth=1.2, capsize=2.5, zorder=3)
        if series.hollow:
            marks |= {"markerfacecolor": "none", "markeredgecolor": style.colour, "markeredgewidth": 1.5}
        if series.steps:  # Later series get smaller points, so that equal points stay visible.
            marks |= {"drawstyle": "steps-post", "markersize": 11 - 4 * index}
            axes.locator_params(axis="y", integer=True)
        line = style.dash if series.joined or series.steps else "none"
        axes.plot(x, y, linestyle=line, label=series.name, clip_on=False, zorder=4, **marks)


def _scale(axes: Any, panel: Panel) -> None:
    """Set the scales, limits and ticks of a panel. Linear axes start at 0, and no tick label has an exponent."""
    for name, axis in (("x", axes.xaxis), ("y", axes.yaxis)):
        if name in panel.log:
            axes.set(**{f"{name}scale": "log"})
            low, high = axis.get_view_interval()
            axis.set_major_locator(LogLocator(subs=(1,) if high > WIDE_RANGE * low else (1, 2, 5)))
            axis.set_minor_locator(NullLocator())
        axis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,.10g}"))
    if "y" not in panel.log:
        # matplotlib's margin is a share of the data's range, which is too little above values far from 0.
        axes.set_ylim(panel.bottom, panel.top or 1.05 * axes.dataLim.y1 or None)
    if panel.ticks:
        axes.xaxis.set_major_locator(FixedLocator(list(panel.ticks)))
    elif "x" not in panel.log:
        axes.set_xlim(left=0)
