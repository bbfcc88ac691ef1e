"""Samples, tables and plots of the `faults` experiment: one `TrialResult` per schedule."""

from collections import Counter
from collections.abc import Iterator, Sequence
from statistics import median
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
from matplotlib.colors import LinearSegmentedColormap
from matplotlib.lines import Line2D
from matplotlib.patches import Patch

from retinue.cluster.local.faults import Action
from retinue.lab.experiments.faults_answers import explain_availability, explain_losses, slow_actions
from retinue.lab.histories.diagnosis import Facts, NamedDefect, counted, diagnose
from retinue.lab.histories.replicas import NodeFacts, summed
from retinue.lab.reports.figures import COLOURS, INK, LEGEND_STYLE, PANEL_INCHES, QUIET, new_axes, new_figure, title
from retinue.lab.results import (
    NO,
    UNDECIDED,
    YES,
    Analysis,
    Plot,
    ResultTable,
    Row,
    RunSummary,
    Verdict,
    all_of,
    grouped,
    table,
)
from retinue.lab.schedules import REPAIRS, ActionRecord
from retinue.lab.settling import EQUAL, KEPT, LINEARIZABLE

if TYPE_CHECKING:
    from matplotlib.axes import Axes


NO_FAULTS = "no faults"
"""The schedule name of a trial without fault injection."""

BIN_MS = 200.0
"""The width of the bins in which writes are counted."""

OUTAGE_MS = 300.0
"""The shortest gap between committed writes that counts as an outage; shorter gaps occur by chance."""

MAX_ERRORS_LISTED = 8
MAX_SCHEDULES_DRAWN = 30

OUTCOMES_PLOT = "outcomes"
BARS_INCHES, LABEL_INCHES = 2.2, 0.18
"""The height of the tallest bar in the plot of outcomes, and that of each action's label above it."""

OUTCOMES = (
    ("committed", "committed", COLOURS[0], ""),
    ("not_written", "not written", COLOURS[1], "///"),
    ("unknown", "unknown", COLOURS[3], "xxx"),
    ("waiting", "waited through", "#d9d9d9", ""),
)
"""The stacked counts of a bin, bottom up: field, label, colour, hatch."""

MEANINGS = {
    "not_written": "Not written: the attempt had no effect.",
    "unknown": "Unknown: the attempt may have been written.",
    "waiting": "Waited through: the attempt was in flight during the whole bar, and unusually slow.",
}
"""The explanation of each outcome but the commit, by field."""

MARKS = {
    Action.KILL: ("v", INK),
    Action.PAUSE: ("s", INK),
    Action.ISOLATE: ("X", INK),
    Action.START: ("^", "white"),
    Action.RESUME: ("s", "white"),
    Action.HEAL: ("X", "white"),
    Action.PROMOTE: ("*", COLOURS[1]),
}
"""The marker of each action: faults are filled, repairs hollow."""

AVAILABLE = LinearSegmentedColormap.from_list("available", ["#7a2b00", COLOURS[3], "#f4d9c6", "#eef4f9"])
"""The colours of availability, from nothing committed (dark) to everything (nearly white), also in greyscale."""

BIN_S = BIN_MS / 1000


# --- samples; times are in ms since the schedule began ---


class Bin(NamedTuple):
    """One interval of a trial, `BIN_MS` long from `at_ms`. It counts the write attempts that end in it by outcome."""

    at_ms: float
    committed: int = 0
    not_written: int = 0
    unknown: int = 0
    waiting: int = 0
    """The number of write attempts in flight during the whole bin, and for longer than twice the median latency."""

    @property
    def available(self) -> float | None:
        """The committed fraction; `None` if no attempt ended or waited."""
        total = sum(self[1:])
        return self.committed / total if total else None


class FailureCount(msgspec.Struct, frozen=True):
    """An error returned to writes that did not commit, and how often it occurred."""

    times: int
    outcome: str
    detail: str


class FinalState(msgspec.Struct, frozen=True, kw_only=True):
    """The state after all faults were healed and the replicas settled. Field names are stored in results."""

    waited_ms: float
    """Time until all replicas were equal, or until the wait ended."""
    quiet_s: float
    """How long no replica had changed when the wait ended."""
    nodes: list[NodeFacts]
    """The number of differing keys of each follower."""
    lost: list[str]
    """Messages about the first lost acknowledged writes."""
    unlisted_losses: int = 0
    """The number of lost writes beyond those in `lost`."""
    broken: list[str]
    """One message per other violation."""
    undecided: int
    """Keys for which the linearizability search gave up."""
    compared: bool
    """Whether the leader's dump was available, so that the followers could be compared with it."""
    answers: dict[str, str]
    """The verdicts by question: whether the replicas are equal, the writes kept, and the history linearizable."""
    once: int
    """The number of keys that were written exactly once during the trial."""
    few_copies: int

    @property
    def losses(self) -> list[str]:
        """One message per lost acknowledged write, listed or not."""
        return [*self.lost, *["a write that is not listed"] * self.unlisted_losses]


class TrialResult(msgspec.Struct, frozen=True, kw_only=True):
    """The sample of one schedule. Field names are stored in results."""

    schedule: str
    quorum: int
    deeds: list[ActionRecord] = []
    """The actions performed."""
    bins: list[Bin] = []
    longest_outage_ms: float = 0.0
    complaints: list[FailureCount] = []
    """The errors of writes that did not commit."""
    committed: int = 0
    refused: int = 0
    unknown: int = 0
    operations: int = 0
    ending: FinalState | None = None
    """The state at the end; `None` if the schedule was aborted."""
    length_ms: float | None = None
    """When the last bin ends; `None` in the results of releases that kept only whole bins."""
    doubt: str = ""
    """Why the lab's own failure keeps the schedule from passing any check, and what to do; empty if nothing does."""

    @property
    def bin_lengths_ms(self) -> list[float]:
        """The length of each bin. Only the last can differ from `BIN_MS`."""
        *others, last = self.bins
        return [BIN_MS] * len(others) + [self.length_ms - last.at_ms if self.length_ms else BIN_MS]

    @property
    def available(self) -> float | None:
        """The mean committed fraction, over all bins with a write attempt."""
        shares = [share for each in self.bins if (share := each.available) is not None]
        return sum(shares) / len(shares) if shares else None

    @property
    def faults(self) -> int:
        """The number of faults that were injected."""
        return sum(record.action in REPAIRS and not record.detail for record in self.deeds)

    @property
    def lost(self) -> int | None:
        """The number of acknowledged writes that were lost; `None` if the leader's data was not checked."""
        if self.ending and (self.ending.compared or self.ending.losses):
            return len(self.ending.losses)
        return None

    def attempts(self, outcome: str) -> int:
        """The number of attempts with this outcome, which is a field of `Bin`, in all bins."""
        return sum(getattr(each, outcome) for each in self.bins)

    def answer(self, question: str) -> str:
        """The trial's verdict on `question`: `EQUAL`, `KEPT` or `LINEARIZABLE`. An aborted trial is `UNDECIDED`."""
        return self.ending.answers[question] if self.ending else UNDECIDED


# --- tables and verdicts ---


def named_defects(results: Sequence[TrialResult]) -> list[NamedDefect]:
    """Diagnose the differences and losses of all schedules together."""
    endings = [result.ending for result in results if result.ending]
    quorums = {result.quorum for result in results if result.ending}
    return diagnose(
        Facts(
            nodes=summed(node for ending in endings for node in ending.nodes),
            settled_s=min((ending.quiet_s for ending in endings), default=0.0),
            once=sum(ending.once for ending in endings),
            quorum=quorums.pop() if len(quorums) == 1 else 0,
            lost=tuple(loss for ending in endings for loss in ending.losses),
            few_copies=sum(ending.few_copies for ending in endings),
        )
    )


def summarize(results: Sequence[TrialResult]) -> RunSummary:
    """Build tables, explanation and verdicts."""
    defects = named_defects(results)
    broken = [f"{result.schedule}: {each}." for result in results if result.ending for each in result.ending.broken]
    violations = [each.summary for each in defects] + broken
    verdicts = _verdicts(results, bool(violations))
    tables = _tables(results, defects)
    losses = " ".join(explain_losses(results, verdicts, violated=bool(violations)))
    availability = " ".join([*explain_availability(results, OUTAGE_MS), *_outcomes_caption(results)])
    return RunSummary(
        tables=[made for made in tables if made.rows],
        analyses=[
            Analysis("Is any acknowledged write lost?", "", losses),
            Analysis("What happens to the writes?", OUTCOMES_PLOT, availability),
        ],
        key_table=tables[0],
        conclusion=" ".join(verdicts[name].why for name in (KEPT, LINEARIZABLE) if verdicts[name].answer == YES),
        verdicts=verdicts,
        violations=violations,
        undecided=[f"{result.schedule}: {result.doubt}" for result in results if result.doubt],
        remarks=slow_actions(results),
    )


def _tables(results: Sequence[TrialResult], defects: Sequence[NamedDefect]) -> list[ResultTable]:
    return [
        table(
            _heading(results),
            [_quorum_row(quorum, found) for quorum, found in grouped(results, "quorum").items()],
            "Acknowledged and lost count writes. A write that is retried counts once.",
            "Available: the share of write attempts that committed, per 200 ms, averaged over time and the schedules.",
            "An unusually slow attempt counts against it in each 200 ms through which it waits.",
            printed=6,
        ),
        table(
            "Schedules",
            [_row(result) for result in results],
            "Recovery: from the last repair in an outage until a write was committed again, the longest of a schedule.",
        ),
        table(
            "Write attempts by outcome",
            [_attempts_row(result) for result in results],
            "These are the attempts that a plot of outcomes shows. A write that is retried has several attempts.",
            "The delete of a missing key counts as a committed attempt, but not as an acknowledged write.",
        ),
        table(
            "Times after a repair",
            _times(results),
            "Caught up: the node has all that had been acknowledged when it was repaired.",
        ),
        table("The errors of attempts that did not commit, in all schedules", _errors(results), keys=2),
        table(
            "Actions that failed",
            _failed_actions(results),
            "A failed fault or repair leaves its schedule undecided, unless the node had ended by itself, which is a "
            "violation. A failed promotion does not: a node may refuse it, or be down, and no check depends on it.",
            keys=2,
        ),
        table("Keys on which followers differ from the leader for good", _differences(results)),
        table("Faults found", [{"fault": each.name, "seen": each.seen, "cure": each.cure} for each in defects]),
    ]


def _heading(results: Sequence[TrialResult]) -> str:
    if results[0].schedule == NO_FAULTS:
        return "Writes without faults, to a cluster that was not started here"
    injected = sum(result.faults for result in results)
    return f"Writes while nodes fail: {counted(injected, 'fault')} in {counted(len(results), 'schedule')}"


def _quorum_row(quorum: int, results: Sequence[TrialResult]) -> Row:
    shares = [result.available for result in results if result.available is not None]
    losses = [result.lost for result in results if result.lost is not None]
    return {
        "quorum": quorum or "as configured",
        "schedules": len(results),
        "acknowledged": sum(result.committed for result in results),
        "available (%)": round(100 * sum(shares) / len(shares)) if shares else None,
        "longest outage (ms)": round(max(result.longest_outage_ms for result in results)),
        "lost": sum(losses) if losses else None,
    }


def _row(result: TrialResult) -> Row:
    ending, recoveries = result.ending, [record.writes_again_ms for record in result.deeds if record.writes_again_ms]
    return {
        "schedule": result.schedule,
        "quorum": result.quorum or None,
        "faults": result.faults,
        "take-overs": sum(record.action is Action.PROMOTE and not record.detail for record in result.deeds),
        "acknowledged writes": result.committed,
        "available (%)": None if result.available is None else round(100 * result.available),
        "longest outage (ms)": round(result.longest_outage_ms),
        "recovery (ms)": round(max(recoveries)) if recoveries else None,
        "lost": result.lost,
        "one order": result.answer(LINEARIZABLE),
        "replicas equal": result.answer(EQUAL),
        "after (s)": ending.waited_ms / 1000 if ending else None,
    }


def _attempts_row(result: TrialResult) -> Row:
    counts = {label: result.attempts(outcome) for outcome, label, *_ in OUTCOMES if outcome != "waiting"}
    return {"schedule": result.schedule, **counts}


def _errors(results: Sequence[TrialResult]) -> list[Row]:
    """The most frequent errors, and for each outcome one row with all its other errors."""
    failures = Counter[tuple[str, str]]()
    for result in results:
        for failure in result.complaints:
            failures[failure.outcome, failure.detail] += failure.times
    shown = Counter[tuple[str, str]]()
    for rank, ((outcome, detail), times) in enumerate(failures.most_common()):
        shown[outcome, detail if rank < MAX_ERRORS_LISTED else "other errors"] += times
    return [
        {"error": detail, "outcome": outcome.replace("_", " "), "attempts": times}
        for (outcome, detail), times in shown.items()
    ]


def _failed_actions(results: Sequence[TrialResult]) -> list[Row]:
    return [
        {"schedule": result.schedule, "at (s)": record.at_ms / 1000, "action": record.label, "error": record.detail}
        for result in results
        for record in result.deeds
        if record.detail
    ]


def _times(results: Sequence[TrialResult]) -> list[Row]:
    rows = []
    records = [record for result in results for record in result.deeds]
    for action in (*REPAIRS.values(), Action.PROMOTE):
        for what in ("caught_up_ms", "writes_again_ms"):
            times_ms = [
                ms for record in records if record.action is action and (ms := getattr(record, what)) is not None
            ]
            if times_ms:
                label = what.removesuffix("_ms").replace("_", " ")
                row = {"after": f"{action.value}: {label}", "times": len(times_ms)}
                rows.append(row | {"median (ms)": round(median(times_ms)), "longest (ms)": round(max(times_ms))})
    return rows


def _differences(results: Sequence[TrialResult]) -> list[Row]:
    nodes = summed(node for result in results if result.ending for node in result.ending.nodes)
    if not any(node.missing or node.outdated or node.undeleted for node in nodes):
        return []
    return [
        {"follower": n.node, "never came": n.missing, "another value": n.outdated, "deleted, still there": n.undeleted}
        for n in nodes
    ]


def _verdicts(results: Sequence[TrialResult], violated: bool) -> dict[str, Verdict]:
    """The verdicts on all schedules together. An unfinished schedule leaves them undecided."""
    endings = [result.ending for result in results if result.ending]
    committed, operations = sum(c.committed for c in results), sum(c.operations for c in results)
    lost, undecided = sum(len(ending.losses) for ending in endings), sum(ending.undecided for ending in endings)
    aborted = len(results) - len(endings)
    unjudged = f" {counted(aborted, 'schedule')} ended early and had no verdict." if aborted else ""
    silent = sum(not ending.compared for ending in endings)
    unstopped = " No node was stopped." if results[0].schedule == NO_FAULTS else ""
    no_leader = "The leader could not be read" if unstopped else "No node could prove that it leads"
    unread = f" {no_leader} after {counted(silent, 'schedule')}." if silent else ""
    doubted = sum(bool(result.doubt) for result in results if result.ending)
    failed = f" A failed action or a busy machine leaves {counted(doubted, 'schedule')} undecided." if doubted else ""
    checked = [result.committed for result in results if result.lost is not None]
    losses = f"{lost:,} lost" if checked else "none checked for loss"
    if 0 < len(checked) < len(results):
        losses = f"{sum(checked):,} checked, {losses}"
    equal = Counter(result.answer(EQUAL) for result in results)
    unknown = f"; that is undecided for {equal[UNDECIDED]}" if equal[UNDECIDED] else ""
    equality = f"All nodes were equal after {equal[YES]} of {counted(len(results), 'schedule')}{unknown}."
    if equal[UNDECIDED] == len(results):
        equality = "No schedule shows whether all nodes end up equal."
    order = all_of(result.answer(LINEARIZABLE) for result in results)
    gave_up = f" The search for an order gave up on {counted(undecided, 'key')}." if undecided else ""
    orders = {
        YES: f"The history of {counted(operations, 'operation')} is linearizable.",
        NO: "The history is not linearizable.",
        UNDECIDED: f"{gave_up}{unjudged}{failed}".strip(),
    }
    found = {
        KEPT: Verdict(
            all_of(result.answer(KEPT) for result in results),
            f"{counted(committed, 'write')} acknowledged, {losses}.{unread}{unjudged}{failed}{unstopped}",
        ),
        LINEARIZABLE: Verdict(order, orders[order]),
        EQUAL: Verdict(
            all_of(result.answer(EQUAL) for result in results),
            equality if endings else "The run ended before the nodes were compared.",
        ),
    }
    overall = NO if violated else all_of(verdict.answer for verdict in found.values())
    why = {
        YES: "No violation was found.",
        NO: "See the violations.",
        UNDECIDED: "No violation was found, but not everything could be checked.",
    }
    return found | {"promises_kept": Verdict(overall, why[overall])}


# --- plots ---


def draw(results: Sequence[TrialResult]) -> Iterator[Plot]:
    """All plots for which there is enough data."""
    ranked = _longest_outages(results)
    if ranked:
        yield _outcomes(ranked[0], " ".join(_outcomes_caption(results)))
    if len(ranked) > 1:
        yield _overview(results)


def _longest_outages(results: Sequence[TrialResult]) -> list[TrialResult]:
    """The schedules with write attempts, the one with the longest outage first."""
    attempted = [result for result in results if result.available is not None]
    return sorted(attempted, key=lambda result: (result.longest_outage_ms, result.schedule), reverse=True)


def _outcomes_caption(results: Sequence[TrialResult]) -> Iterator[str]:
    """The caption of the plot of write attempts by outcome, as sentences; none if there is no plot.

    It explains only the outcomes that the plot draws.
    """
    ranked = _longest_outages(results)
    if not ranked:
        return
    worst = ranked[0]
    which = " of the schedule with the longest outage" if len(results) > 1 and worst.longest_outage_ms else ""
    yield f"The plot counts the write attempts{which} when they end; a write that is retried has several."
    yield from (meaning for outcome, meaning in MEANINGS.items() if worst.attempts(outcome))


def _outcomes(result: TrialResult, caption: str) -> Plot:
    """Plot one schedule's write attempts by outcome, with the actions above them."""
    figure = new_figure(PANEL_INCHES, BARS_INCHES + LABEL_INCHES * len(result.deeds) + 1.7)
    axes = new_axes(figure, "time since the schedule began (s)", f"attempts per {BIN_MS:.0f} ms")
    top, end_s = _stack(axes, result), sum(result.bin_lengths_ms) / 1000
    step = top * LABEL_INCHES / BARS_INCHES
    for number, record in enumerate(result.deeds):
        _draw_action(axes, record, top * 1.04 + step * (len(result.deeds) - number), end_s)
    axes.set_xlim(0, end_s)
    axes.set_ylim(0, top * 1.08 + step * (len(result.deeds) + 0.5))
    axes.set_yticks([tick for tick in axes.get_yticks() if 0 <= tick <= top * 1.05])
    title(axes, f"Write attempts by outcome:\n{_name(result)}")
    figure.legend(loc="outside lower center", ncols=len(OUTCOMES), **LEGEND_STYLE)
    return Plot(OUTCOMES_PLOT, caption, figure)


def _name(result: TrialResult) -> str:
    return f"{result.schedule}, quorum {result.quorum}" if result.quorum else result.schedule


def _draw_action(axes: Axes, record: ActionRecord, height: float, end_s: float) -> None:
    """Draw a line up to an action's marker, and its label on the side that has more space."""
    at_s = record.at_ms / 1000
    axes.vlines(at_s, 0, height, color=INK, linewidth=0.6, linestyle=(0, (2, 2)), zorder=3)
    _mark(axes, record, height)
    offset, side = (7, "left") if at_s < 0.55 * end_s else (-7, "right")
    backing = {"facecolor": "white", "linewidth": 0, "pad": 0.5}
    style: dict[str, Any] = {"ha": side, "va": "center", "fontsize": 10, "color": INK, "bbox": backing}
    axes.annotate(str(record), (at_s, height), (offset, 0), textcoords="offset points", zorder=5, **style)


def _stack(axes: Axes, result: TrialResult) -> float:
    """Draw stacked bars of all outcomes, each a rate per `BIN_MS`, and return the greatest height."""
    starts_s, below = [each.at_ms / 1000 for each in result.bins], [0.0] * len(result.bins)
    widths_s = [length_ms / 1000 for length_ms in result.bin_lengths_ms]
    for outcome, label, colour, hatch in OUTCOMES:
        heights = [getattr(each, outcome) * BIN_S / width for each, width in zip(result.bins, widths_s, strict=True)]
        if any(heights):
            style = {"color": colour, "hatch": hatch, "edgecolor": "white", "linewidth": 0, "label": label}
            axes.bar(starts_s, heights, widths_s, bottom=below, align="edge", **style)  # type: ignore[arg-type]
        below = [one + other for one, other in zip(below, heights, strict=True)]
    return max(below) or 1.0


def _mark(axes: Axes, record: ActionRecord, y: float) -> None:
    marker, face = MARKS[record.action]
    # A contrasting edge keeps the marker visible on light and dark backgrounds.
    rim = "white" if face == INK else INK
    size = 8.5 if marker == "*" else 6
    axes.plot(record.at_ms / 1000, y, marker, markersize=size, mfc=face, mec=rim, markeredgewidth=0.7, zorder=4)


def _overview(everything: Sequence[TrialResult]) -> Plot:
    """Plot one row per schedule: the share of attempts that committed, and the actions."""
    results = _longest_outages(everything)[:MAX_SCHEDULES_DRAWN]
    figure = new_figure(PANEL_INCHES, 1.9 + LABEL_INCHES * len(results))
    axes = new_axes(figure, "time since the schedule began (s)")
    for row, result in enumerate(results):
        for each in result.bins:
            if each.available is not None:
                axes.barh(row, BIN_S, left=each.at_ms / 1000, height=0.82, color=AVAILABLE(each.available), linewidth=0)
        for record in result.deeds:
            _mark(axes, record, row)
    axes.set_yticks(range(len(results)), [_name(result) for result in results], fontsize=10, color=INK)
    axes.set_ylim(len(results) - 0.4, -0.6)
    axes.set_xlim(0, max(result.bins[-1].at_ms for result in results) / 1000 + BIN_S)
    axes.grid(visible=False)
    title(axes, "Attempts committed")
    shades = [
        Patch(facecolor=AVAILABLE(share), edgecolor=QUIET, linewidth=0.4, label=label)
        for share, label in ((1.0, "all committed"), (0.5, "half"), (0.0, "none"))
    ]
    seen = {record.action for result in results for record in result.deeds}
    marks = [
        Line2D([], [], marker=marker, mfc=face, mec=INK, markersize=6, linestyle="", label=action.value)
        for action, (marker, face) in MARKS.items()
        if action in seen
    ]
    figure.legend(handles=[*shades, *marks], loc="outside lower center", ncols=4, **LEGEND_STYLE)
    return Plot(
        "availability",
        f"{len(results):,} of {counted(len(everything), 'schedule')}, those with the longest outages first. "
        "Darker means that a smaller share of the write attempts committed.",
        figure,
    )
