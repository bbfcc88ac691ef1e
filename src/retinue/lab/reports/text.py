"""Text formatting of tables and numbers, for the terminal and the HTML report."""

import textwrap
from collections.abc import Sequence
from itertools import accumulate

from retinue.lab.results import NO, YES, ResultTable, RunSummary, TableCell, Verdict, name_and_unit
from retinue.plumbing.escaping import escape_controls

WIDTH = 80
MAX_LINES = 18
"""The most lines that a run prints without `--details`."""
SCREEN_LINES = 23
"""The most lines that a run prints if its findings wrap: a terminal of 24 lines, less the prompt."""

SIMULATED = "This run is simulated: it used virtual time, and no real process or disk."

_MAX_MESSAGES = 4
_MAX_MESSAGE_LINES = 7
_MIN_TABLE_LINES = 4


def format_cells(table: ResultTable) -> list[list[str]]:
    """Format the cells: thousands separators, and a dash for `None`.

    All numbers in a column get as many decimals as its largest one needs.
    """
    decimals = [_decimals([row[column] for row in table.rows]) for column in range(len(table.columns))]
    return [[_format_cell(cell, places) for cell, places in zip(row, decimals, strict=True)] for row in table.rows]


def _decimals(cells: Sequence[TableCell]) -> int:
    measured = [cell[0] if isinstance(cell, tuple) else cell for cell in cells]
    numbers = [abs(cell) for cell in measured if isinstance(cell, float)]
    if all(number.is_integer() for number in numbers):
        return 0
    return 0 if max(numbers) >= 100 else 1 if max(numbers) > 1 else 3


def _format_cell(cell: TableCell, decimals: int) -> str:
    if cell is None:
        return "-"
    if isinstance(cell, str):
        return escape_controls(cell)
    if isinstance(cell, tuple):  # Without thousands separators, four pairs of some seconds fit a terminal.
        measured, theory = cell
        return f"{measured:.{decimals}f} ({theory:.{decimals}f})"
    return f"{cell:,.{decimals}f}" if isinstance(cell, float) else f"{cell:,}"


def numeric(table: ResultTable) -> list[bool]:
    """For each column, whether it is numeric and therefore right-aligned."""
    return [
        all(not isinstance(row[column], str) for row in table.rows)
        and any(row[column] is not None for row in table.rows)
        for column in range(len(table.columns))
    ]


def lines_of(table: ResultTable, width: int | None = None) -> list[str]:
    """Format a table as aligned lines, title first. With a `width`, only the `printed` columns that fit."""
    columns = _padded_columns(table)
    if width is not None:
        columns = columns[: fitting_columns(table, width)][: table.printed]
    lines = ["".join(column[line] for column in columns).rstrip() for line in range(len(table.rows) + 1)]
    return [*_title_lines(escape_controls(table.title), width), *lines]


def fitting_columns(table: ResultTable, width: int = WIDTH) -> int:
    """How many of a table's first columns fit into lines of this width."""
    return sum(end <= width for end in accumulate(len(column[0]) for column in _padded_columns(table)))


def _padded_columns(table: ResultTable) -> list[list[str]]:
    """The heading and the cells of each column, indented and padded to one length."""
    columns = []
    for name, right, cells in zip(table.columns, numeric(table), zip(*format_cells(table), strict=True), strict=False):
        heading, unit = name_and_unit(name) if right else (name, "")
        texts = [escape_controls(heading), *(f"{cell} {unit}" if unit and cell != "-" else cell for cell in cells)]
        longest = max(map(len, texts))
        columns.append([f"  {text.rjust(longest) if right else text.ljust(longest)}" for text in texts])
    return columns


def _title_lines(title: str, width: int | None) -> list[str]:
    """The lines of a table's title. A title that is too long is broken after its colon."""
    if width is None or len(title) <= width:
        return [title]
    subject, colon, setup = title.partition(": ")
    return textwrap.wrap(subject + colon, width) + textwrap.wrap(setup, width)


def brief(summary: RunSummary, last: Sequence[str], note: str = "") -> list[str]:
    """The lines of a run's short terminal output: its workload, key table and findings, and then the lines `last`.

    They fit in 80 columns, except for a path. There are at most `MAX_LINES`, or `SCREEN_LINES` if findings need several
    lines each.
    """
    verdicts = sorted(summary.verdicts.items(), key=lambda named: named[1].answer != NO)
    messages = [f"Not complete: {note}"] if note else []
    messages += [f"Violation: {message}" for message in summary.violations]
    messages += [f"Undecided: {part}" for part in summary.undecided]
    messages += [verdict_line(name, verdict) for name, verdict in verdicts if verdict.answer != YES]
    messages += summary.remarks
    first = summary.key_table or next(iter(summary.tables), None)
    above = [*textwrap.wrap(summary.workload, WIDTH), *(lines_of(first, WIDTH) if first else [])]
    repeated = any(summary.conclusion in message for message in messages)
    conclusion = (
        [] if repeated else textwrap.wrap(escape_controls(summary.conclusion), WIDTH, max_lines=2, placeholder=" ...")
    )
    findings = _findings(messages, SCREEN_LINES - len(last) - len(conclusion) - min(len(above), _MIN_TABLE_LINES))
    below = [*conclusion, *(line for finding in findings for line in finding), *last]
    available = min(SCREEN_LINES, MAX_LINES + sum(len(finding) - 1 for finding in findings)) - len(below)
    if len(above) > available:
        above = [
            *above[: available - 1],
            f"  ... and {len(above) - available + 1} more rows: see the report, or give --details.",
        ]
    return above + below


def _findings(messages: Sequence[str], max_lines: int) -> list[list[str]]:
    """Wrap as many of the first messages as fit into `max_lines`, and return the lines of each.

    A message is shown to its end or not at all.
    """
    shown = [_wrapped(message) for message in messages[:_MAX_MESSAGES]]
    if len(shown) == len(messages) and sum(map(len, shown)) <= max_lines:
        return shown
    while len(shown) > 1 and (len(shown) == _MAX_MESSAGES or sum(map(len, shown)) >= max_lines):
        shown.pop()
    return [*shown, ["There are more findings: see the report, or give --details."]]


def _wrapped(message: str) -> list[str]:
    """The lines of a message. A very long one loses its middle, because it ends with the cause."""
    lines = textwrap.wrap(escape_controls(message), WIDTH, subsequent_indent="  ", break_on_hyphens=False)
    return lines if len(lines) <= _MAX_MESSAGE_LINES else [*lines[:2], "  ...", *lines[3 - _MAX_MESSAGE_LINES :]]


def analysis_lines(summary: RunSummary) -> list[str]:
    """The workload and each analysis, as paragraphs."""
    lines = textwrap.wrap(summary.workload, WIDTH)
    for analysis in summary.analyses:
        lines += ["", analysis.question, *textwrap.wrap(analysis.text, WIDTH, break_on_hyphens=False)]
    return [*lines, ""]


def print_table(table: ResultTable) -> None:
    """Print a table on standard output, with its title above and its notes below."""
    print("\n".join([*lines_of(table), *map(escape_controls, table.notes)]), end="\n\n")


def verdict_line(name: str, verdict: Verdict) -> str:
    """Format a verdict as a line, such as "Replicas equal: yes. ..."."""
    return f"{name.replace('_', ' ').capitalize()}: {verdict.answer}. {verdict.why}"


def print_lines(*lines: str) -> None:
    """Print lines on standard output, with control characters escaped."""
    for line in lines:
        print(escape_controls(line))
