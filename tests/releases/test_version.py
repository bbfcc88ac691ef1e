"""pip replaces an installed release only by a package with another version."""

import json
from pathlib import Path

import pytest
from hatchling.metadata.core import ProjectMetadata
from hatchling.plugin.manager import PluginManager
from packaging.version import Version

from retinue import __version__
from tests.releases.recorded import HERE, RELEASES, unpack


@pytest.mark.parametrize("release", RELEASES)
def test_the_version_is_above_that_of_every_recorded_release(release: str, tmp_path: Path) -> None:
    results = json.loads((unpack(release, "results", tmp_path) / "quorum" / "results.json").read_text())
    assert Version(__version__) > Version(results["versions"]["retinue"]), "raise __version__ in retinue/_version.py"


def test_the_package_is_built_with_that_version() -> None:
    assert ProjectMetadata(str(HERE.parents[1]), PluginManager()).version == __version__


def test_the_package_has_the_readme_as_its_description() -> None:
    root = HERE.parents[1]
    assert ProjectMetadata(str(root), PluginManager()).core.readme == (root / "README.md").read_text(encoding="utf-8")
