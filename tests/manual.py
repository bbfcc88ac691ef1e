"""Parts of the manual for tests. A line `<!-- test: NAME -->` marks a part, so that its wording is free to change."""

import re
import textwrap
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
FENCE = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.DOTALL | re.MULTILINE)


def read_page(path):
    """The text of a page, by its path from the root of the repository."""
    return (ROOT / path).read_text(encoding="utf-8")


def marked_part(path, name):
    """The text from the marker with this name to the next heading or marker."""
    parts = read_page(path).split(f"<!-- test: {name} -->\n")
    assert len(parts) == 2, f"{path} must have one line <!-- test: {name} -->"
    prose = FENCE.sub(lambda fence: " " * len(fence[0]), parts[1])
    end = re.search(r"^(#+ | *<!-- test: )", prose, re.MULTILINE)
    return parts[1][: end.start()] if end else parts[1]


def code_blocks(text, language):
    """The code of each fenced block in this language."""
    return [textwrap.dedent(code) for found, code in FENCE.findall(text) if found == language]


def table_rows(text):
    """The cells of each row of the tables in this text, without their headers."""
    bodies = re.findall(r"^\|[-|: ]+\|\n((?:\|.*\n?)*)", text, re.MULTILINE)
    return [[cell.strip() for cell in re.split(r"(?<!\\)\|", row)[1:-1]] for row in "".join(bodies).splitlines()]
