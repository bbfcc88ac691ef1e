"""Runs of the damage campaign: a few in every test run, and 500 with `--long`."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.releases.recorded import source_of
from tests.selection import campaign_seeds


def campaign(folder, *words):
    command = [sys.executable, "-m", "tests.system.disks.campaign", *map(str, words)]
    variables = os.environ | {"TMPDIR": str(folder)}
    return subprocess.run(
        command, cwd=Path(__file__).parents[3], env=variables, capture_output=True, text=True, check=False
    )


@pytest.mark.main
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seeds", [range(4), *campaign_seeds(1000, 500, 50)], ids=str)
def test_damaged_files_lose_nothing_in_silence(tmp_path, seeds):
    done = campaign(tmp_path, seeds.start, "--count", len(seeds))
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_database_that_ends_within_its_schema_gets_advice(tmp_path):
    done = campaign(tmp_path, 1196, "--count", 1)
    assert (done.returncode, "retinue.db truncated at 75 " in done.stdout) == (0, True), done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 44])
def test_the_campaign_finds_the_losses_of_an_earlier_release(tmp_path, seed):
    source_of("323a153")  # Skips the test in a shallow checkout.
    assert "FAILED, lost" in campaign(tmp_path, seed, "--release", "323a153", "--strings-only").stdout
