"""Each release's own tests of the client, the routes and the examples, run from git history against today's code.

The file `own_tests.toml` of a release has:

- `run`: the arguments of pytest that select those tests;
- `edits`: for a file of those tests, pairs of an old and a new text. They follow internals that have changed, so
  that a test still reaches what it checks. An edit of any other kind has its reason in a comment;
- `failures`: the tests that must fail, with their reasons. A name without parameters stands for all its cases.
"""

import os
import subprocess
import sys
import tomllib
from xml.etree import ElementTree

import pytest

from tests.releases.recorded import HERE, RELEASES, extract


def prepare(release, folder, edits):
    extract(release, folder, ".", ":!src")
    (folder / "src").symlink_to(HERE.parents[1] / "src")
    for name, pairs in edits.items():
        text = (folder / name).read_text()
        for old, new in pairs:
            assert old in text, f"{name} of {release} does not have this text"
            text = text.replace(old, new)
        (folder / name).write_text(text)


def run_pytest(folder, arguments):
    """The report of each test that has run, by its name. That of a test that has passed is empty."""
    environment = {name: text for name, text in os.environ.items() if not name.startswith(("PYTEST_", "RETINUE_"))}
    options = ["-q", "--tb=short", "--junitxml=report.xml", "-W", "ignore:retinue.:DeprecationWarning"]
    done = subprocess.run([sys.executable, "-m", "pytest", *options, *arguments], cwd=folder, env=environment)
    assert done.returncode in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED)
    reports = {}
    for case in ElementTree.parse(folder / "report.xml").iter("testcase"):
        if case.find("skipped") is None:
            name = f"{case.get('classname').removeprefix('tests.')}.{case.get('name')}"
            problems = [f"{part.tag}: {part.get('message')}" for part in case if part.tag in ("failure", "error")]
            reports[name] = "".join([reports.get(name, ""), *problems])
    return reports


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("release", RELEASES)
def test_the_tests_of_a_release_fail_only_for_known_reasons(release, tmp_path):
    plan = tomllib.loads((HERE / release / "own_tests.toml").read_text())
    prepare(release, tmp_path, plan["edits"])
    reports = run_pytest(tmp_path, plan["run"])
    expected = {name: failure["reason"] for failure in plan["failures"] for name in failure["tests"]}
    listed = {name for name in reports if name in expected or name.partition("[")[0] in expected}
    assert {name: report for name, report in reports.items() if report and name not in listed} == {}
    assert [name for name in listed if not reports[name]] == [], "these pass: remove them from the failures"
    assert expected.keys() <= listed | {name.partition("[")[0] for name in listed}, "a listed test did not run"
    assert len(reports) > 300
