"""Quorum advice: the latency and fault tolerance of each write quorum on a running cluster.

A write with quorum k waits for k replica acknowledgements. The `probes` measure that latency for every k.
They leave no data and change no setting.
"""

from __future__ import annotations

import importlib
import math
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import SplitResult

import msgspec

from retinue.checking.diagnosis import counted
from retinue.errors import SettingsError
from retinue.lab.advice.probes import TIMEOUT_MS, Choice, Probed
from retinue.lab.reports.figures import COLOURS, INK, QUIET, new_axes, new_figure
from retinue.lab.reports.page import REPORT, write_page
from retinue.lab.reports.text import lines_of, safe
from retinue.lab.results import Plot, ResultTable, table
from retinue.lab.urls import database_url, refusal

KINDS = (
    dict.fromkeys(("http", "https"), "http")
    | dict.fromkeys(("redis", "rediss", "valkey", "valkeys"), "redis")
    | dict.fromkeys(("postgres", "postgresql"), "postgresql")
)
"""The module in `retinue.lab.advice.probes` for each URL scheme."""

QUESTION = "What would it cost to survive more losses?"


class QuorumAdvice(msgspec.Struct, frozen=True, kw_only=True):
    """Latency and fault tolerance of one write quorum in a cluster of `nodes` nodes."""

    quorum: int
    nodes: int
    p50_ms: float | None
    """`None` if the probes timed out, or the cluster has a different number of nodes. Likewise `p95_ms`."""
    p95_ms: float | None
    survives_losses: int
    """Number of nodes that can fail at once without losing an acknowledged write."""
    goes_on_without: int
    """Number of replicas that can be down while writes still succeed."""


class Suggestion(msgspec.Struct, frozen=True, kw_only=True):
    """A command or configuration line that sets a write quorum, and its purpose."""

    purpose: str
    line: str


class Advice(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `retinue lab advice`."""

    cluster: str
    probes: int
    write_quorum: int | None
    quorums: list[QuorumAdvice]
    replicas: list[str]
    """Nearest first."""
    distances_ms: list[float | None]
    """Round-trip time to each replica, if the cluster reports it."""
    quorum: int
    settings: list[Suggestion]
    """The lines that set `quorum`."""
    note: str
    withheld: str = ""
    """Why a line is missing from `settings`."""
    warnings: list[str] = []
    lower_bound: bool = False
    """Whether real writes are slower than the probes; `warnings` has the reason."""

    @property
    def nodes(self) -> int:
        """Number of nodes in the cluster."""
        return len(self.replicas) + 1

    @property
    def is_chosen(self) -> bool:
        """Whether the quorum can be chosen without changing the number of nodes."""
        return len({row.nodes for row in self.quorums}) == 1

    @property
    def cautions(self) -> list[str]:
        """Warnings to read before changing anything."""
        withheld = [f"{'One setting withheld' if self.settings else 'Settings withheld'}: {self.withheld}"]
        return [f"Warning: {warning}" for warning in self.warnings] + (withheld if self.withheld else [])

    def is_current(self, row: QuorumAdvice) -> bool:
        """Whether this is the current quorum."""
        return row.quorum == self.write_quorum and row.nodes == self.nodes


async def advise(url: str, probes: int, quorum: int | None = None) -> Advice:
    """Probe the cluster at `url`. Raises `SettingsError`, `ClusterError`, and `Unauthorized`.

    `quorum`: the quorum to suggest settings for; `None` means a majority, or the configured quorum if higher.
    """
    parts = database_url("--url", url.strip())
    kind = _kind(parts)
    if kind is None:
        raise refusal("--url", url, "give a host and a port after http://, redis:// or postgresql://.")
    module = importlib.import_module(f"retinue.lab.advice.probes.{kind}")
    return advice_from(await module.probe(parts, probes), quorum)


def _kind(url: SplitResult) -> str | None:
    """The name of the probe module for this URL; `None` if the URL is unusable."""
    if KINDS.get(url.scheme.partition("+")[0]) == "postgresql":
        return "postgresql"  # SQLAlchemy appends a driver to the scheme. libpq accepts zero or several hosts.
    try:
        return KINDS.get(url.scheme) if url.hostname and url.port != 0 else None
    except ValueError:
        return None


def advice_from(probed: Probed, quorum: int | None = None) -> Advice:
    """Build the advice for every quorum from probe results."""
    nodes = len(probed.replicas) + 1
    possible = [choice.quorum for choice in probed.choices if choice.nodes == nodes and choice.quorum]
    chosen = max(nodes // 2, probed.configured) if quorum is None else quorum
    if quorum is not None and quorum not in possible:
        raise SettingsError(
            f"--quorum={quorum} is not allowed: this cluster has {counted(nodes - 1, 'replica')}, and can have "
            f"{', '.join(map(str, possible)) or 'no quorum'}."
        )
    rows = _rows(probed.choices)
    row = next((row for row in rows if (row.quorum, row.nodes) == (chosen, nodes)), None)
    stalls = _why_writes_would_stall(row, chosen, nodes - 1)
    settings = [
        Suggestion(purpose=purpose.format(quorum=chosen), line=line.format(quorum=chosen))
        for purpose, line in (() if stalls else probed.settings)
    ]
    warnings = [*probed.warnings]
    if settings and chosen < probed.configured:
        warnings.append(f"As requested, this lowers the quorum from {probed.configured} to {chosen}.")
    elif settings and row and not row.goes_on_without and all(each.nodes == nodes for each in rows):
        warnings.append(f"With quorum {chosen}, writes stop as soon as one more replica is down.")
    return Advice(
        cluster=probed.cluster,
        probes=max(len(choice.latencies_ms) for choice in probed.choices),
        write_quorum=probed.write_quorum,
        quorums=rows,
        replicas=probed.replicas,
        distances_ms=probed.distances_ms,
        quorum=chosen,
        settings=settings,
        note=probed.note,
        withheld=" ".join(filter(None, (probed.withheld, stalls))),
        warnings=warnings,
        lower_bound=probed.lower_bound,
    )


def _rows(choices: Sequence[Choice]) -> list[QuorumAdvice]:
    """The figures of each choice. A connected replica that never acknowledges does not count as a spare."""
    unresponsive = sum(bool(choice.latencies_ms) and _quantile(choice.latencies_ms, 0.5) is None for choice in choices)
    return [
        QuorumAdvice(
            quorum=choice.quorum,
            nodes=choice.nodes,
            p50_ms=_quantile(choice.latencies_ms, 0.5),
            p95_ms=_quantile(choice.latencies_ms, 0.95),
            survives_losses=choice.quorum,
            goes_on_without=max(
                0, (choice.nodes - 1 - choice.quorum if choice.spare is None else choice.spare) - unresponsive
            ),
        )
        for choice in choices
    ]


def _why_writes_would_stall(row: QuorumAdvice | None, quorum: int, replicas: int) -> str:
    """Why this row's quorum must not be set now; empty if the probes reached it."""
    if row is None:
        return f"The configured quorum is {quorum}, with only {counted(replicas, 'replica')} to confirm writes."
    if row.p95_ms is None:
        return f"Probes with quorum {quorum} timed out after {TIMEOUT_MS / 1000:g} s, so writes would stall too."
    return ""


def _quantile(times_ms: Iterable[float], share: float) -> float | None:
    """The `share` quantile; `None` if it is infinite or there are no samples."""
    ordered = sorted(times_ms)
    value = ordered[math.ceil(share * len(ordered)) - 1] if ordered else math.inf
    return None if math.isinf(value) else value


def table_of(advice: Advice) -> ResultTable:
    """One row per quorum k, with the replica that is usually the k-th to acknowledge.

    If the quorum depends on the cluster size, rows start with the number of members instead.
    """
    rows = []
    for row in advice.quorums:
        last = _last_to_ack(advice, row)
        name, number = ("quorum", row.quorum) if advice.is_chosen else ("members", row.nodes)
        rows.append(
            {
                name: f"{number} (now)" if advice.is_current(row) else str(number),
                "p50 (ms)": row.p50_ms,
                "p95 (ms)": row.p95_ms,
                "survives": counted(row.survives_losses, "loss", "losses"),
                "goes on without": counted(row.goes_on_without, "replica"),
                "waits for": f"... and {last}" if last and row.quorum > 1 else last,
            }
        )
    each = " each" if advice.is_chosen else ""
    take = "take at least" if advice.lower_bound else "take"
    return table(f"What a write would {take} on {advice.cluster}, by {advice.probes} probes{each}", rows)


def summary_of(advice: Advice) -> list[str]:
    """The lines that the command prints."""
    width = max((len(setting.purpose) for setting in advice.settings), default=0)
    settings = [f"{setting.purpose.ljust(width)}  {setting.line}" for setting in advice.settings]
    return [*lines_of(table_of(advice)), *advice.cautions, *settings, advice.note]


def _last_to_ack(advice: Advice, row: QuorumAdvice) -> str | None:
    """The replica that usually completes this quorum, with its round-trip time; `None` if unknown."""
    if not row.quorum:
        return "no replica"
    if row.quorum > len(advice.replicas):
        return "a new member"
    replica = advice.replicas[row.quorum - 1]
    if advice.distances_ms:
        distance_ms = advice.distances_ms[row.quorum - 1]
        if distance_ms is None:
            return None
        replica += f" (round trip {distance_ms:.1f} ms)"
    return f"{replica} or a new member" if row.nodes > advice.nodes else replica


# --- the report ---

ROW_INCHES = 0.78
BAR, ABOVE_BAR = 0.3, 0.37
"""Bar height, and the offset of its heading above the bar's centre; bars are 1 apart."""
PALE = "#a5cbe2"
"""Colour of all bars except the current quorum's."""


def write_report(folder: Path, advice: Advice) -> Path:
    """Write the report page (plot, table, settings) and the plot's PNG. Returns the page's path."""
    settings = table(
        "How to change it", [{"": setting.purpose, "line to copy": setting.line} for setting in advice.settings]
    )
    write_page(
        folder,
        [plot_of(advice)],
        title="Write quorums of a running cluster",
        question="How long would a write take if it waited for more replicas?",
        reading=[advice.note],
        alerts=[("partial", caution) for caution in advice.cautions],
        tables=[*([settings] if advice.settings else []), table_of(advice)],
    )
    return folder / REPORT


def plot_of(advice: Advice) -> Plot:
    """Plot latency by number of failures survived, with the replica that decides it."""
    figure = new_figure(8.4, 1.9 + ROW_INCHES * len(advice.quorums))
    figure.set_layout_engine("constrained", w_pad=0.15, h_pad=0.15)
    axes = new_axes(figure, "write latency (ms)")
    axes.grid(visible=False)
    axes.spines["left"].set_visible(False)
    axes.set_yticks([])
    axes.set_ylim(len(advice.quorums) - 0.6, -0.7)
    for position, row in enumerate(advice.quorums):
        _draw_heading(axes, advice, row, position)
        _draw_times(axes, advice, row, position)
    longest_ms = max(row.p95_ms or row.p50_ms or 0.0 for row in advice.quorums)
    axes.set_xlim(0, 1.55 * longest_ms or 1)
    above: dict[str, Any] = {"xycoords": "axes fraction", "textcoords": "offset points", "color": INK}
    axes.annotate(QUESTION, (0, 1), xytext=(0, 24), fontsize=15, fontweight="bold", **above)
    probes = f"{counted(advice.probes, 'probe')}{' each' if advice.is_chosen else ''}"
    probes += "; real writes take longer" if advice.lower_bound else ""
    axes.annotate(safe(f"{advice.cluster}, {probes}"), (0, 1), xytext=(0, 7), fontsize=11, **above)
    return Plot("advice", "Bars: median latency. Lines: 95th percentile.", figure)


def _draw_heading(axes: Any, advice: Advice, row: QuorumAdvice, position: int) -> None:
    """Label a bar with the failures that its quorum survives and the replica that it waits for."""
    survives = f"Survives {counted(row.survives_losses, 'loss', 'losses') if row.survives_losses else 'no loss'}"
    if not advice.is_chosen:
        survives = f"{row.nodes} members: {survives.lower()}"
    if advice.is_current(row):
        survives += " (now)"
    heading = axes.text(0, position - ABOVE_BAR, survives, color=INK, fontsize=11, fontweight="bold", va="center")
    if last := _last_to_ack(advice, row):
        waits = f"waits for {safe(last)}{' too' if row.quorum > 1 else ''}"
        beside: dict[str, Any] = {"xycoords": heading, "xytext": (8, 0), "textcoords": "offset points", "va": "center"}
        axes.annotate(waits, (1, 0.5), color=QUIET, fontsize=10, **beside)


def _draw_times(axes: Any, advice: Advice, row: QuorumAdvice, position: int) -> None:
    """Draw a bar to p50, a line from there to p95, and both values."""
    colour = COLOURS[0] if advice.write_quorum is None or advice.is_current(row) else PALE
    end_ms = row.p95_ms or row.p50_ms or 0.0
    if row.p50_ms is not None:
        axes.barh(position, row.p50_ms, BAR, color=colour)
        axes.plot([row.p50_ms, end_ms], [position, position], color=colour, linewidth=2.5, solid_capstyle="butt")
    beside: dict[str, Any] = {"xytext": (6 if end_ms else 0, 0), "textcoords": "offset points", "va": "center"}
    axes.annotate(
        _latency_label(advice, row), (end_ms, position), color=INK if end_ms else QUIET, fontsize=10, **beside
    )


def _latency_label(advice: Advice, row: QuorumAdvice) -> str:
    """The latency label of a row."""
    timeout = f"{TIMEOUT_MS / 1000:g} s"
    if row.nodes != advice.nodes:
        return f"cannot be measured with {advice.nodes} members"
    if row.p50_ms is None:
        return f"most time out after {timeout}"
    if row.p95_ms is None:
        return f"half within {_short(row.p50_ms)}, but some not within {timeout}"
    return f"half within {_short(row.p50_ms)}, 95 % within {_short(row.p95_ms)}"


def _short(ms: float) -> str:
    return f"{ms:.1f} ms" if ms < 10 else f"{ms:.0f} ms"
