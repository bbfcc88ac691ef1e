"""The terminal output: progress, one screen for a solution, and a table for several."""

from __future__ import annotations

import shutil
import sys
import textwrap
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from rich.console import Console
from rich.text import Text

from retinue.checking.diagnosis import counted
from retinue.lab.check.result import Checked
from retinue.lab.exercise.faults import FAULTS, LOST_SENDS
from retinue.lab.exercise.findings import Finding
from retinue.lab.exercise.subject import Progress
from retinue.lab.reports.text import lines_of, safe
from retinue.lab.results import Table, TableCell

WIDEST = 120
SHOWN_UNDECIDED = 3
SHOWN_ERROR_CHARS = 160


@contextmanager
def progress_of(name: str) -> Iterator[Progress]:
    """Show the stages on standard error: beside a spinner on a terminal, else a line each."""
    begun_s = time.monotonic()

    def line(stage: str) -> str:
        return safe(f"{name}{': ' if name else ''}{time.monotonic() - begun_s:3.0f} s  {stage}")

    def log(stage: str) -> None:
        with suppress(OSError):  # The cleanup must go on when the terminal has closed.
            print(line(stage), file=sys.stderr, flush=True)

    if not sys.stderr.isatty():
        yield log
        return
    with Console(stderr=True).status("") as status:
        yield lambda stage: status.update(Text(line(stage)))


def finding_line(finding: Finding) -> str:
    """A fault that was found, with its evidence and usual cause."""
    return f"{finding.label} {finding.fault}: {finding.evidence}. Usually: {FAULTS[finding.fault].cause}."


def tally(checked: Checked) -> str:
    """How the probes ended."""
    counts = {label: len(checked.labelled(label)) for label in ("FAIL", "NOTE", "undecided", "skipped", "ok")}
    words = {"FAIL": counted(counts["FAIL"], "fault"), "NOTE": counted(counts["NOTE"], "note")}
    return ", ".join(
        words.get(label, f"{count} {label}") for label, count in counts.items() if count or label == "FAIL"
    )


def screen_of(checked: Checked) -> list[str]:
    """The lines on one solution."""
    lines = ["; ".join(checked.about.values())] if checked.about else []
    lines += [finding_line(finding) for label in ("FAIL", "NOTE") for finding in checked.labelled(label)]
    reasons: dict[str, list[str]] = {}
    for finding in checked.labelled("undecided"):
        reasons.setdefault(finding.evidence, []).append(finding.fault)
    lines += [f"undecided {', '.join(names)}: {why}." for why, names in list(reasons.items())[:SHOWN_UNDECIDED]]
    lines += ["undecided: more in the report."] if len(reasons) > SHOWN_UNDECIDED else []
    lines += [checked.plot_note] if checked.plot_note else []
    if checked.findings:
        lines.append(f"{len(checked.findings)} probes in {checked.check_s:.0f} s: {tally(checked)}.")
    return lines


def table_of(results: Sequence[Checked]) -> list[str]:
    """A row for each solution."""
    rows: list[list[TableCell]] = []
    for checked in results:
        is_compared = any(each.fault == LOST_SENDS.name for each in checked.labelled("ok"))
        verdict = (
            "FAIL" if checked.labelled("FAIL") else "error" if checked.error else "pass" if is_compared else "undecided"
        )
        error = textwrap.shorten(checked.error, SHOWN_ERROR_CHARS, placeholder=" ...")
        what = "; ".join([*(finding.fault for finding in checked.labelled("FAIL")), *filter(None, [error])])
        counts = [len(checked.labelled(label)) if checked.findings else None for label in ("NOTE", "undecided")]
        rows.append([checked.name, verdict, *counts, what])
    columns = ["project", "result", "notes", "undecided", "faults, or the error"]
    return lines_of(Table(title=counted(len(results), "project"), columns=columns, rows=rows))


def print_wrapped(lines: Sequence[str]) -> None:
    """Print lines as text. They are wrapped only for a terminal, so that in a file each finding is one line."""
    width = min(shutil.get_terminal_size().columns, WIDEST)
    for line in map(safe, lines):
        is_wrapped = sys.stdout.isatty() and not line.startswith("Report")
        print(textwrap.fill(line, width, subsequent_indent="     ", break_on_hyphens=False) if is_wrapped else line)
