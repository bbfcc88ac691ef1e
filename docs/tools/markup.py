"""Markdown for the generated parts of the manual."""

import textwrap
from collections.abc import Iterable, Sequence

_COLUMNS = 120


def paragraph(text: str) -> str:
    """Prose, wrapped between words only."""
    return textwrap.fill(text, _COLUMNS, break_on_hyphens=False)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A table whose cells are Markdown. A cell may contain line breaks and vertical bars."""
    return "\n".join([_row(header), "|" + "---|" * len(header), *map(_row, rows)])


def _row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(" ".join(cell.split()).replace("|", r"\|") for cell in cells) + " |"
