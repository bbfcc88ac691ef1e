"""`report.html`: one file that opens from disk, on a phone and on paper, without network and without scripts."""

from __future__ import annotations

import base64
import functools
import math
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jinja2

from retinue.errors import SettingsError
from retinue.lab.reports.figures import Panel, Series, plot, png
from retinue.lab.reports.folder import COMPLETE, Record, write_file
from retinue.lab.reports.text import numeric, shown, told
from retinue.lab.results import NO, YES, Plot, Table, TableCell, name_and_unit, table

REPORT = "report.html"
MOST_PANELS = 2
MOST_TICKS = 10


def write_report(folder: Path, record: Record, pictures: Iterable[Plot]) -> None:
    """Write the pictures and the page of a run, whose record has its summary."""
    summary = record.summary
    alerts = [("partial", f"Not complete: {record.note}")] if record.state != COMPLETE else []
    alerts += [(NO, f"Broken promise: {sentence}") for sentence in summary.violations]
    alerts += [(found.answer, told(name, found)) for name, found in summary.verdicts.items() if found.answer != YES]
    verdicts: list[list[TableCell]] = [
        [name.replace("_", " "), found.answer, found.why] for name, found in summary.verdicts.items()
    ]
    where: dict[str, object] = {"target": record.target, "begun": record.begun, "ended": record.ended, **record.host}
    write_page(
        folder,
        pictures,
        title=record.title,
        question=record.question,
        alerts=alerts,
        reading=[*summary.reading, summary.conclusion],
        tables=[
            Table(title="What was judged", columns=["question", "answer", "why"], rows=verdicts),
            *summary.tables,
            facts("Settings", record.settings),
            facts("Where it was measured", where | {f"version of {name}": v for name, v in record.versions.items()}),
        ],
        command=record.command,
        files=["results.json (everything)", "results.csv (the samples)", *record.attachments],
    )


def write_page(
    folder: Path,
    pictures: Iterable[Plot],
    *,
    title: str,
    question: str,
    tables: Sequence[Table],
    alerts: Sequence[tuple[str, str]] = (),
    reading: Sequence[str] = (),
    command: str = "",
    files: Sequence[str] = (),
) -> None:
    """Write pictures, and a page with them. `alerts` stand above everything, each after its kind."""
    drawn = []
    for picture in pictures:
        image = png(picture.figure)
        write_file(folder, f"{picture.name}.png", image)
        drawn.append({"caption": picture.caption, "base64": base64.b64encode(image).decode("ascii")})
    shown = {"title": title, "question": question, "tables": tables, "alerts": alerts, "reading": reading}
    page = _template().render(pictures=drawn, command=command, files=files, **shown)
    write_file(folder, REPORT, page.encode())


def facts(title: str, entries: Mapping[str, object]) -> Table:
    """A table of names and values."""
    return Table(title=title, columns=["", "value"], rows=[[name, plain(value)] for name, value in entries.items()])


def plain(value: object) -> TableCell:
    """A value of a setting as text."""
    if isinstance(value, list | tuple):
        return ", ".join(map(str, value)) or "all"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return "unknown" if value is None else str(value)


@functools.cache
def _template() -> jinja2.Template:
    """The template. It escapes whatever it shows, so that nothing a server said can become part of the page."""
    environment = jinja2.Environment(
        autoescape=True, undefined=jinja2.StrictUndefined, loader=jinja2.FileSystemLoader(Path(__file__).parent)
    )
    environment.globals.update(numeric=numeric, shown=shown)
    return environment.get_template("page.html.jinja")


# --- two runs side by side ---


class Compared(NamedTuple):
    """A run to compare: its label ("A" or "B"), its folder, its record."""

    label: str
    folder: Path
    record: Record

    @property
    def rows(self) -> dict[tuple[TableCell, ...], dict[str, Any]]:
        """The rows of its first table by their keys."""
        first = self.record.summary.tables[0]
        return {tuple(row[: first.keys]): dict(zip(first.columns, row, strict=True)) for row in first.rows}


def compare(a: Compared, b: Compared) -> list[Table]:
    """The first tables side by side, then what differs in how they were measured. Raises `SettingsError`."""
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
        Table(title="How they were measured", columns=["", "A", "B"], rows=_differences(a.record, b.record)),
    ]


def _compared(a: Compared, b: Compared) -> list[str]:
    """The columns of numbers that are not the same in both runs."""
    first = a.record.summary.tables[0]
    cells = [(row, b.rows[key]) for key, row in a.rows.items() if key in b.rows]
    return [
        column
        for column in first.columns[first.keys :]
        if not any(isinstance(row.get(column), str) for pair in cells for row in pair)
        and not all(math.isclose(ours[column] or 0, theirs.get(column) or 0, rel_tol=1e-6) for ours, theirs in cells)
    ]


def draw_comparison(a: Compared, b: Compared) -> list[Plot]:
    """One picture of the first columns that differ, over the last key; none where that key is no number."""
    first = a.record.summary.tables[0]
    if any(not isinstance(key[-1], int | float) for key in a.rows):
        return []
    panels = []
    ticks: Any = [*dict.fromkeys(key[-1] for key in a.rows)] if len(a.rows) <= MOST_TICKS else ()
    for column in _compared(a, b)[:MOST_PANELS]:
        series: dict[str, list[tuple[Any, Any]]] = {}
        for run in (a, b):
            for key, row in run.rows.items():
                if row.get(column) is not None:
                    name = ", ".join(map(str, (run.label, *key[:-1])))
                    series.setdefault(name, []).append((key[-1], row[column]))
        drawn = [Series(name, points, joined=True) for name, points in series.items()]
        heading = name_and_unit(column)[0].capitalize()
        panels.append(Panel(heading, first.columns[first.keys - 1], column, drawn, ticks))
    caption = f"A: {a.folder.name}; B: {b.folder.name}."
    return [plot("comparison", caption, *panels)] if panels else []


def _differences(a: Record, b: Record) -> list[list[TableCell]]:
    """Where they were measured, and every setting or fact that is not the same."""
    rows: list[list[TableCell]] = [
        [name, getattr(a, name) or "-", getattr(b, name) or "-"] for name in ("preset", "target", "begun", "state")
    ]
    for kind, ours, theirs in (
        ("setting", a.settings, b.settings),
        ("version of", a.versions, b.versions),
        ("host:", a.host, b.host),
    ):
        for name in sorted({*ours, *theirs}):
            one, other = (dict(given).get(name) for given in (ours, theirs))
            if one != other:
                rows.append([f"{kind} {name}", plain(one), plain(other)])
    for name, verdict in a.summary.verdicts.items():
        if name in b.summary.verdicts:
            rows.append([name.replace("_", " "), verdict.answer, b.summary.verdicts[name].answer])
    return rows
