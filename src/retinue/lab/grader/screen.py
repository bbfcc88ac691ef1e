"""The terminal output: progress, one screen for a solution, and a table for several."""

import shutil
import sys
import textwrap
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from rich.console import Console
from rich.text import Text

from retinue.lab.grader.probes.defects import DEFECTS, Defect
from retinue.lab.grader.probes.findings import ProbeResult
from retinue.lab.grader.probes.subject import Progress
from retinue.lab.grader.result import Checked
from retinue.lab.histories.diagnosis import counted
from retinue.lab.reports.text import lines_of
from retinue.lab.results import ResultTable, TableCell
from retinue.plumbing.escaping import escape_controls

WIDEST = 120
INDENT = "     "
SHOWN_NAMES = 3
SHOWN_ERROR_CHARS = 160


@contextmanager
def progress_of(name: str) -> Iterator[Progress]:
    """Show the stages on standard error: beside a spinner on a terminal, else a line each."""
    begun_s = time.monotonic()

    def line(stage: str) -> str:
        return escape_controls(f"{name}{': ' if name else ''}{time.monotonic() - begun_s:3.0f} s  {stage}")

    def log(stage: str) -> None:
        with suppress(OSError):  # The cleanup must go on when the terminal has closed.
            print(line(stage), file=sys.stderr, flush=True)

    if not sys.stderr.isatty():
        yield log
        return
    with Console(stderr=True).status("") as status:
        yield lambda stage: status.update(Text(line(stage)))


def finding_line(finding: ProbeResult, label: str = "") -> str:
    """A defect that was found, with its evidence and usual cause."""
    return f"{label or finding.label} {finding.fault}: {finding.evidence}. Usually: {DEFECTS[finding.fault].cause}."


def demand_of(defect: Defect) -> str:
    """The sentence that says why a defect counts: the rule of the exercise that it breaks, or `--fail`."""
    return (
        f'The exercise: "{defect.quote}"'
        if defect.quote
        else "The exercise allows it, but the grader counts it (--fail)."
    )


def _some(names: Sequence[str]) -> str:
    more = len(names) - SHOWN_NAMES
    return ", ".join(names[:SHOWN_NAMES]) + (f", and {more} more" if more > 0 else "")


def tally(checked: Checked) -> str:
    """A summary of how the probes ended, such as "1 defect, 2 notes, 16 ok"."""
    counts = {
        label: len(checked.labelled(label)) for label in ("FAIL", "NOTE", "ignored", "undecided", "skipped", "ok")
    }
    words = {"FAIL": counted(counts["FAIL"], "defect"), "NOTE": counted(counts["NOTE"], "note")}
    return ", ".join(
        words.get(label, f"{count} {label}") for label, count in counts.items() if count or label == "FAIL"
    )


def why_skipped(checked: Checked) -> list[str]:
    """A line with the commonest reason for skipping a probe, if any was skipped."""
    reasons = Counter(finding.evidence for finding in checked.labelled("skipped"))
    return [f'{count} of the {reasons.total()} skipped probes say "{why}".' for why, count in reasons.most_common(1)]


def screen_of(checked: Checked) -> list[str]:
    """The terminal output for one solution, as lines."""
    lines = [f"Compose file: {checked.compose_file}"] if checked.compose_file else []
    lines += ["; ".join(checked.about.values())] if checked.about else []
    for label in ("FAIL", "NOTE"):
        for finding in checked.labelled(label):
            defect = DEFECTS[finding.fault]
            lines += [finding_line(finding, label), *([INDENT + demand_of(defect)] if label == "FAIL" else [])]
            lines.append(f"{INDENT}Cure: {defect.cure}.")
    lines += [f"ignored: {', '.join(checked.names('ignored'))}."] if checked.labelled("ignored") else []
    reasons: dict[tuple[str, str], list[str]] = {}
    for finding in checked.labelled("undecided"):
        reasons.setdefault((finding.evidence, finding.advice), []).append(f"whether {finding.title}")
    for (why, advice), questions in reasons.items():
        lines += [f"undecided {_some(questions)}: {why}.", *([f"{INDENT}What to do: {advice}."] if advice else [])]
    lines += [checked.plot_note] if checked.plot_note else []
    if checked.findings:
        lines.append(f"{len(checked.findings)} probes in {checked.check_s:.0f} s: {tally(checked)}.")
    return lines + why_skipped(checked)


def table_of(results: Sequence[Checked]) -> list[str]:
    """The terminal output for several solutions: the lines of a table with a row for each."""
    rows: list[list[TableCell]] = []
    for checked in results:
        error = textwrap.shorten(checked.error, SHOWN_ERROR_CHARS, placeholder=" ...")
        questions = [f"whether {finding.title}" for finding in checked.labelled("undecided")]
        is_open = checked.result == "undecided"
        what = [*checked.names("FAIL"), error, (_some(questions) or "no replicas were compared") if is_open else ""]
        counts = [len(checked.labelled(label)) if checked.findings else None for label in ("NOTE", "undecided")]
        rows.append([checked.name, checked.result, *counts, "; ".join(filter(None, what))])
    columns = ["project", "result", "notes", "undecided", "defects, the error, or what is undecided"]
    return lines_of(ResultTable(title=counted(len(results), "project"), columns=columns, rows=rows))


def advice_on(results: Sequence[Checked], remedy: str = "") -> list[str]:
    """The lines below the table of several solutions: what was not measured in this run, and what is left to do.

    `remedy` is a clause on what the user must change in the command for it to resume the unfinished checks.
    """
    advised: dict[str, dict[str, None]] = {}
    for checked in results:
        for finding in [] if checked.error else checked.labelled("undecided"):
            advised.setdefault(finding.advice, {})[checked.name] = None
    lines = [f"Undecided in {_some([*names])}: {advice}." for advice, names in advised.items() if advice]
    lines += ["To measure some projects anew, name only those and add --again."] if advised else []
    if reused := sum(checked.is_reused for checked in results):
        lines.append(f"Skipped {reused} that an earlier run has finished; --again measures them anew.")
    if left := sum(checked.is_pending or bool(checked.error) or checked.has_engine_failed for checked in results):
        lines.append(f"{left} not finished: run the command again{remedy}; it skips those that are.")
    return lines


def print_wrapped(lines: Sequence[str]) -> None:
    """Print lines as text. They are wrapped only for a terminal, so that in a file each finding is one line."""
    width = min(shutil.get_terminal_size().columns, WIDEST)
    for line in map(escape_controls, lines):
        is_wrapped = sys.stdout.isatty() and not line.startswith("Report")
        print(textwrap.fill(line, width, subsequent_indent=INDENT, break_on_hyphens=False) if is_wrapped else line)
