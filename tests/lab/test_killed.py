"""The cluster that the laboratory starts ends with the laboratory."""

import signal
import subprocess
import sys

from tests.lab.targets.engines.test_engines import runs
from tests.waiting import wait_until

KILLED = """
import asyncio, os, pathlib, psutil, signal, sys
from retinue.lab.options import ExperimentSettings
from retinue.lab.targets.retinue import local_cluster

async def main():
    async with local_cluster(ExperimentSettings(followers=1, memory=True), pathlib.Path(sys.argv[1])):
        print(*(each.pid for each in psutil.Process().children(recursive=True)), flush=True)
        os.kill(os.getpid(), signal.SIGKILL)

asyncio.run(main())
"""


def test_a_killed_laboratory_leaves_neither_nodes_nor_data(tmp_path):
    ended = subprocess.run([sys.executable, "-c", KILLED, tmp_path], capture_output=True, text=True, check=False)
    assert ended.returncode == -signal.SIGKILL, ended.stderr
    pids = list(map(int, ended.stdout.split()))
    assert len(pids) >= 2
    wait_until(lambda: not any(map(runs, pids)), "the nodes have ended")
    wait_until(lambda: not list(tmp_path.iterdir()), "their folder is gone")
