"""The HTML report: one self-contained file that works offline, on a phone and in print, without scripts."""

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
from retinue.lab.reports.folder import COMPLETE, RunRecord, write_file
from retinue.lab.reports.overview import short_table, workload_of
from retinue.lab.reports.text import format_cells, numeric, verdict_line
from retinue.lab.results import NO, YES, Analysis, Plot, ResultTable, TableCell, name_and_unit, table

REPORT = "report.html"
MAX_PANELS = 2
MAX_TICKS = 10


def write_report(folder: Path, record: RunRecord, plots: Iterable[Plot]) -> None:
    """Write the plots and the page of a run whose record has a summary."""
    summary = record.summary
    alerts = [("partial", f"Not complete: {record.note}")] if record.state != COMPLETE else []
    alerts += [("partial", f"Not applied: {option}, because {why}.") for option, why in record.not_applied.items()]
    alerts += [(NO, f"Violation: {violation}") for violation in summary.violations]
    alerts += [
        (verdict.answer, verdict_line(name, verdict))
        for name, verdict in summary.verdicts.items()
        if verdict.answer != YES
    ]
    verdicts: list[list[TableCell]] = [
        [name.replace("_", " "), verdict.answer, verdict.why] for name, verdict in summary.verdicts.items()
    ]
    where: dict[str, object] = {"target": record.target, "begun": record.begun, "ended": record.ended, **record.host}
    reading = [f"Target: {record.target}.", record.delay_note] if summary.analyses else summary.reading
    write_page(
        folder,
        plots,
        title=record.title,
        question=record.question,
        alerts=alerts,
        workload=workload_of(record.settings) if summary.analyses else "",
        analyses=summary.analyses,
        open_tables=[short_table(first) for first in summary.tables[:1] if summary.analyses],
        reading=[*reading, summary.conclusion],
        tables=[
            ResultTable(title="What was judged", columns=["question", "answer", "why"], rows=verdicts),
            *summary.tables,
            facts("Settings", _shown_settings(record)),
            facts("Where it was measured", where | {f"version of {name}": v for name, v in record.versions.items()}),
        ],
        command=record.command,
        files=["results.json (everything)", "results.csv (the samples)", *record.attachments],
    )


def _shown_settings(record: RunRecord) -> dict[str, object]:
    """The settings, without the defaults that stand in for what is unknown about another server."""
    unknown = ["memory"] if record.settings.get("other_server") else []
    if not record.settings.get("delay_known", True):
        unknown += ["distribution", "min_delay_ms", "max_delay_ms", "distances_ms"]
    # If one of these lists is empty, the experiment chooses its values.
    defaults = [name for name in ("quorums", "clients") if record.settings.get(name) in ([], ())]
    return {
        name: "unknown" if name in unknown else "default" if name in defaults else value
        for name, value in record.settings.items()
        if name not in ("other_server", "delay_known", "delay_stated")
    }


def write_page(
    folder: Path,
    plots: Iterable[Plot],
    *,
    title: str,
    question: str,
    tables: Sequence[ResultTable],
    alerts: Sequence[tuple[str, str]] = (),
    workload: str = "",
    analyses: Sequence[Analysis] = (),
    open_tables: Sequence[ResultTable] = (),
    reading: Sequence[str] = (),
    command: str = "",
    files: Sequence[str] = (),
) -> None:
    """Write the plots, and a page that embeds them. `alerts` are (kind, text) pairs, shown at the top.

    The first sentence of an analysis is its answer, and stands above its plot. `tables` are folded.
    """
    rendered = []
    for item in plots:
        image = png(item.figure)
        write_file(folder, f"{item.name}.png", image)
        rendered.append({"name": item.name, "caption": item.caption, "base64": base64.b64encode(image).decode("ascii")})
    context = {"title": title, "question": question, "tables": tables, "alerts": alerts, "reading": reading}
    context |= {"workload": workload, "open_tables": open_tables}
    page = _template().render(plots=rendered, analyses=analyses, command=command, files=files, **context)
    write_file(folder, REPORT, page.encode())


def facts(title: str, entries: Mapping[str, object]) -> ResultTable:
    """A table of names and values."""
    return ResultTable(
        title=title, columns=["", "value"], rows=[[name, format_value(value)] for name, value in entries.items()]
    )


def format_value(value: object) -> TableCell:
    """Format a setting's value."""
    if isinstance(value, list | tuple):
        return ", ".join(map(str, value)) or "none"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return "unknown" if value is None else str(value)


@functools.cache
def _template() -> jinja2.Template:
    """The template, with autoescaping, so that text from a server cannot inject markup."""
    environment = jinja2.Environment(
        autoescape=True, undefined=jinja2.StrictUndefined, loader=jinja2.FileSystemLoader(Path(__file__).parent)
    )
    environment.globals.update(numeric=numeric, format_cells=format_cells)
    return environment.get_template("page.html.jinja")


# --- two runs side by side ---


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
        ("setting", _shown_settings(a), _shown_settings(b)),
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
