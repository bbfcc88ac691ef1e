"""In continuous integration, a missing program fails its tests instead of skipping them."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]

TESTS = """
import pytest

def test_tool():
    pytest.skip("pgbouncer is not installed here")

@pytest.mark.skipif(True, reason="needs a C compiler")
def test_compiler(): ...

@pytest.mark.skip(reason="takes minutes: ./run.sh test --long")
def test_campaign(): ...
"""


@pytest.mark.parametrize(("ci", "outcome"), [("true", "1 failed, 1 skipped, 1 error"), ("", "3 skipped")])
def test_a_missing_program_is_a_failure_only_in_ci(tmp_path, ci, outcome):
    (tmp_path / "test_some.py").write_text(TESTS)
    environment = {"CI": ci, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.conftest"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert outcome in done.stdout.splitlines()[-1]
    assert bool(done.returncode) == bool(ci)
    assert "    1  takes minutes: ./run.sh test --long\n" in done.stdout
    assert ("    1  needs a C compiler\n" in done.stdout) != bool(ci)
