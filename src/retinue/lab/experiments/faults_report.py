"""What the experiment `faults` has seen of each schedule, its course, and what that says: in words and in pictures."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from statistics import median
from typing import TYPE_CHECKING, NamedTuple

import msgspec
from matplotlib.colors import LinearSegmentedColormap
from matplotlib.lines import Line2D
from matplotlib.patches import Patch

from retinue.checking.diagnosis import Facts, NamedFault, counted, diagnose
from retinue.checking.replicas import NodeFacts, summed
from retinue.lab.reports.figures import COLOURS, INK, QUIET, new_axes, new_figure, title
from retinue.lab.results import NO, UNDECIDED, YES, Plot, Row, Summary, Verdict, all_of, grouped, table
from retinue.lab.schedules import REPAIRS, ActionRecord
from retinue.lab.settling import EQUAL, KEPT, LINEARIZABLE
from retinue.lab.targets.contract import Action

if TYPE_CHECKING:
    from matplotlib.axes import Axes


NO_FAULTS = "no faults"
"""The name of a course on a cluster whose nodes cannot be broken."""

BIN_MS = 200.0
"""The length of a bin, in which writes are counted."""

MOST_COMPLAINTS = 8

OUTCOMES = (
    ("committed", "committed", COLOURS[0], ""),
    ("not_written", "not written", COLOURS[1], "///"),
    ("unknown", "unknown", COLOURS[3], "xxx"),
    ("waiting", "waited through", "#d9d9d9", ""),
)
"""The counts of a bin from the bottom up, with label, colour and hatch."""

MARKS = {
    Action.KILL: ("v", INK),
    Action.PAUSE: ("s", INK),
    Action.CUT_OFF: ("X", INK),
    Action.START: ("^", "white"),
    Action.RESUME: ("s", "white"),
    Action.HEAL: ("X", "white"),
    Action.PROMOTE: ("*", COLOURS[1]),
}
"""What was done to a node, as a mark: faults are filled, repairs are hollow."""

AVAILABLE = LinearSegmentedColormap.from_list("available", ["#7a2b00", COLOURS[3], "#f4d9c6", "#eef4f9"])
"""From nothing committed (dark) to everything (nearly white): the darker, the worse, also in grey."""

BIN_S = BIN_MS / 1000


# --- what is seen; times are in ms since the schedule began ---


class Bin(NamedTuple):
    """The attempts that ended in a bin of `BIN_MS`, by outcome; `at_ms` is its begin.

    `waiting`: attempts that were open during the whole bin, and for longer than twice the median.
    """

    at_ms: float
    committed: int = 0
    not_written: int = 0
    unknown: int = 0
    waiting: int = 0

    @property
    def available(self) -> float | None:
        """The share that was committed; `None` when nothing ended and nothing waited."""
        total = sum(self[1:])
        return self.committed / total if total else None


class Complaint(msgspec.Struct, frozen=True):
    """An answer to writes that did not commit, and how many writes got it."""

    times: int
    outcome: str
    detail: str


class Ending(msgspec.Struct, frozen=True, kw_only=True):
    """What was true when everything was healed and nothing changed any more.

    `waited_ms`: the time until all replicas were equal, or until that was given up; `quiet_s`: for how long nothing had
    changed then. `nodes`: on how many keys each follower differed. `lost`, `broken`: acknowledged writes that are gone,
    and other broken promises, one sentence each. `undecided`: keys for which the search of an order gave up.
    `compared`: the leader told what it has. `answers`: see `answers_on`. `once`: keys that were written exactly once.
    """

    waited_ms: float
    quiet_s: float
    nodes: list[NodeFacts]
    lost: list[str]
    broken: list[str]
    undecided: int
    compared: bool
    answers: dict[str, str]
    once: int
    few_copies: int


class Course(msgspec.Struct, frozen=True, kw_only=True):
    """One schedule from its begin to its end. `ending` is `None` if it was broken off."""

    schedule: str
    quorum: int
    deeds: list[ActionRecord] = []
    bins: list[Bin] = []
    longest_outage_ms: float = 0.0
    complaints: list[Complaint] = []
    committed: int = 0
    refused: int = 0
    unknown: int = 0
    operations: int = 0
    ending: Ending | None = None

    @property
    def available(self) -> float | None:
        """The mean share of committed writes, over all bins in which a client wanted to write."""
        shares = [share for each in self.bins if (share := each.available) is not None]
        return sum(shares) / len(shares) if shares else None

    def answer(self, question: str) -> str:
        """The answer to `EQUAL`, `KEPT` or `LINEARIZABLE`."""
        return self.ending.answers[question] if self.ending else UNDECIDED


# --- in words ---


def named_faults(courses: Sequence[Course]) -> list[NamedFault]:
    """What the differences and losses of all schedules together point to."""
    endings = [course.ending for course in courses if course.ending]
    quorums = {course.quorum for course in courses if course.ending}
    return diagnose(
        Facts(
            nodes=summed(node for ending in endings for node in ending.nodes),
            settled_s=min((ending.quiet_s for ending in endings), default=0.0),
            once=sum(ending.once for ending in endings),
            quorum=quorums.pop() if len(quorums) == 1 else 0,
            lost=tuple(loss for ending in endings for loss in ending.lost),
            few_copies=sum(ending.few_copies for ending in endings),
        )
    )


def summarize(courses: Sequence[Course]) -> Summary:
    """Tables, reading and verdicts."""
    faults = named_faults(courses)
    broken = [f"{course.schedule}: {each}." for course in courses if course.ending for each in course.ending.broken]
    violations = [fault.sentence for fault in faults] + broken
    verdicts = _verdicts(courses, bool(violations))
    complaints = Counter[tuple[str, str]]()
    for course in courses:
        for complaint in course.complaints:
            complaints[complaint.outcome, complaint.detail] += complaint.times
    tables = [
        table(
            _heading(courses),
            [_quorum_row(quorum, found) for quorum, found in grouped(courses, "quorum").items()],
            "Available: the share of attempts to write that committed, per 200 ms, the mean over the schedules.",
            printed=6,
        ),
        table(
            "Schedules",
            [_row(course) for course in courses],
            "Refused: not written (includes deletes of missing keys). Unknown: may have been written.",
            "Recovery: from the last repair in an outage until a write was committed again, the longest of a schedule.",
        ),
        table(
            "Times after a repair",
            _times(courses),
            "Caught up: the node has all that had been acknowledged when it was repaired.",
        ),
        table(
            "What clients were told when a write did not commit",
            [
                {"answer": detail, "outcome": outcome, "times": times}
                for (outcome, detail), times in complaints.most_common(MOST_COMPLAINTS)
            ],
            keys=2,
        ),
        table("Keys on which followers differ from the leader for good", _differences(courses)),
        table("Faults found", [{"fault": fault.name, "seen": fault.seen, "cure": fault.cure} for fault in faults]),
    ]
    return Summary(
        tables=[made for made in tables if made.rows],
        reading=_reading(courses),
        conclusion=" ".join(verdicts[name].why for name in (KEPT, LINEARIZABLE) if verdicts[name].answer == YES),
        verdicts=verdicts,
        violations=violations,
    )


def _heading(courses: Sequence[Course]) -> str:
    if courses[0].schedule == NO_FAULTS:
        return "Writes without faults, to a cluster that was not started here"
    struck = sum(deed.action in REPAIRS for course in courses for deed in course.deeds)
    return f"Writes while nodes fail: {counted(struck, 'fault')} in {counted(len(courses), 'schedule')}"


def _quorum_row(quorum: int, courses: Sequence[Course]) -> Row:
    shares = [course.available for course in courses if course.available is not None]
    return {
        "quorum": quorum or "as configured",
        "schedules": len(courses),
        "committed": sum(course.committed for course in courses),
        "available (%)": round(100 * sum(shares) / len(shares)) if shares else None,
        "longest outage (ms)": round(max(course.longest_outage_ms for course in courses)),
        "lost": sum(len(course.ending.lost) for course in courses if course.ending),
    }


def _row(course: Course) -> Row:
    ending, recoveries = course.ending, [deed.writes_again_ms for deed in course.deeds if deed.writes_again_ms]
    return {
        "schedule": course.schedule,
        "quorum": course.quorum or None,
        "faults": sum(deed.action in REPAIRS for deed in course.deeds),
        "take-overs": sum(deed.action is Action.PROMOTE and not deed.detail for deed in course.deeds),
        "committed": course.committed,
        "refused": course.refused,
        "unknown": course.unknown,
        "available (%)": None if course.available is None else round(100 * course.available),
        "longest outage (ms)": round(course.longest_outage_ms),
        "recovery (ms)": round(max(recoveries)) if recoveries else None,
        "lost": len(ending.lost) if ending and ending.compared else None,
        "one order": course.answer(LINEARIZABLE),
        "replicas equal": course.answer(EQUAL),
        "after (s)": ending.waited_ms / 1000 if ending else None,
    }


def _times(courses: Sequence[Course]) -> list[Row]:
    rows = []
    deeds = [deed for course in courses for deed in course.deeds]
    for action in (*REPAIRS.values(), Action.PROMOTE):
        for what in ("caught_up_ms", "writes_again_ms"):
            times_ms = [ms for deed in deeds if deed.action is action and (ms := getattr(deed, what)) is not None]
            if times_ms:
                said = what.removesuffix("_ms").replace("_", " ")
                row = {"after": f"{action.value}: {said}", "times": len(times_ms)}
                rows.append(row | {"median (ms)": round(median(times_ms)), "longest (ms)": round(max(times_ms))})
    return rows


def _differences(courses: Sequence[Course]) -> list[Row]:
    nodes = summed(node for course in courses if course.ending for node in course.ending.nodes)
    if not any(node.missing or node.outdated or node.undeleted for node in nodes):
        return []
    return [
        {"follower": n.node, "never came": n.missing, "another value": n.outdated, "deleted, still there": n.undeleted}
        for n in nodes
    ]


def _verdicts(courses: Sequence[Course], violated: bool) -> dict[str, Verdict]:
    """The verdicts on all schedules together. For an unfinished schedule they are undecided."""
    endings = [course.ending for course in courses if course.ending]
    committed, operations = sum(c.committed for c in courses), sum(c.operations for c in courses)
    lost, undecided = sum(len(ending.lost) for ending in endings), sum(ending.undecided for ending in endings)
    broken_off = len(courses) - len(endings)
    unjudged = f" {counted(broken_off, 'schedule')} ended early and had no verdict." if broken_off else ""
    silent = sum(not ending.compared for ending in endings)
    unread = f" The leader did not show what it has after {counted(silent, 'schedule')}." if silent else ""
    unstopped = " No node was stopped." if courses[0].schedule == NO_FAULTS else ""
    order = all_of(course.answer(LINEARIZABLE) for course in courses)
    orders = {
        YES: f"One order explains all {counted(operations, 'operation')}.",
        NO: "No order explains what all clients were told.",
        UNDECIDED: f"Whether one order explains what all clients were told is open for {counted(undecided, 'key')}.",
    }
    found = {
        KEPT: Verdict(
            all_of(course.answer(KEPT) for course in courses),
            f"{counted(committed, 'write')} acknowledged, {lost:,} lost.{unread}{unjudged}{unstopped}",
        ),
        LINEARIZABLE: Verdict(order, orders[order]),
        EQUAL: Verdict(
            all_of(course.answer(EQUAL) for course in courses),
            f"All nodes were equal after {sum(course.answer(EQUAL) == YES for course in courses)} of "
            f"{counted(len(courses), 'schedule')}.",
        ),
    }
    overall = NO if violated else all_of(verdict.answer for verdict in found.values())
    why = {
        YES: "No violation was found.",
        NO: "See the violations.",
        UNDECIDED: "No violation was found, but not everything could be checked.",
    }
    return found | {"promises_kept": Verdict(overall, why[overall])}


def _reading(courses: Sequence[Course]) -> list[str]:
    if courses[0].schedule == NO_FAULTS:
        return ["The cluster was only written to; some of the writes were overwritten or deleted at once."]
    return [
        "Of the schedule with the longest outage: attempts to write by outcome, and what was done to which node.",
        "A small quorum keeps writes going with more followers away, but a take-over then needs more of them.",
    ]


# --- in pictures ---


def draw(courses: Sequence[Course]) -> Iterator[Plot]:
    """All pictures that these courses are enough for."""
    worst = max(courses, key=lambda course: (course.longest_outage_ms, course.schedule))
    if any(sum(each[1:]) for each in worst.bins):
        yield _outcomes(worst)
    if len(courses) > 1:
        yield _overview(courses)


def _outcomes(course: Course) -> Plot:
    """Writes of one schedule by outcome, with what was done to the nodes above them."""
    figure = new_figure(9.5, 4.4 + 0.16 * len(course.deeds))
    axes = new_axes(figure, "time since the schedule began (s)", f"writes per {BIN_MS:.0f} ms")
    top = _stack(axes, course.bins)
    step = 0.062 * top
    for number, deed in enumerate(course.deeds):
        at_s, height = deed.at_ms / 1000, top * 1.04 + step * (len(course.deeds) - number)
        axes.vlines(at_s, 0, height, color=INK, linewidth=0.6, linestyle=(0, (2, 2)), zorder=3)
        _mark(axes, deed, height)
        said = f"{deed.action.value} {deed.node}{' (failed)' if deed.detail else ''}"
        axes.annotate(said, (at_s, height), (6, 0), textcoords="offset points", va="center", fontsize=8.5, color=INK)
    axes.set_xlim(0, course.bins[-1].at_ms / 1000 + BIN_S)
    axes.set_ylim(0, top * 1.08 + step * (len(course.deeds) + 0.5))
    axes.set_yticks([tick for tick in axes.get_yticks() if 0 <= tick <= top * 1.05])
    title(axes, f"Writes by outcome: {course.schedule}{f', quorum {course.quorum}' if course.quorum else ''}")
    figure.legend(loc="outside lower center", ncols=len(OUTCOMES), frameon=False, fontsize=9.5)
    return Plot(
        "outcomes",
        "Attempts to write, counted when they end. Waited through: open during the whole bar, longer than usual.",
        figure,
    )


def _stack(axes: Axes, found: Sequence[Bin]) -> float:
    """Bars of all outcomes, one upon another; the height of the highest."""
    starts_s, below = [each.at_ms / 1000 for each in found], [0.0] * len(found)
    for outcome, label, colour, hatch in OUTCOMES:
        heights = [float(getattr(each, outcome)) for each in found]
        if any(heights):
            look = {"color": colour, "hatch": hatch, "edgecolor": "white", "linewidth": 0.3, "label": label}
            axes.bar(starts_s, heights, BIN_S, bottom=below, align="edge", **look)  # type: ignore[arg-type]
        below = [one + other for one, other in zip(below, heights, strict=True)]
    return max(below) or 1.0


def _mark(axes: Axes, deed: ActionRecord, y: float) -> None:
    shape, face = MARKS[deed.action]
    # A rim of the other shade, so that a mark can be seen on light and on dark.
    rim = "white" if face == INK else INK
    size = 8.5 if shape == "*" else 6
    axes.plot(deed.at_ms / 1000, y, shape, markersize=size, mfc=face, mec=rim, markeredgewidth=0.7, zorder=4)


def _overview(courses: Sequence[Course]) -> Plot:
    """A row for each schedule: the share of writes that committed, and what was done to the nodes."""
    figure = new_figure(9.5, 1.6 + 0.24 * len(courses))
    axes = new_axes(figure, "time since the schedule began (s)")
    for row, course in enumerate(courses):
        for each in course.bins:
            if each.available is not None:
                axes.barh(row, BIN_S, left=each.at_ms / 1000, height=0.82, color=AVAILABLE(each.available), linewidth=0)
        for deed in course.deeds:
            _mark(axes, deed, row)
    names = [f"{course.schedule}, quorum {course.quorum}" for course in courses]
    axes.set_yticks(range(len(courses)), names, fontsize=8.5, color=INK)
    axes.set_ylim(len(courses) - 0.4, -0.6)
    axes.set_xlim(0, max(course.bins[-1].at_ms for course in courses) / 1000 + BIN_S)
    axes.grid(visible=False)
    title(axes, "Share of writes committed, by schedule")
    shades = [
        Patch(facecolor=AVAILABLE(share), edgecolor=QUIET, linewidth=0.4, label=label)
        for share, label in ((1.0, "all committed"), (0.5, "half"), (0.0, "none"))
    ]
    seen = {deed.action for course in courses for deed in course.deeds}
    marks = [
        Line2D([], [], marker=shape, mfc=face, mec=INK, markersize=6, linestyle="", label=action.value)
        for action, (shape, face) in MARKS.items()
        if action in seen
    ]
    figure.legend(handles=[*shades, *marks], loc="outside lower center", ncols=10, frameon=False, fontsize=8.5)
    return Plot(
        "availability",
        "Each row is a schedule; the darker, the fewer of the writes of 200 ms were committed. Filled marks take a "
        "node away, hollow ones give it back, a star makes another node the leader.",
        figure,
    )
