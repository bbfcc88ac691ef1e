"""Which tests a run has, and which of them may be skipped in continuous integration."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.selection import SKIP_REASONS

ROOT = Path(__file__).parents[1]

TESTS = """
import pytest

def test_tool():
    pytest.skip("pgbouncer is not installed here")

@pytest.mark.skipif(True, reason="needs a C compiler")
def test_compiler(): ...

@pytest.mark.long
def test_campaign(): ...
"""

KINDS = """
import pytest

@pytest.mark.slow(unless=["0"])
@pytest.mark.parametrize("number", range(12))
def test_slow(number): ...

@pytest.mark.long
def test_campaign(): ...
"""

TIERS = """
import pytest

def test_of_the_folder(): ...

@pytest.mark.quick
def test_quick(): ...

@pytest.mark.full
def test_full(): ...

@pytest.mark.root
def test_root(): ...

@pytest.mark.slow(unless=["0"])
@pytest.mark.parametrize("number", range(2))
def test_slow(number): ...

@pytest.mark.long
def test_campaign(): ...
"""


def run_pytest(folder, tests, *options, **variables):
    (folder / "test_some.py").write_text(tests)
    environment = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"} | variables
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.conftest", "-W", "ignore", *options]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(("ci", "outcome"), [("true", "1 failed, 1 skipped, 1 error"), ("", "3 skipped")])
def test_a_missing_program_is_a_failure_only_in_ci(tmp_path, ci, outcome):
    done = run_pytest(tmp_path, TESTS, CI=ci)
    assert outcome in done.stdout.splitlines()[-1]
    assert bool(done.returncode) == bool(ci)
    assert f"    1  {SKIP_REASONS['long']}\n" in done.stdout
    assert ("    1  needs a C compiler\n" in done.stdout) != bool(ci)


def test_no_reason_excuses_a_skipped_main_test_in_ci(tmp_path):
    test = "import pytest\n@pytest.mark.{0}\ndef test_{0}(): pytest.skip('only root may mount')\n"
    done = run_pytest(tmp_path, test.format("main") + test.format("full"), CI="true")
    assert "FAILED test_some.py::test_main" in done.stdout
    assert "1 failed, 1 skipped" in done.stdout


@pytest.mark.parametrize(
    ("tiers", "wanted"),
    [("quick,main", ["of_the_folder", "quick", "slow[0]"]), ("full", ["unmarked", "full", "root"])],
    ids=["main", "full"],
)
def test_the_closest_marker_decides_the_tier_and_other_tiers_are_deselected(tmp_path, tiers, wanted):
    (tmp_path / "marked").mkdir()
    (tmp_path / "marked/__init__.py").write_text("import pytest\npytestmark = pytest.mark.main\n")
    (tmp_path / "marked/test_tiers.py").write_text(TIERS)
    done = run_pytest(tmp_path, "def test_unmarked(): ...", "--tiers", tiers, "--collect-only")
    assert sorted(re.findall(r"::test_(.*)", done.stdout)) == sorted(wanted)
    assert "(5 deselected)" in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("is_long", [False, True])
def test_each_test_is_in_one_share(tmp_path, is_long):
    shares = [
        run_pytest(tmp_path, KINDS, "--share", share, "-rA", RETINUE_LONG="1" * is_long).stdout
        for share in ("1/2", "2/2")
    ]
    first, second = (re.findall(r"PASSED test_some.py::(.*)", output) for output in shares)
    wanted = [f"test_slow[{number}]" for number in range(1, 12)] + ["test_slow[0]", "test_campaign"] * is_long
    assert first
    assert second
    assert sorted(first + second) == sorted(wanted)
