"""The HTML report of a check: one file without scripts, in which all text from a server is escaped."""

import base64
import functools
import math
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import jinja2

from retinue.lab.grader.probes.defects import DEFECTS
from retinue.lab.grader.probes.findings import Grid, Timeline
from retinue.lab.grader.result import Checked
from retinue.lab.grader.screen import demand_of, tally, why_skipped
from retinue.lab.histories.diagnosis import counted
from retinue.lab.reports.folder import REPORT, write_file
from retinue.lab.reports.templates import environment

MOST_TICKS = 8
GRID_COLUMNS = 6
"""How many columns of a `Grid`, the evidence of a finding, fit on a printed page beside the names of the nodes."""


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


def _answer(results: Sequence[Checked]) -> str:
    """The sentence that opens the report."""
    if len(results) == 1:
        return _answer_on(results[0])
    counts = Counter(checked.result for checked in results)
    passed = counts.pop("pass", 0)
    others = ", ".join(f"{result}: {count}" for result, count in counts.most_common())
    return f"{passed} of {len(results)} projects passed" + (f" ({others})." if others else ".")


def _answer_on(checked: Checked) -> str:
    if defects := checked.names("FAIL"):
        return f"The check found {counted(len(defects), 'defect')}: {'; '.join(defects)}."
    if checked.result == "pass":
        skipped = len(checked.labelled("skipped"))
        but = f", but {skipped} of its {len(checked.findings)} probes did not apply or could not run" if skipped else ""
        return f"The solution passes: the check found no defect that counts{but}."
    if checked.result == "undecided":
        return "The result is undecided: the check found no defect that counts, but has too little evidence for a pass."
    return "There is no result, because the check did not run to its end."


def _grid_parts(grid: Grid) -> list[slice]:
    """The column ranges into which a grid is split, so that each part fits on a printed page."""
    return [slice(start, start + GRID_COLUMNS) for start in range(0, len(grid.columns), GRID_COLUMNS)]


def _ticks(timeline: Timeline) -> list[int]:
    """The ticks of a timeline: round times in ms, from 0 to just beyond the last mark."""
    last_ms = max((mark.at_ms for marks in timeline.rows.values() for mark in marks), default=0.0)
    steps = (factor * 10**power for power in range(1, 9) for factor in (1, 2, 5))
    step = next(step for step in steps if last_ms <= step * MOST_TICKS)
    return [step * number for number in range(max(math.ceil(last_ms / step), 1) + 1)]


@functools.cache
def _template() -> jinja2.Template:
    templates = environment(Path(__file__).parent)
    templates.globals.update(defects=DEFECTS, tally=tally, ticks=_ticks, answer=_answer, grid_parts=_grid_parts)
    templates.globals.update(demand_of=demand_of, why_skipped=why_skipped, Path=Path)
    templates.tests["grid"] = lambda picture: isinstance(picture, Grid)
    return templates.get_template("check.html.jinja")
