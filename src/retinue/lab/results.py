"""Result types shared by experiments and reports: grouped samples, latencies, tables, verdicts, summaries, plots.

A summary has one row per group of samples; a plot shows points from these rows next to theory. To add a column to an
experiment, add an entry to its rows: the report, `--details` and `lab compare` pick it up.

numpy and matplotlib are imported lazily here, so that `retinue lab list` works without them.
"""

import math
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from retinue.errors import EXIT_DONE, EXIT_UNDECIDED, EXIT_VIOLATION

if TYPE_CHECKING:
    from matplotlib.figure import Figure


YES, NO, UNDECIDED = "yes", "no", "undecided"

TableCell = str | int | float | tuple[float, float] | None
"""The content of one cell of a result table. A pair is a measured value and the value that theory expects."""

Row = dict[str, Any]
"""One row of a table: a cell for each column."""


def grouped[T](samples: Iterable[T], *fields: str) -> dict[Any, list[T]]:
    """Group samples by one field's value, or by a tuple of several, in ascending order."""
    groups: dict[Any, list[T]] = {}
    for sample in samples:
        values = tuple(getattr(sample, field) for field in fields)
        groups.setdefault(values if len(fields) > 1 else values[0], []).append(sample)
    return dict(sorted(groups.items()))


class Latency(msgspec.Struct, frozen=True):
    """Latency statistics in ms. A value is NaN if there are too few samples; tables leave such cells empty."""

    count: int
    mean_ms: float
    error_ms: float
    """Half the width of the mean's 95 % confidence interval."""
    p50_ms: float
    p95_ms: float
    p99_ms: float
    max_ms: float

    @classmethod
    def of(cls, latencies_ms: Iterable[float]) -> Latency:
        """Compute the statistics of these latencies."""
        import numpy as np
        from scipy import special

        ms = np.fromiter(latencies_ms, dtype=np.float64)
        if not ms.size:
            return cls(0, *[math.nan] * 6)
        error_ms = math.nan
        if ms.size > 1:
            error_ms = float(special.stdtrit(ms.size - 1, 0.975) * ms.std(ddof=1) / math.sqrt(ms.size))
        p50_ms, p95_ms, p99_ms = (float(value) for value in np.quantile(ms, (0.5, 0.95, 0.99)))
        return cls(ms.size, float(ms.mean()), error_ms, p50_ms, p95_ms, p99_ms, float(ms.max()))


# --- the summary of a run ---


class Attachment(msgspec.Struct, frozen=True):
    """An extra file for the run folder, such as a recorded history."""

    name: str
    content: bytes


class QuorumProbe(msgspec.Struct, frozen=True):
    """An acknowledged write after a restart with another quorum, and a read of it at all nodes."""

    quorum: int
    latency_ms: float
    read_ms: float
    """The time from the acknowledgement until all nodes had responded to the read."""
    copies: int | None
    """How many followers had the write; `None` if they could not be counted."""
    holders: tuple[str, ...] = ()
    """The names of the followers that had the write right after its acknowledgement."""
    later_copies: int | None = None
    """How many followers had the write at a second count, after a grace period.

    If the first count (`copies`) already met the quorum, this is that count.
    """


class ResultTable(msgspec.Struct, frozen=True, kw_only=True):
    """A table of the summary; build one from rows with `table`."""

    title: str
    columns: list[str]
    """The titles of the columns. A unit goes in parentheses at the end of a title."""
    rows: list[list[TableCell]]
    notes: list[str] = []
    """The explanations below the table, one sentence each."""
    keys: int = 1
    """The number of leading columns that identify a row; `retinue lab compare` matches rows by them."""
    printed: int | None = None
    """For the first table: how many columns the command prints; `None` for as many as fit."""


class Verdict(msgspec.Struct, frozen=True):
    """The result of one check of a run. Checks are phrased so that a healthy cluster gets `YES`."""

    answer: str
    """`YES`, `NO` or `UNDECIDED`."""
    why: str
    """The evidence, in one or two sentences."""


def answer_to(judgement: bool | None) -> str:
    """Convert a boolean to a verdict's `answer`; `None` is `UNDECIDED`."""
    return UNDECIDED if judgement is None else YES if judgement else NO


def all_of(answers: Iterable[str]) -> str:
    """Combine answers: any `NO` gives `NO`; `YES` needs at least one case, and all of them `YES`."""
    found = set(answers)
    return NO if NO in found else YES if found == {YES} else UNDECIDED


class Analysis(msgspec.Struct, frozen=True):
    """A question, with the plot and the paragraph that answer it for one run."""

    question: str
    plot: str
    """The name of the plot. A run that measured too little has only the paragraph."""
    text: str


class RunSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The findings of a run."""

    tables: list[ResultTable]
    """All tables of the report. The first is used to compare runs, and its title states what was measured, and how."""
    analyses: list[Analysis] = []
    """The analyses that open the report. Only the summaries that earlier releases saved lack them."""
    workload: str = ""
    """One sentence that states what was sent."""
    key_table: ResultTable | None = None
    """A short table, which the report shows unfolded and the command prints in place of the first table."""
    conclusion: str = ""
    """One sentence, which the command prints below the table, on what the table does not show."""
    verdicts: dict[str, Verdict] = {}
    """The verdicts of the checks that this run made, by name, such as `replicas_equal`."""
    violations: list[str] = []
    """Violated guarantees, one sentence each. Any violation gives exit code 7."""
    undecided: list[str] = []
    """Each part of the run that a failure of the lab left undecided, with the reason. It gives exit code 8."""
    remarks: list[str] = []
    """The sentences of the analyses that the command prints too: what the lab left out or may have distorted."""
    key_figures: dict[str, float | None] = {}
    """The run's main numbers under stable names, for scripts. See `experiments/key_figures.py`."""

    @property
    def exit_code(self) -> int:
        """The exit code of a command that ends with these findings."""
        return EXIT_VIOLATION if self.violations else EXIT_UNDECIDED if self.undecided else EXIT_DONE


class Plot(msgspec.Struct, frozen=True):
    """A figure and its caption."""

    name: str
    """The file name without extension."""
    caption: str
    figure: Figure


def name_and_unit(column: str) -> tuple[str, str]:
    """Split a column title into name and unit: "mean (ms)" gives "mean" and "ms"."""
    name, _, unit = column.partition(" (")
    return name, unit.removesuffix(")")


def table(
    name: str, rows: Iterable[Mapping[str, TableCell]], *notes: str, keys: int = 1, printed: int | None = None
) -> ResultTable:
    """Build a table from one mapping of column to cell per row; see `ResultTable` for the other arguments.

    A unit goes in parentheses at the end of a column's name: "mean (ms)". Columns without any value are omitted.
    """
    given = [{column: _normalize(cell) for column, cell in row.items()} for row in rows]
    columns = [
        column
        for column in dict.fromkeys(column for row in given for column in row)
        if any(row.get(column) is not None for row in given)
    ]
    cells = [[row.get(column) for column in columns] for row in given]
    return ResultTable(title=name, columns=columns, rows=cells, notes=list(notes), keys=keys, printed=printed)


def _normalize(cell: TableCell) -> TableCell:
    """Convert NaN to an empty cell, and numpy floats to Python floats."""
    if isinstance(cell, float):
        return None if math.isnan(cell) else float(cell)
    return cell


def judged(answers: Iterable[bool | None], *, yes: str, no: str, undecided: str) -> Verdict:
    """Combine the results of several cases into one verdict; `None` is an undecided case.

    One false case gives `NO`. `YES` needs at least one case, and all of them true. `yes`, `no` and `undecided` are the
    explanations that go with each answer.
    """
    answer = all_of(map(answer_to, answers))
    return Verdict(answer, {YES: yes, NO: no, UNDECIDED: undecided}[answer])


def all_succeeded(done: int, sent: int, what: str) -> Verdict:
    """Whether all requests succeeded; `what` follows their count, such as "writes were acknowledged"."""
    seen = f"{done:,} of {sent:,} {what}."
    return judged([done == sent] if sent else [], yes=seen, no=seen, undecided=seen)
