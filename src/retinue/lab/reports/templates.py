"""The templates of the reports of `retinue lab` and `retinue check`, and the layout of their tables."""

from pathlib import Path
from typing import NamedTuple

import jinja2

from retinue.lab.reports.text import format_cells, numeric
from retinue.lab.results import ResultTable
from retinue.plumbing.escaping import escape_controls

PAGE_CHARACTERS = 78
"""How many characters of 9 points fit across a printed page, in a wide font and with margins of 2 cm."""
PADDING_CHARACTERS = 2
TEXT_CHARACTERS = 24
"""The width that a column of sentences needs. A longer word, such as a URL, may be broken."""


class Column(NamedTuple):
    """A column with its formatted cells."""

    name: str
    cells: list[str]
    is_numeric: bool

    @property
    def width(self) -> int:
        """The characters that the column needs, with its padding. Its name and its cells wrap between words."""
        longest_cell = max(map(len, self.cells), default=0)
        longest_in_name = max(map(len, self.name.split()), default=0)
        return PADDING_CHARACTERS + max(min(longest_cell, TEXT_CHARACTERS), longest_in_name)

    @property
    def style(self) -> str:
        """The CSS class of the column's cells."""
        if self.is_numeric:
            return "number"
        return "sentences" if any(len(cell) > TEXT_CHARACTERS for cell in self.cells) else "words"


def parts_of(table: ResultTable) -> list[list[Column]]:
    """Split a table into parts that fit a printed page. Each part begins with the columns that identify a row."""
    rows = format_cells(table)
    columns = [
        Column(name, [row[index] for row in rows], is_numeric)
        for index, (name, is_numeric) in enumerate(zip(table.columns, numeric(table), strict=True))
    ]
    keys = columns[: table.keys]
    parts = [list(keys)]
    for column in columns[table.keys :]:
        is_full = sum(each.width for each in parts[-1]) + column.width > PAGE_CHARACTERS
        if is_full and parts[-1] != keys:
            parts.append(list(keys))
        parts[-1].append(column)
    return parts


def environment(*folders: Path) -> jinja2.Environment:
    """A Jinja environment with the templates of this package and of these folders. It escapes all inserted text."""
    loader = jinja2.FileSystemLoader([*folders, Path(__file__).parent])
    templates = jinja2.Environment(
        autoescape=True, undefined=jinja2.StrictUndefined, loader=loader, finalize=_printable
    )
    templates.globals["parts_of"] = parts_of
    return templates


def _printable(value: object) -> object:
    """Make control characters visible. Markup is escaped afterwards."""
    return "\n".join(map(escape_controls, value.split("\n"))) if type(value) is str else value
