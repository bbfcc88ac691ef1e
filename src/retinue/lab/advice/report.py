"""The report of `retinue lab advice`: the suggested quorum with its setting, and a plot of all quorums."""

import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from retinue.lab.advice.probes import TIMEOUT_MS
from retinue.lab.advice.quorums import Advice, QuorumAdvice, last_to_ack, table_of
from retinue.lab.histories.diagnosis import counted
from retinue.lab.reports.figures import COLOURS, INK, PANEL_INCHES, QUIET, new_axes, new_figure, title
from retinue.lab.reports.folder import REPORT
from retinue.lab.reports.page import write_page
from retinue.lab.reports.phrases import rounded
from retinue.lab.results import Analysis, Plot, table
from retinue.plumbing.escaping import escape_controls

PLOT = "advice"

ROW_INCHES = 0.72
BAR, HEADING_ABOVE, REPLICA_ABOVE = 0.2, 0.52, 0.27
"""Bar height, and the offsets of its two labels above the bar's centre; bars are 1 apart."""
AXIS_LENGTH = 2.6
"""The length of the axis, as a multiple of the longest latency; the rest is for the figures beside the bars."""
LINE_CHARACTERS = 58
PALE = "#a5cbe2"
"""Colour of all bars except the suggested quorum's."""


def write_report(folder: Path, advice: Advice) -> Path:
    """Write the report page (answer, plot, settings, table) and the plot's PNG. Returns the page's path."""
    settings = table(
        "How to change it", [{"": setting.purpose, "line to copy": setting.line} for setting in advice.settings]
    )
    text = " ".join([answer_of(advice), *_explanation(advice)])
    write_page(
        folder,
        [plot_of(advice)],
        title="Write quorums of a running cluster",
        question="How long would a write take if it waited for more replicas?",
        alerts=[("partial", caution) for caution in advice.cautions],
        analyses=[Analysis("Which quorum should you choose?", PLOT, text)],
        key_table=settings if advice.settings else table_of(advice),
        tables=[table_of(advice)] if advice.settings else [],
    )
    return folder / REPORT


def answer_of(advice: Advice) -> str:
    """One sentence with the quorum, its setting, its fault tolerance and its latency."""
    row = advice.suggested
    if row is None:
        replicas = counted(len(advice.replicas), "replica")
        return f"No setting is suggested: the configured quorum {advice.quorum} needs more than the {replicas} found."
    if row.p50_ms is None or row.p95_ms is None:
        return f"No setting is suggested: probes timed out at quorum {row.quorum}, so writes would stall too."
    figures = f"it survives {_losses(row)}, and half of the probes took at most {rounded(row.p50_ms)} ms"
    if not advice.is_chosen:
        return f"The quorum cannot be set, and is {row.quorum} with {counted(row.nodes, 'member')}: {figures}."
    if not advice.settings:
        return f"No setting is suggested for quorum {row.quorum}, for the reason above; {figures}."
    verb = "Keep" if advice.is_current(row) else "Use"
    setting = advice.settings[0]
    return f"{verb} quorum {row.quorum}: {figures} ({setting.purpose} “{setting.line}”)."


def _explanation(advice: Advice) -> Iterator[str]:
    """The sentences that explain the suggested quorum, and how to read the plot."""
    row = advice.suggested
    if row and advice.settings and advice.is_chosen:
        yield advice.reason
        if row.goes_on_without:
            yield f"Writes go on if {counted(row.goes_on_without, 'replica fails', 'replicas fail')}."
    yield "A loss is a node that fails for good."
    yield _caption(advice)
    if advice.lower_bound:
        yield "Real writes take longer than the probes."
    yield advice.note
    if advice.is_chosen and len(advice.settings) > 1:
        yield "The table below has all the lines to copy."


def _caption(advice: Advice) -> str:
    if all(row.p50_ms is None for row in advice.quorums):
        return "Most probes timed out."
    if all(row.p95_ms is None for row in advice.quorums):
        return "A bar ends at the median latency."
    return "A bar ends at the median latency, and its line at the 95th percentile."


def _losses(row: QuorumAdvice) -> str:
    return counted(row.survives_losses, "loss", "losses") if row.survives_losses else "no loss"


def plot_of(advice: Advice) -> Plot:
    """Plot the latency of each quorum, with the failures that it survives and the replica that decides it."""
    figure = new_figure(PANEL_INCHES, 1.3 + ROW_INCHES * len(advice.quorums))
    axes = new_axes(figure, "latency of a probe (ms)")
    axes.grid(visible=False)
    axes.spines["left"].set_visible(False)
    axes.set_yticks([])
    axes.set_ylim(len(advice.quorums) - 0.7, -0.75)
    for position, row in enumerate(advice.quorums):
        _draw_heading(axes, advice, row, position)
        _draw_times(axes, advice, row, position)
    longest_ms = max(row.p95_ms or row.p50_ms or 0.0 for row in advice.quorums)
    axes.set_xlim(0, AXIS_LENGTH * longest_ms or 1)
    probes = f"{counted(advice.probes, 'probe')}{' each' if advice.is_chosen else ''}"
    title(axes, textwrap.fill(escape_controls(f"{probes} on {advice.cluster}"), 44))
    return Plot(PLOT, _caption(advice), figure)


def _draw_heading(axes: Any, advice: Advice, row: QuorumAdvice, position: int) -> None:
    """Label a bar with its quorum, the failures that it survives and the replica that it waits for."""
    name = f"Quorum {row.quorum}" if advice.is_chosen else f"{row.nodes} members, quorum {row.quorum}"
    if advice.is_current(row):
        name += " (now)"
    elif _is_suggested(advice, row):
        name += " (suggested)"
    heading = f"{name}: survives {_losses(row)}"
    axes.text(0, position - HEADING_ABOVE, heading, color=INK, fontsize=10, fontweight="bold", va="center")
    if last := last_to_ack(advice, row):
        waits = f"waits for {escape_controls(last)}{' too' if row.quorum > 1 else ''}"
        if len(waits) > LINE_CHARACTERS:
            waits = f"{waits[: LINE_CHARACTERS - 1]}…"
        axes.text(0, position - REPLICA_ABOVE, waits, color=QUIET, fontsize=10, va="center")


def _is_suggested(advice: Advice, row: QuorumAdvice) -> bool:
    return bool(advice.settings) and row == advice.suggested


def _draw_times(axes: Any, advice: Advice, row: QuorumAdvice, position: int) -> None:
    """Draw a bar to p50, a line from there to p95, and both values."""
    colour = COLOURS[0] if _is_suggested(advice, row) else PALE
    end_ms = row.p95_ms or row.p50_ms or 0.0
    if row.p50_ms is not None:
        axes.barh(position, row.p50_ms, BAR, color=colour)
        axes.plot([row.p50_ms, end_ms], [position, position], color=colour, linewidth=2.5, solid_capstyle="butt")
    beside: dict[str, Any] = {"xytext": (6 if end_ms else 0, 0), "textcoords": "offset points", "va": "center"}
    axes.annotate(
        _latency_label(advice, row), (end_ms, position), color=INK if end_ms else QUIET, fontsize=10, **beside
    )


def _latency_label(advice: Advice, row: QuorumAdvice) -> str:
    """The text beside a quorum's bar: its latencies, or the reason why it has none."""
    timeout = f"{TIMEOUT_MS / 1000:g} s"
    if row.nodes != advice.nodes:
        return f"cannot be measured with {advice.nodes} members"
    if row.p50_ms is None:
        return f"most time out after {timeout}"
    if row.p95_ms is None:
        return f"half within {rounded(row.p50_ms)} ms, but some not within {timeout}"
    return f"half within {rounded(row.p50_ms)} ms, 95 % within {rounded(row.p95_ms)} ms"
