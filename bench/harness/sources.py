"""The package's source at another commit, for a comparison in the same run."""

import compileall
import subprocess
from collections.abc import Sequence
from pathlib import Path

from bench.harness.running import CHECKOUT
from retinue.errors import ClusterError

WORKING_TREE = "this checkout"


def _compiled(source: Path) -> Path:
    """Compile a source, so that its programs start quickly even under `PYTHONDONTWRITEBYTECODE`."""
    compileall.compile_dir(source, quiet=2)
    return source


def source_of(commit: str, folder: Path) -> Path:
    """The import path of a commit, which is unpacked and compiled in `folder`. Raises `ClusterError`."""
    if commit == WORKING_TREE:
        return _compiled(CHECKOUT / "src")
    archive = subprocess.run(["git", "archive", commit, "src"], cwd=CHECKOUT, capture_output=True, check=False)
    if archive.returncode:
        raise ClusterError(f"{commit} cannot be read ({archive.stderr.decode().strip()}): name a commit of this clone.")
    folder.mkdir(exist_ok=True)
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return _compiled(folder / "src")


def sources_beside(commits: Sequence[str], folder: Path) -> dict[str, Path]:
    """The import paths of these commits and then of this checkout, by name. Raises `ClusterError`."""
    numbered = enumerate([*commits, WORKING_TREE])
    return {commit: source_of(commit, folder / f"source-{number}") for number, commit in numbered}
