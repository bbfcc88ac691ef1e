"""Parts of the manual for tests. A line `<!-- test: NAME -->` marks a part, so that its wording is free to change."""

import itertools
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


def shell_examples(text):
    """Each sh block, with the output that a text block after it shows; that is empty without such a block."""
    blocks = [(language, textwrap.dedent(code)) for language, code in FENCE.findall(text)]
    return [
        (code, shown if following == "text" else "")
        for (language, code), (following, shown) in itertools.pairwise([*blocks, ("", "")])
        if language == "sh"
    ]


def shows(output, shown):
    """Whether the output has the lines of a page's sample, whole and in order. `...` stands for any text."""
    printed = iter(output.splitlines())
    patterns = (".*".join(map(re.escape, line.split("..."))) for line in shown.splitlines())
    return all(any(re.fullmatch(pattern, line) for line in printed) for pattern in patterns)


def table_rows(text):
    """The cells of each row of the tables in this text, without their headers."""
    bodies = re.findall(r"^\|[-|: ]+\|\n((?:\|.*\n?)*)", text, re.MULTILINE)
    return [[cell.strip() for cell in re.split(r"(?<!\\)\|", row)[1:-1]] for row in "".join(bodies).splitlines()]
