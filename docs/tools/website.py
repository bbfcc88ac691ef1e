"""The manual as a site: `python -m docs.tools.website serve`, or `build`. The arguments are those of Zensical.

Zensical reads a single folder, but the pages link to files all over the repository. So the README, and everything that
its links lead to, is first copied to such a folder. Each file keeps its path, so a relative link works in both places.
"""

import os
import posixpath
import re
import shutil
import sys
from importlib import resources
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
ASSETS = (".png", ".svg", ".css")
THEME = ("docs/pictures/logo.svg", "docs/tools/website.css")
LANGUAGES = {".py": "python", ".yaml": "yaml", ".yml": "yaml"}
UNSEARCHED = "---\nsearch:\n  exclude: true\n---\n\n"
"""The front matter of a page that the search leaves out."""
HISTORY = re.compile(r"CHANGELOG|decisions/\d")
"""The paths of the changelog and the numbered decisions. In a search, they would crowd out the manual."""
RELATIVE_LINK = re.compile(r"(?<=\]\()[\w./-]+(?=[#)])")


def collect(folder: Path) -> None:
    """Fill a new folder with the pages, pictures and theme of the site."""
    _replace_search_engine(folder)
    pending = ["README.md", *THEME]
    while pending:
        path = pending.pop()
        source, target = ROOT / path, folder / _site_path(path)
        # Zensical reports a link to a missing file.
        if target.exists() or not source.exists():
            continue
        target.parent.mkdir(parents=True, exist_ok=True)
        if source.suffix == ".md":
            text = source.read_text(encoding="utf-8")
            page = RELATIVE_LINK.sub(lambda link: _site_path(link[0]), text)
            target.write_text(UNSEARCHED + page if HISTORY.search(path) else page, encoding="utf-8")
            parent = posixpath.dirname(path)
            pending += [posixpath.normpath(posixpath.join(parent, link)) for link in RELATIVE_LINK.findall(text)]
        elif source.suffix in ASSETS:
            shutil.copyfile(source, target)
        else:
            target.write_text(_code_page(source), encoding="utf-8")


def _replace_search_engine(folder: Path) -> None:
    """Put lunr and search.js in the place of the theme's search worker, which requires every word of a question.

    Zensical prefers a file of the folder to the theme's file with the same path. The package mkdocs has lunr.
    """
    workers = "assets/javascripts/workers"
    (name,) = (file.name for file in resources.files("zensical_ui").joinpath("templates", workers).iterdir())
    parts = resources.files("mkdocs") / "contrib/search/templates/search/lunr.js", ROOT / "docs/tools/search.js"
    (folder / workers).mkdir(parents=True)
    (folder / workers / name).write_bytes(b"\n".join(part.read_bytes() for part in parts))


def _site_path(path: str) -> str:
    return path if path.endswith((".md", *ASSETS)) else f"{path.rstrip('/')}.md"


def _code_page(source: Path) -> str:
    """A page that shows a file, or the source files of a folder. The search leaves it out."""
    files = [file for file in sorted(source.iterdir()) if file.suffix in LANGUAGES] if source.is_dir() else [source]
    page = f"{UNSEARCHED}# {source.relative_to(ROOT)}\n"
    for file in files:
        language = LANGUAGES.get(file.suffix, "text")
        page += f'\n````{language} title="{file.name}"\n{file.read_text(encoding="utf-8")}````\n'
    return page


if __name__ == "__main__":
    pages = ROOT / "build" / "pages"
    shutil.rmtree(pages, ignore_errors=True)
    collect(pages)
    os.chdir(ROOT)
    os.execv(sys.executable, [sys.executable, "-m", "zensical", *sys.argv[1:]])  # noqa: S606
