"""`retinue --help` and docs/reference/subcommands.md list every subcommand, under the headings of one table."""

import argparse
import re
import subprocess
import sys

import pytest

from docs.tools.generate import regenerate
from retinue import cli
from tests.manual import ROOT

PAGE = ROOT / "docs/reference/subcommands.md"


def test_every_subcommand_is_under_one_heading():
    (subcommands,) = [each for each in cli.build_parser()._actions if isinstance(each, argparse._SubParsersAction)]
    grouped = [name for names in cli.HEADINGS.values() for name in names]
    assert sorted(grouped) == sorted(subcommands.choices), "name each subcommand once in HEADINGS of cli/__init__.py"


def test_the_help_follows_the_table(monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("PYTHON_COLORS", "0")
    sections = re.findall(r"^(\w.*):\n((?:  .*\n)+)", cli.build_parser().format_help(), re.MULTILINE)
    listed = [(heading, tuple(re.findall(r"^  (\w[\w-]*) +\w", lines, re.MULTILINE))) for heading, lines in sections]
    assert listed == [("options", ()), *cli.HEADINGS.items()]


def test_the_help_does_not_import_the_laboratory():
    program = "import sys; from retinue import cli; cli.build_parser().format_help(); print(*sys.modules)"
    imported = subprocess.run([sys.executable, "-c", program], text=True, capture_output=True, check=True).stdout
    assert {module for module, _ in cli.LABORATORY.values()} & {*imported.split()} == set()


@pytest.mark.parametrize("columns", ["30", "300"])
def test_the_reference_is_up_to_date_at_any_width(monkeypatch, columns):
    monkeypatch.setenv("COLUMNS", columns)
    page = PAGE.read_text(encoding="utf-8")
    assert "<!-- generated: subcommands -->" in page
    assert page == regenerate(PAGE), "run: .venv/bin/python -m docs.tools.generate"
