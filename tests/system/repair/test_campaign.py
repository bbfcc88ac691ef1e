"""Schedules of the repair campaign: one in every run, and a hundred with `--long`."""

import pytest

from tests.selection import scaled
from tests.system.repair.isolation import obstacle, run_isolated

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module", autouse=True)
def namespaces():
    if reason := obstacle():
        pytest.skip(reason)


@pytest.mark.long(unless=["3-wipe"])
@pytest.mark.parametrize(
    ("seed", "faults"),
    [
        (1, "lose_majority"),
        (2, "new_addresses,wipe"),
        (3, "wipe"),
        (4, "lose_majority_for_a_while"),
        (5, "bad_rows"),
        (6, "damage,kill_all"),
        (3027, "finish_rotation,lose_majority"),
    ],
)
def test_the_printed_advice_repairs(tmp_path, seed, faults):
    done = run_isolated("repair", seed, tmp_path, "--faults", faults)
    assert done.returncode == 0, done.stdout


@pytest.mark.long
@pytest.mark.parametrize("seed", [5059, 5097])
def test_a_schedule_that_has_found_a_fault(tmp_path, seed):
    done = run_isolated("repair", seed, tmp_path, "--whole-disks")
    assert done.returncode == 0, done.stdout


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1000, 1000 + scaled(100)))
def test_a_random_schedule(tmp_path, seed):
    done = run_isolated("repair", seed, tmp_path)
    assert done.returncode == 0, done.stdout
