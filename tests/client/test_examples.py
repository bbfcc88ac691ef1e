"""The recipes in examples/ that use the Python client, run as their users run them."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from retinue import Client

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.fixture
def run(alone):
    started = []

    def start(name):
        environment = os.environ | {"RETINUE_URL": alone.http.url, "LOCK_TTL_S": "1"}
        command = [sys.executable, EXAMPLES / name]
        started.append(subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True))
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.communicate()


def test_a_feature_flag_follows_its_key(alone, run):
    program = run("feature_flags.py")
    assert program.stdout.readline() == "old checkout\n"
    with Client(alone.http.url) as client:
        client.put("flags/new-checkout", True)
        assert program.stdout.readline() == "new checkout\n"
        client.renew("flags/new-checkout", 0.01)
        assert program.stdout.readline() == "old checkout\n"
    program.send_signal(signal.SIGINT)
    assert program.wait() == 0


def test_a_second_worker_takes_over_from_a_killed_one(alone, run):
    first = run("single_worker.py")
    token = int(first.stdout.readline().split()[-1])
    second = run("single_worker.py")
    first.kill()
    assert int(second.stdout.readline().split()[-1]) > token
    second.send_signal(signal.SIGINT)
    assert second.wait() == 0
    assert alone("GET", "/kv/locks/job").status == 404
