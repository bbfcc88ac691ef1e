"""The comparison of two runs of one experiment, for `retinue lab compare`."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any, NamedTuple

from retinue.errors import SettingsError
from retinue.lab.reports.figures import Panel, Series, plot
from retinue.lab.reports.folder import RunRecord
from retinue.lab.reports.page import format_value, shown_settings
from retinue.lab.results import Plot, ResultTable, TableCell, name_and_unit, table

MAX_PANELS = 2
MAX_TICKS = 10


class Compared(NamedTuple):
    """A run to compare: its label ("A" or "B"), its folder, its record."""

    label: str
    folder: Path
    record: RunRecord

    @property
    def rows(self) -> dict[tuple[TableCell, ...], dict[str, Any]]:
        """The rows of its first table by their keys."""
        first = self.record.summary.tables[0]
        return {tuple(row[: first.keys]): dict(zip(first.columns, row, strict=True)) for row in first.rows}


def compare(a: Compared, b: Compared) -> list[ResultTable]:
    """Tables that compare the two runs' first tables, then their set-ups. Raises `SettingsError`."""
    ours, theirs = a.rows, b.rows
    shared = [key for key in ours if key in theirs]
    if a.record.experiment != b.record.experiment or not shared:
        raise SettingsError(
            f"{a.folder} ({a.record.experiment}) and {b.folder} ({b.record.experiment}) have no row in common: compare "
            "two runs of one experiment."
        )
    rows = []
    for key in shared:
        row: dict[str, TableCell] = dict(zip(a.record.summary.tables[0].columns, key, strict=False))
        for column in _compared(a, b):
            name, unit = name_and_unit(column)
            one, other = ours[key].get(column), theirs[key].get(column)
            unit = f" ({unit})" if unit else ""
            row |= {f"{name} {run.label}{unit}": cell for run, cell in ((a, one), (b, other))}
            row[f"{name} B/A (%)"] = 100 * other / one if one and other is not None else None
        rows.append(row)
    keys = a.record.summary.tables[0].keys
    return [
        table(f"A is {a.folder.name}, B is {b.folder.name}", rows, keys=keys),
        ResultTable(title="How they were measured", columns=["", "A", "B"], rows=_differences(a.record, b.record)),
    ]


def _compared(a: Compared, b: Compared) -> list[str]:
    """The numeric columns that differ between the runs."""
    first = a.record.summary.tables[0]
    cells = [(row, b.rows[key]) for key, row in a.rows.items() if key in b.rows]
    return [
        column
        for column in first.columns[first.keys :]
        if not any(isinstance(row.get(column), str) for pair in cells for row in pair)
        and not all(math.isclose(ours[column] or 0, theirs.get(column) or 0, rel_tol=1e-6) for ours, theirs in cells)
    ]


def draw_comparison(a: Compared, b: Compared) -> list[Plot]:
    """Plot the first differing columns over the last key; nothing if that key is not numeric."""
    first = a.record.summary.tables[0]
    if any(not isinstance(key[-1], int | float) for key in a.rows):
        return []
    panels = []
    ticks: Any = [*dict.fromkeys(key[-1] for key in a.rows)] if len(a.rows) <= MAX_TICKS else ()
    for column in _compared(a, b)[:MAX_PANELS]:
        series: dict[str, list[tuple[Any, Any]]] = {}
        for run in (a, b):
            for key, row in run.rows.items():
                if row.get(column) is not None:
                    name = ", ".join(map(str, (run.label, *key[:-1])))
                    series.setdefault(name, []).append((key[-1], row[column]))
        rendered = [Series(name, points, joined=True) for name, points in series.items()]
        heading = name_and_unit(column)[0].capitalize()
        panels.append(Panel(heading, first.columns[first.keys - 1], column, rendered, ticks))
    caption = f"A: {a.folder.name}; B: {b.folder.name}."
    return [plot("comparison", caption, *panels)] if panels else []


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
