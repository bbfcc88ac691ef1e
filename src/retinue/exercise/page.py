"""The HTML report of a check: one file without scripts, in which a server's text stays text."""

from __future__ import annotations

import base64
import functools
import math
from collections.abc import Sequence
from pathlib import Path

import jinja2

from retinue.exercise.probes.defects import DEFECTS
from retinue.exercise.probes.findings import Grid, Timeline
from retinue.exercise.result import Checked
from retinue.exercise.screen import demand_of, tally, why_skipped
from retinue.lab import reports
from retinue.lab.reports.folder import write_file
from retinue.lab.reports.text import format_cells, numeric, safe

REPORT = "report.html"
MOST_TICKS = 8


def write_report(folder: Path, results: Sequence[Checked]) -> Path:
    """Write the page of these solutions, and their plots as PNG. Raises `SettingsError`."""
    images: list[list[dict[str, str]]] = []
    for number, checked in enumerate(results, 1):
        images.append([])
        for plot in checked.plots:
            write_file(folder, f"{plot.name}{f'-{number}' if results[1:] else ''}.png", plot.png)
            images[-1].append({"caption": plot.caption, "base64": base64.b64encode(plot.png).decode("ascii")})
    write_file(folder, REPORT, _template().render(results=results, images=images).encode())
    return folder / REPORT


def _ticks(timeline: Timeline) -> list[int]:
    """Round times in ms, from 0 to just beyond the last mark."""
    last_ms = max((mark.at_ms for marks in timeline.rows.values() for mark in marks), default=0.0)
    steps = (factor * 10**power for power in range(1, 9) for factor in (1, 2, 5))
    step = next(step for step in steps if last_ms <= step * MOST_TICKS)
    return [step * number for number in range(max(math.ceil(last_ms / step), 1) + 1)]


def _printable(value: object) -> object:
    """Make control characters visible. Markup is escaped afterwards."""
    return "\n".join(map(safe, value.split("\n"))) if type(value) is str else value


@functools.cache
def _template() -> jinja2.Template:
    loader = jinja2.FileSystemLoader([Path(__file__).parent, Path(reports.__file__).parent])
    environment = jinja2.Environment(
        autoescape=True, undefined=jinja2.StrictUndefined, loader=loader, finalize=_printable
    )
    environment.globals.update(defects=DEFECTS, tally=tally, ticks=_ticks, numeric=numeric, format_cells=format_cells)
    environment.globals.update(demand_of=demand_of, why_skipped=why_skipped, Path=Path)
    environment.tests["grid"] = lambda picture: isinstance(picture, Grid)
    return environment.get_template("check.html.jinja")
