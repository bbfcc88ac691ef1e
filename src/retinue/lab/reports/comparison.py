"""The comparison of two runs of one experiment, for `retinue lab compare`."""

import itertools
import math
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from retinue.errors import SettingsError
from retinue.lab.contention import why_busy
from retinue.lab.histories.diagnosis import counted
from retinue.lab.reports.figures import Panel, PlotSeries, mark_simulated, plot
from retinue.lab.reports.folder import COMPLETE, REPORT, RunRecord
from retinue.lab.reports.page import format_value, shown_settings, write_page
from retinue.lab.reports.phrases import listed, rounded
from retinue.lab.reports.text import SIMULATED, fitting_columns
from retinue.lab.results import NO, Analysis, Plot, ResultTable, TableCell, name_and_unit, table

PLOT = "comparison"
MAX_TICKS = 10
LINEAR_RANGE = 50
"""The ratio of the largest to the smallest x value, if positive, above which the plot's x axis is logarithmic."""


class MainFigure(NamedTuple):
    """An experiment's main measure, which the conclusion and the plot of a comparison use."""

    name: str
    columns: str
    """A regular expression that matches the measure's columns in a run's first table."""


MAIN_FIGURES = {
    "quorum": MainFigure("mean latency", r"mean \(ms\)"),
    "consistency": MainFigure("number of cells behind", "cells behind"),
    "staleness": MainFigure("share of stale reads", r"quorum \d+ \(%\)"),
    "throughput": MainFigure("rate per second", "per second"),
    "faults": MainFigure("availability", r"available \(%\)"),
    "ordering": MainFigure("mean latency", r"mean \(ms\)"),
}
"""The main measure of each experiment, by the experiment's name."""

FAILURES = ("writes_acknowledged", "requests_answered")
"""The names of the verdicts that are `NO` if requests have failed, which a run's measurements then leave out."""

SELF_LOADING = ("throughput", "faults")
"""The experiments whose own cluster competes with the lab for the cores, so that a slowdown shows no other load."""


class Compared(NamedTuple):
    """A run to compare: its label ("A" or "B"), its folder, its record."""

    label: str
    folder: Path
    record: RunRecord

    @property
    def rows(self) -> dict[tuple[TableCell, ...], dict[str, Any]]:
        """The rows of the run's first table, by their keys."""
        first = self.record.summary.tables[0]
        return {tuple(row[: first.keys]): dict(zip(first.columns, row, strict=True)) for row in first.rows}

    @property
    def main_figure(self) -> MainFigure:
        """The main figure of the run's experiment."""
        return MAIN_FIGURES[self.record.experiment]

    @property
    def main_columns(self) -> list[str]:
        """The columns of the run's first table that have the main figure."""
        columns = self.record.summary.tables[0].columns
        return [column for column in columns if re.fullmatch(self.main_figure.columns, column)]

    @property
    def flaw(self) -> str:
        """The clause that says why the run's figures cannot be taken at face value; empty if they can."""
        summary = self.record.summary
        if summary.violations:
            return f"{self.label} violated a guarantee"
        if summary.undecided:
            return f"{self.label} is undecided"
        if self.record.state != COMPLETE:
            return f"{self.label} is not complete"
        if any(verdict.answer == NO for name, verdict in summary.verdicts.items() if name in FAILURES):
            return f"requests failed in {self.label}"
        if self.record.experiment not in SELF_LOADING and why_busy(self.record.settings.get("slowdown", 1)):
            return f"the machine was busy in {self.label}"
        return ""


class Pair(NamedTuple):
    """The values that the two runs have for their `MainFigure` in the same table row and column."""

    place: str
    """The table row that has the value, in words such as "quorum 3"."""
    unit: str
    a: float
    b: float

    @property
    def direction(self) -> str:
        """How the value of B relates to that of A."""
        if _is_same(self.a, self.b):
            return "the same"
        return "higher" if self.b > self.a else "lower"


def compare(a: Compared, b: Compared) -> list[ResultTable]:
    """Tables that compare the two runs' first tables, then their set-ups. Raises `SettingsError`."""
    if a.record.experiment != b.record.experiment or not _shared_keys(a, b):
        raise SettingsError(
            f"{a.folder} ({a.record.experiment}) and {b.folder} ({b.record.experiment}) have no row in common: compare "
            "two runs of one experiment that share a quorum or another case."
        )
    columns = list(dict.fromkeys([*a.main_columns, *_differing_columns(a, b)]))
    return [
        _side_by_side(f"A is {a.folder.name}, B is {b.folder.name}", a, b, columns),
        ResultTable(title="How they were measured", columns=["", "A", "B"], rows=_differences(a.record, b.record)),
    ]


def _shared_keys(a: Compared, b: Compared) -> list[tuple[TableCell, ...]]:
    """The rows that the first tables of both runs have, each given by the leading cells that identify it."""
    if not (a.record.summary.tables and b.record.summary.tables):
        return []
    theirs = b.rows
    return [key for key in a.rows if key in theirs]


def _side_by_side(title: str, a: Compared, b: Compared, columns: Sequence[str]) -> ResultTable:
    """These columns of both runs, and their ratio."""
    first, ours, theirs = a.record.summary.tables[0], a.rows, b.rows
    rows = []
    for key in _shared_keys(a, b):
        row: dict[str, TableCell] = dict(zip(first.columns, key, strict=False))
        for column in columns:
            name, unit = name_and_unit(column)
            one, other = ours[key].get(column), theirs[key].get(column)
            unit = f" ({unit})" if unit else ""
            row |= {f"{name} {run.label}{unit}": cell for run, cell in ((a, one), (b, other))}
            row[f"{name} B/A (%)"] = 100 * other / one if one and other is not None else None
        rows.append(row)
    made = table(title, rows, keys=first.keys)
    return msgspec.structs.replace(made, printed=_whole_figures(made))


def _whole_figures(made: ResultTable) -> int:
    """How many columns of a side-by-side table fit in a terminal without parting a figure of A from that of B."""
    ends = [count for count, column in enumerate(made.columns, 1) if not name_and_unit(column)[0].endswith(" A")]
    return max(count for count in ends if count <= max(fitting_columns(made), made.keys))


def _differing_columns(a: Compared, b: Compared) -> list[str]:
    """The numeric columns that differ between the runs."""
    first = a.record.summary.tables[0]
    cells = [(a.rows[key], b.rows[key]) for key in _shared_keys(a, b)]
    return [
        column
        for column in first.columns[first.keys :]
        if not any(isinstance(row.get(column), str) for pair in cells for row in pair)
        and not all(_is_same(ours[column] or 0, theirs.get(column) or 0) for ours, theirs in cells)
    ]


def _is_same(one: float, other: float) -> bool:
    return math.isclose(one, other, rel_tol=1e-6)


def conclusion(a: Compared, b: Compared) -> str:
    """One sentence on how the main figure differs between the runs."""
    flaws = [run.flaw for run in (a, b) if run.flaw]
    return _difference(a.main_figure.name, list(_pairs(a, b))) + (f", but {listed(flaws)}." if flaws else ".")


def _difference(name: str, pairs: Sequence[Pair]) -> str:
    if not pairs:
        return f"The runs have no {name} that can be compared"
    if all(_is_same(pair.a, pair.b) for pair in pairs):
        return f"The {name} is the same in both runs"
    most = max(pairs, key=lambda pair: abs(pair.b - pair.a))
    one, other = (f"{rounded(value)} {most.unit}".strip() for value in (most.a, most.b))
    if len(pairs) == 1:
        return f"The {name} is {other} in B and {one} in A ({most.place})"
    counts = Counter(pair.direction for pair in pairs)
    directions = listed(f"{direction} in {count}" for direction, count in counts.most_common())
    return (
        f"B's {name} is {directions} of {counted(len(pairs), 'case')}; the largest gap is {other} against A's {one} "
        f"({most.place})"
    )


def _pairs(a: Compared, b: Compared) -> Iterator[Pair]:
    """The values of the main figure that both runs have."""
    key_columns = a.record.summary.tables[0].columns
    for key in _shared_keys(a, b):
        for column in a.main_columns:
            one, other = a.rows[key][column], b.rows[key].get(column)
            if one is not None and other is not None:
                place = [*map(_key_name, key_columns, key, strict=False), *_column_name(a, column)]
                yield Pair(", ".join(place), name_and_unit(column)[1], one, other)


def _key_name(column: str, cell: TableCell) -> str:
    """A row's key in words, such as "quorum 3" or "time 100 ms"."""
    name, unit = name_and_unit(column)
    return f"{name} {cell:,g} {unit}".strip() if isinstance(cell, int | float) else str(cell)


def _column_name(run: Compared, column: str) -> list[str]:
    """The part of a label that names a column of the `MainFigure`: a list with the column's name, without its unit.

    The list is empty if the main figure has only one column.
    """
    return [name_and_unit(column)[0]] if len(run.main_columns) > 1 else []


def _explanation(a: Compared, b: Compared) -> Iterator[str]:
    """The sentences on the settings in which the two runs differ."""
    ours, theirs = shown_settings(a.record), shown_settings(b.record)
    settings = [
        f"{name} ({format_value(value)} in A, {format_value(theirs[name])} in B)"
        for name, value in ours.items()
        if name != "seed" and theirs.get(name, value) != value
    ]
    yield (
        f"The settings differ in {listed(settings)}." if settings else "Apart from the seed, the settings are equal."
    )
    yield "Runs also differ by chance: repeat one with another seed to see by how much."


def simulation_notices(a: Compared, b: Compared) -> list[str]:
    """One line for each run that is simulated."""
    return [f"{run.label}: {SIMULATED}" for run in (a, b) if run.record.is_simulated]


def write_comparison(folder: Path, a: Compared, b: Compared, tables: Sequence[ResultTable]) -> Path:
    """Write the page with the tables of `compare`, and return its path."""
    text = " ".join([conclusion(a, b), *_explanation(a, b)])
    plots = draw_comparison(a, b)
    if a.record.is_simulated and b.record.is_simulated:
        for item in plots:
            mark_simulated(item.figure)
    write_page(
        folder,
        plots,
        title="Two runs compared",
        question=a.record.question,
        workload=" ".join(f"{run.label} is {run.folder.name}: {run.record.target}." for run in (a, b)),
        alerts=[("plain", notice) for notice in simulation_notices(a, b)],
        analyses=[Analysis("How do the runs differ?", PLOT, text)],
        key_table=_side_by_side(f"{a.main_figure.name.capitalize()} in figures", a, b, a.main_columns),
        tables=tables,
    )
    return folder / REPORT


def draw_comparison(a: Compared, b: Compared) -> list[Plot]:
    """Plot the `MainFigure` of both runs, for the table rows that they share.

    The x axis is the last of the columns that identify a row. There is no plot if that column is not numeric.
    """
    first, keys = a.record.summary.tables[0], _shared_keys(a, b)
    positions: list[Any] = [*dict.fromkeys(key[-1] for key in keys)]
    if not any(_pairs(a, b)) or not all(isinstance(position, int | float) for position in positions):
        return []
    series: dict[str, list[tuple[Any, Any]]] = {}
    for run, key, column in itertools.product((a, b), keys, a.main_columns):
        if (value := run.rows[key].get(column)) is not None:
            name = ", ".join([run.label, *map(str, key[:-1]), *_column_name(a, column)])
            series.setdefault(name, []).append((key[-1], value))
    name, unit = a.main_figure.name, name_and_unit(a.main_columns[0])[1]
    panel = Panel(
        name.capitalize(),
        first.columns[first.keys - 1],
        f"{name} ({unit})" if unit else name,
        [PlotSeries(label, points, joined=True) for label, points in series.items()],
        ticks=positions if len(positions) <= MAX_TICKS and min(positions) > 0 else (),
        log="x" if 0 < LINEAR_RANGE * min(positions) < max(positions) else "",
    )
    return [plot(PLOT, f"A: {a.folder.name}; B: {b.folder.name}.", panel)]


def _differences(a: RunRecord, b: RunRecord) -> list[list[TableCell]]:
    """Rows for the runs' targets, and for every setting or fact that differs."""
    rows: list[list[TableCell]] = [
        [name, getattr(a, name) or "-", getattr(b, name) or "-"] for name in ("preset", "target", "begun", "state")
    ]
    for kind, ours, theirs in (
        ("setting", shown_settings(a), shown_settings(b)),
        ("version of", a.versions, b.versions),
        ("host:", a.host, b.host),
    ):
        for name in sorted({*ours, *theirs}):
            one, other = (dict(given).get(name) for given in (ours, theirs))
            if one != other:
                rows.append([f"{kind} {name}", format_value(one), format_value(other)])
    for name, verdict in a.summary.verdicts.items():
        if name in b.summary.verdicts:
            rows.append([name.replace("_", " "), verdict.answer, b.summary.verdicts[name].answer])
    return rows
