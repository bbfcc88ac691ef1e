"""Schedules of the liveness campaign: short ones in every run, and a hundred with `--long`."""

import pytest

from tests.selection import scaled
from tests.system.repair.isolation import obstacle, run_isolated

pytestmark = [pytest.mark.root, pytest.mark.timeout(600)]


@pytest.fixture(scope="module", autouse=True)
def namespaces():
    if reason := obstacle("tc", "cc"):
        pytest.skip(reason)


@pytest.mark.parametrize(
    ("seed", "rounds"),
    [(49, "cut_off first_server_dead,kill_leader"), (32, "catch_up"), (4, "kill,first_server_dead,new_address")],
)
def test_a_healthy_majority_serves(tmp_path, seed, rounds):
    done = run_isolated("liveness", seed, tmp_path, "--faults", *rounds.split())
    assert done.returncode == 0, done.stdout


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 1 + scaled(100)))
def test_a_random_schedule(tmp_path, seed):
    done = run_isolated("liveness", seed, tmp_path)
    assert done.returncode == 0, done.stdout
