"""The words that experiments and reports share: samples by group, latencies, tables, verdicts, summaries, pictures.

A summary is a walk over groups that makes one row of each; a picture shows points of these rows with theory beside
them. To add a column to an experiment, add an entry to its rows: the report, `--details` and `lab compare` show it.

Nothing here loads numpy or matplotlib before it needs them: `retinue lab list` does without.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

if TYPE_CHECKING:
    from matplotlib.figure import Figure

T = TypeVar("T")

YES, NO, UNDECIDED = "yes", "no", "undecided"

TableCell = str | int | float | None

Row = dict[str, Any]
"""One row of a table: a cell for each column."""


def grouped(samples: Iterable[T], *fields: str) -> dict[Any, list[T]]:
    """The samples by the value of a field, or by the values of several as a tuple; in ascending order."""
    groups: dict[Any, list[T]] = {}
    for sample in samples:
        values = tuple(getattr(sample, field) for field in fields)
        groups.setdefault(values if len(fields) > 1 else values[0], []).append(sample)
    return dict(sorted(groups.items()))


class Latency(msgspec.Struct, frozen=True):
    """The usual figures of some latencies, in ms. `error_ms`: half the 95 % confidence interval of the mean.

    All are NaN where there is nothing to tell them from; tables leave such cells empty.
    """

    count: int
    mean_ms: float
    error_ms: float
    p50_ms: float
    p95_ms: float
    p99_ms: float
    max_ms: float

    @classmethod
    def of(cls, latencies_ms: Iterable[float]) -> Latency:
        """The figures of these latencies."""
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


# --- what a run says ---


class Attachment(msgspec.Struct, frozen=True):
    """A further file for the folder of the run, such as a recorded history."""

    name: str
    content: bytes


class Table(msgspec.Struct, frozen=True, kw_only=True):
    """A table of the summary; `table` makes one from rows.

    A unit stands in brackets at the end of a column's name. `notes` explain, one sentence each. The first `keys`
    columns say what a row is about: `retinue lab compare` sets rows with equal keys side by side. Of the first table
    the command prints `printed` columns, or as many as fit.
    """

    title: str
    columns: list[str]
    rows: list[list[TableCell]]
    notes: list[str] = []
    keys: int = 1
    printed: int | None = None


class Verdict(msgspec.Struct, frozen=True):
    """The answer to one question about a run, and why: what was seen, one or two sentences.

    `answer` is `YES`, `NO` or `UNDECIDED`. Questions are asked so that a healthy cluster deserves a yes.
    """

    answer: str
    why: str


def answer_to(judgement: bool | None) -> str:
    """A judgement as the answer of a verdict; `None`: it could not be made."""
    return UNDECIDED if judgement is None else YES if judgement else NO


def all_of(answers: Iterable[str]) -> str:
    """One answer for several cases: one `NO` is enough for no; a yes needs at least one case, and a `YES` of each."""
    found = set(answers)
    return NO if NO in found else YES if found == {YES} else UNDECIDED


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """What a run says.

    `tables`: the first one is what the command prints and what two runs are compared by, so it has few columns; its
    title says what was measured, and how. The report has them all.
    `reading`: two sentences on the first picture; with `conclusion` they open the report. `conclusion`: one sentence,
    printed below the first table: what that does not show.
    `verdicts`: by name, such as `replicas_equal`; only questions that this run asked. `violations`: broken promises,
    one sentence each; any of them ends the command with exit code 7. `key_figures`: see the module of that name.
    """

    tables: list[Table]
    reading: list[str]
    conclusion: str = ""
    verdicts: dict[str, Verdict] = {}
    violations: list[str] = []
    key_figures: dict[str, float | None] = {}


class Plot(msgspec.Struct, frozen=True):
    """A figure with the sentence that stands under it. `name` is its file name without extension."""

    name: str
    caption: str
    figure: Figure


def name_and_unit(column: str) -> tuple[str, str]:
    """The name and the unit of a column: "mean" and "ms" of "mean (ms)"."""
    name, _, unit = column.partition(" (")
    return name, unit.removesuffix(")")


def table(
    name: str, rows: Iterable[Mapping[str, TableCell]], *notes: str, keys: int = 1, printed: int | None = None
) -> Table:
    """A table from one mapping a row, column -> cell. `Table` says what the rest means.

    A unit stands in brackets at the end of a column's name: "mean (ms)". Columns without any value are left out.
    """
    given = [{column: _plain(cell) for column, cell in row.items()} for row in rows]
    columns = [
        column
        for column in dict.fromkeys(column for row in given for column in row)
        if any(row.get(column) is not None for row in given)
    ]
    cells = [[row.get(column) for column in columns] for row in given]
    return Table(title=name, columns=columns, rows=cells, notes=list(notes), keys=keys, printed=printed)


def _plain(cell: TableCell) -> TableCell:
    """NaN as an empty cell, and numbers of numpy as Python's."""
    if isinstance(cell, float):
        return None if math.isnan(cell) else float(cell)
    return cell


def judged(answers: Iterable[bool | None], *, yes: str, no: str, undecided: str) -> Verdict:
    """One verdict for several cases, and the reason for each answer; `None` is a case that is undecided.

    One no is enough for no. A yes needs at least one case, and a yes of each.
    """
    answer = all_of(map(answer_to, answers))
    return Verdict(answer, {YES: yes, NO: no, UNDECIDED: undecided}[answer])


def all_succeeded(done: int, sent: int, what: str) -> Verdict:
    """Whether all requests succeeded; `what` goes on after their number, such as "writes were acknowledged"."""
    seen = f"{done:,} of {sent:,} {what}."
    return judged([done == sent] if sent else [], yes=seen, no=seen, undecided=seen)
