"""Update the generated parts of the manual: `python -m docs.tools.generate [PAGE ...]`.

A part lies between the lines `<!-- generated: NAME -->` and `<!-- end of generated -->`. The module of that name in
`tables` renders it, and gets any further words after the name as arguments. The page of settings is generated as a
whole, because `retinue settings --markdown` prints it too.
"""

import importlib
import re
import sys
from pathlib import Path

from retinue.cli.info import settings_page

ROOT = Path(__file__).resolve().parents[2]
PAGES = [ROOT / "ARCHITECTURE.md", *sorted(ROOT.glob("docs/reference/*.md"))]
PART = re.compile(r"^(<!-- generated: ([\w ]+) -->)$.*?^(<!-- end of generated -->)$", re.DOTALL | re.MULTILINE)


def regenerate(page: Path) -> str:
    """The text of a page, with each generated part rendered from the code."""
    if page.name == "settings.md":
        return settings_page()
    return PART.sub(_render, page.read_text(encoding="utf-8"))


def _render(part: re.Match[str]) -> str:
    start, words, end = part.groups()
    name, *arguments = words.split()
    module = importlib.import_module(f"docs.tools.tables.{name}")
    return f"{start}\n\n{module.render(*arguments).strip()}\n\n{end}"


if __name__ == "__main__":
    for page in [Path(name) for name in sys.argv[1:]] or PAGES:
        page.write_text(regenerate(page), encoding="utf-8")
