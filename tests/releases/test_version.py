"""pip replaces an installed release only by a package with another version."""

import json
import re
from pathlib import Path

import pytest
from hatchling.metadata.core import ProjectMetadata
from hatchling.plugin.manager import PluginManager
from markdown import markdown
from packaging.version import Version

from retinue import __version__
from tests.manual import ROOT, read_page
from tests.releases.recorded import HERE, RELEASES, unpack


@pytest.mark.parametrize("release", RELEASES)
def test_the_version_is_above_that_of_every_recorded_release(release: str, tmp_path: Path) -> None:
    results = json.loads((unpack(release, "results", tmp_path) / "quorum" / "results.json").read_text())
    assert Version(__version__) > Version(results["versions"]["retinue"]), "raise __version__ in retinue/_version.py"


def test_the_package_is_built_with_that_version() -> None:
    assert ProjectMetadata(str(HERE.parents[1]), PluginManager()).version == __version__


def test_the_description_of_the_package_is_the_readme_without_relative_links(monkeypatch) -> None:
    monkeypatch.chdir(ROOT)
    description = ProjectMetadata(str(ROOT), PluginManager()).core.readme
    assert [line for line in read_page("README.md").splitlines() if "[" not in line and line not in description] == []
    assert "Tutorial (`docs/tutorial.md`)" in description
    assert re.findall(r'(?:href|src)="(?!https://)[^"]*', markdown(description, extensions=["extra"])) == []
