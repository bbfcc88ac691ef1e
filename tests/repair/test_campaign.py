"""Schedules of the repair campaign: one in every run, and a hundred with `--long`."""

import shutil
import subprocess

import pytest

from tests.repair.campaign import ISOLATED, run_isolated
from tests.selection import scaled

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module", autouse=True)
def namespaces():
    if missing := [name for name in ("ip", "unshare", "nsenter", "hostname") if not shutil.which(name)]:
        pytest.skip(f"needs {', '.join(missing)}")
    trial = [*ISOLATED, "sh", "-c", "mount -t tmpfs tmpfs /run && ip link add lan type bridge"]
    if subprocess.run(trial, capture_output=True, check=False).returncode:
        pytest.skip("only root may mount in namespaces of its own, and not in every container")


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
    done = run_isolated(seed, tmp_path, "--faults", faults)
    assert done.returncode == 0, done.stdout


@pytest.mark.long
@pytest.mark.parametrize("seed", [5059, 5097])
def test_a_schedule_that_has_found_a_fault(tmp_path, seed):
    done = run_isolated(seed, tmp_path, "--whole-disks")
    assert done.returncode == 0, done.stdout


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1000, 1000 + scaled(100)))
def test_a_random_schedule(tmp_path, seed):
    done = run_isolated(seed, tmp_path)
    assert done.returncode == 0, done.stdout
