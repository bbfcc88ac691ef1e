"""Libraries with default settings notice only a pause, through a proxy of a cluster made by `init` and `join`."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from bench.queues.faults import KINDS, Fault, inject, schedule
from bench.queues.retinue import retinue
from bench.queues.run import DATABASES, measure_all
from tests.waiting import wait_until

CLIENTS = Path(__file__).parents[2] / "server" / "resp" / "clients"
SHORT = schedule(dict.fromkeys(KINDS, 2) | {"lose_replies": 5}, seed=2)
LATE_REPEATS_S = 15
"""A pop receipt that nobody claims gives its job back after 10 s."""


def run_jobs(faults, folder, settle_s, packages=None, *, large_jobs=True, libraries=DATABASES):
    (run,) = measure_all({"retinue": faults}, folder, settle_s, packages, large_jobs=large_jobs, libraries=libraries)
    for log in [*folder.glob("*/proxy.log"), *folder.glob("*/*/producer.log"), *folder.glob("*/*/worker.log")]:
        print(log, log.read_text()[-3000:], sep="\n")
    assert [tally for tally in run.tallies if not tally.is_clean] == []
    assert [tally.acknowledged > len(faults) for tally in run.tallies] == [True] * 3
    assert sum(tally.large for tally in run.tallies) == (len(faults) if large_jobs else 0)
    assert run.idle_faults == 0


def test_jobs_run_once_through_lost_replies_and_a_transfer(tmp_path):
    run_jobs([Fault("lose_replies", 0.5), Fault("transfer", 0.2)], tmp_path, 0, large_jobs=False)


@pytest.mark.long
@pytest.mark.timeout(2400)
def test_jobs_run_once_through_a_hundred_faults(tmp_path):
    run_jobs(schedule({name: kind.count for name, kind in KINDS.items()}, seed=3), tmp_path, LATE_REPEATS_S)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("packages", ["redis5-rq3"], indirect=True)
def test_jobs_run_once_on_redis_py_5(tmp_path, packages):
    run_jobs(SHORT, tmp_path, LATE_REPEATS_S, packages)


def run_client(folder, *command, **environment):
    """The program prints a line for each turn of all its loops, and ends at the first error or wrong reply."""
    progress = folder / "progress"

    def wait_for_progress():
        enough = progress.read_text().count("\n") + 20
        wait_until(lambda: client.poll() is not None or progress.read_text().count("\n") > enough, "progress", 60)
        assert client.poll() is None, (folder / "proxy.log").read_text()

    with retinue(folder) as store, progress.open("w") as output:
        client = subprocess.Popen([*command, store.url(5)], stdout=output, env=os.environ | environment)
        try:
            for fault in SHORT:
                wait_for_progress()
                inject(store, fault.kind)
            wait_for_progress()
        finally:
            client.kill()
            client.wait()


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("packages", ["redis8", "redis5"], indirect=True)
def test_each_command_of_asyncio_takes_effect_once(tmp_path, packages):
    run_client(tmp_path, sys.executable, CLIENTS / "once_asyncio.py", PYTHONPATH=str(packages or ""))


@pytest.mark.long
@pytest.mark.timeout(900)
def test_each_command_of_ioredis_takes_effect_once(tmp_path):
    if shutil.which("npm") is None:
        pytest.skip("npm is not installed here")
    if subprocess.run(
        ["npm", "install", "--silent", "--prefix", tmp_path, "ioredis"], timeout=300, check=False
    ).returncode:
        pytest.skip("ioredis cannot be installed here")
    run_client(tmp_path, "node", CLIENTS / "once_ioredis.js", NODE_PATH=str(tmp_path / "node_modules"))
