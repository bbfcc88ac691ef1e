"""The soak benchmark: its definition of growth, and a short run."""

import json
import subprocess
import sys

import pytest

from bench.harness.running import CHECKOUT
from bench.soak.__main__ import Report
from bench.soak.growth import LIMIT, Sample, growths, pace
from bench.soak.load import Tally


def growth_of(memory_in_term):
    """The growth of a node over six rotations of three terms."""
    samples = [Sample(term, term // 3, {"node": {"memory": memory_in_term(term)}}) for term in range(18)]
    (growth,) = growths(samples)
    return growth.share


def test_a_change_of_role_is_no_growth():
    assert growth_of(lambda term: 200 if term % 3 == 2 else 100) == 0


def test_what_fills_up_in_the_first_third_is_no_growth():
    assert growth_of(lambda term: 100 + 10 * min(term, 6)) == 0


def test_a_steady_leak_counts_for_half_of_the_run():
    assert growth_of(lambda term: 93 + term) == pytest.approx(0.09)


def test_the_pace_compares_the_same_rotations_as_growth():
    assert pace([0, 10, 30, 130, 140, 150, 200]) == 0.5
    assert pace([0, 0, 0]) == 0


@pytest.mark.parametrize(
    ("kept_pace", "errors", "has_passed"), [(0.9, {}, True), (0.7, {}, False), (0.9, {"wrong reply": 1}, False)]
)
def test_a_soak_without_growth_fails_if_its_load_slows_down_or_has_an_error(kept_pace, errors, has_passed):
    report = Report(
        45, 17, 0, {}, load={"jobs": Tally(errors=errors)}, paces={"jobs": kept_pace}, growths=[], samples=[]
    )
    assert report.has_passed == has_passed


@pytest.mark.slow
def test_a_short_soak_has_no_errors_and_fails_because_its_log_still_grows(tmp_path):
    results, plot = tmp_path / "soak.json", tmp_path / "soak.png"
    options = ["--minutes", "0.5", "--rotations", "2", "--json", results, "--plot", plot]
    done = subprocess.run([sys.executable, "-m", "bench.soak", *options], cwd=CHECKOUT, check=False)
    report = json.loads(results.read_text())
    assert [name for name, tally in report["load"].items() if tally["errors"] or not tally["done"]] == []
    disks = [each for each in report["growths"] if each["resource"] == "disk"]
    assert [each["end"] > (1 + LIMIT) * each["middle"] for each in disks] == [True] * 3
    assert done.returncode == 1
    assert plot.read_bytes().startswith(b"\x89PNG")
