"""The HTML report: one self-contained file that works offline, on a phone and in print, without scripts."""

import base64
import shlex
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from retinue.lab.options import FOUND_FIELDS
from retinue.lab.reports.figures import mark_simulated, png
from retinue.lab.reports.folder import COMPLETE, REPORT, RunRecord, write_file
from retinue.lab.reports.invocation import as_typed
from retinue.lab.reports.templates import environment
from retinue.lab.reports.text import SIMULATED, verdict_line
from retinue.lab.results import NO, UNDECIDED, YES, Analysis, Plot, ResultTable, TableCell


def write_report(folder: Path, record: RunRecord, plots: Iterable[Plot]) -> None:
    """Write the plots and the page of a run whose record has a summary."""
    summary, plots = record.summary, list(plots)
    alerts = []
    if record.is_simulated:
        alerts.append(("plain", SIMULATED))
        for item in plots:
            mark_simulated(item.figure)
    if record.state != COMPLETE:
        alerts.append(("partial", f"Not complete: {record.note}"))
    alerts += [("partial", f"Not applied: {option}, because {why}.") for option, why in record.not_applied.items()]
    alerts += [(NO, f"Violation: {violation}") for violation in summary.violations]
    alerts += [(UNDECIDED, f"Undecided: {part}") for part in summary.undecided]
    alerts += [
        (verdict.answer, verdict_line(name, verdict))
        for name, verdict in summary.verdicts.items()
        if verdict.answer != YES
    ]
    verdicts: list[list[TableCell]] = [
        [name.replace("_", " "), verdict.answer, verdict.why] for name, verdict in summary.verdicts.items()
    ]
    where: dict[str, object] = {"target": record.target, "begun": record.begun, "ended": record.ended, **record.host}
    if "slowdown" in record.settings:
        where["slowdown by waiting for a core (1: none)"] = record.settings["slowdown"]
    write_page(
        folder,
        plots,
        title=record.title,
        question=record.question,
        alerts=alerts,
        workload=summary.workload,
        analyses=summary.analyses,
        key_table=summary.key_table,
        setup=f"Target: {record.target}. {record.delay_note}",
        tables=[
            ResultTable(title="What was judged", columns=["question", "answer", "why"], rows=verdicts),
            *(made for made in summary.tables if made != summary.key_table),
            facts("Settings", shown_settings(record)),
            facts("Where it was measured", where | {f"version of {name}": v for name, v in record.versions.items()}),
        ],
        command=as_typed(record.command),
        files=["results.json (everything)", "results.csv (the samples)", *record.attachments],
    )


def shown_settings(record: RunRecord) -> dict[str, object]:
    """A run's settings as its report shows them.

    What is not known about a server other than retinue is shown as "unknown", instead of the default that stood in for
    it.
    """
    unknown = ["memory"] if record.settings.get("other_server") else []
    if not record.settings.get("delay_known", True):
        unknown += ["distribution", "min_delay_ms", "max_delay_ms", "distances_ms"]
    # If one of these lists is empty, the experiment chooses its values.
    defaults = [name for name in ("quorums", "clients") if record.settings.get(name) in ([], ())]
    return {
        name: "unknown" if name in unknown else "default" if name in defaults else value
        for name, value in record.settings.items()
        if name not in FOUND_FIELDS
    }


def write_page(
    folder: Path,
    plots: Iterable[Plot],
    *,
    title: str,
    question: str,
    analyses: Sequence[Analysis],
    tables: Sequence[ResultTable],
    alerts: Sequence[tuple[str, str]] = (),
    workload: str = "",
    key_table: ResultTable | None = None,
    setup: str = "",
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
    template = environment().get_template("page.html.jinja")
    page = template.render(
        title=title,
        question=question,
        workload=workload,
        alerts=alerts,
        analyses=analyses,
        plots=rendered,
        setup=setup,
        key_table=key_table,
        tables=tables,
        command=command,
        rebuild=rebuild_command(folder),
        files=files,
    )
    write_file(folder, REPORT, page.encode())


def rebuild_command(folder: Path) -> str:
    """The shell command that rebuilds the HTML report of the run in this folder."""
    return as_typed(f"retinue lab report {shlex.quote(str(folder))}")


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
