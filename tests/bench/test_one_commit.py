"""The benchmark of one commit: its timeline, its delay of syncs, and its tables."""

import os
import re
import shutil
import signal
import subprocess
import sys
from collections import Counter

import psutil
import pytest

from bench.commit import timeline
from bench.commit.systems import running_floor
from bench.harness.running import CHECKOUT
from bench.one_commit import preload_variables
from retinue.errors import EXIT_FAILED, ClusterError
from retinue.plumbing.processes import alive
from tests.waiting import wait_until

COMMAND = sys.executable, CHECKOUT / "bench" / "one_commit.py"

pytestmark = pytest.mark.skipif(
    sys.platform != "linux" or not shutil.which("cc"), reason="preload.c needs Linux and a C compiler"
)


def test_the_floor_replies_after_the_delayed_syncs_of_its_leader_and_a_follower(tmp_path, monkeypatch):
    monkeypatch.setattr(timeline, "COMMITS", 20)
    with running_floor(tmp_path, preload_variables(tmp_path, sync_delay_ms=2, has_timeline=True)) as floor:
        floor.check_preloaded(tmp_path / "preload.so")
        recorded = timeline.record(floor, tmp_path / "timeline")
    syncs = [call for call in recorded.calls if call.kind == "sync"]
    assert min(call.ended_ns - call.begun_ns for call in syncs) >= 2_000_000
    for begun_ns, ended_ns in recorded.commits:
        assert {call.role for call in syncs if begun_ns < call.begun_ns < call.ended_ns < ended_ns} > {"leader"}
    counts = Counter(call.kind for call in recorded.calls if call.role == "leader")
    assert counts["send"] in (59, 60)  # The client may have the last reply before its call has returned.


def test_a_library_that_the_loader_has_skipped_is_an_error(tmp_path):
    variables = preload_variables(tmp_path / "a b", sync_delay_ms=2, has_timeline=False)
    with running_floor(tmp_path, variables) as floor, pytest.raises(ClusterError, match="without a space"):
        floor.check_preloaded(tmp_path / "a b" / "preload.so")


def benchmark(*arguments):
    return subprocess.check_output([*COMMAND, *arguments], text=True)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_each_workload_has_a_row_for_each_system_that_can_run_it():
    workloads = "hset", "rq", "get", "follower-read", "set-64"
    printed = benchmark("HEAD", "--starts", "1", "--rounds", "2", "--workloads", *workloads)
    rows = Counter(re.findall(r"^ +(\S.*?) +\d+\.\d{3} ", printed, re.MULTILINE))
    assert rows == {
        "Valkey": 5,
        "the floor": 1,
        "HEAD, direct": 5,
        "this checkout, direct": 5,
        "HEAD, proxy": 3,
        "this checkout, proxy": 3,
    }


@pytest.mark.slow
def test_the_timeline_shows_a_sync_for_each_commit_on_the_leader_and_none_in_the_proxy():
    _, ours = benchmark("--timeline", "--only", "proxy").split("this checkout, proxy")
    syncs = dict(re.findall(r"^ +(proxy|leader) .* (\d+\.\d) *$", ours, re.MULTILINE))
    assert float(syncs["leader"]) >= 1
    assert float(syncs["proxy"]) == 0


@pytest.mark.slow
def test_ctrl_c_after_the_first_jobs_stops_all_processes():
    command = [*COMMAND, "--only", "proxy", "--workloads", "rq", "--rounds", "2"]
    with psutil.Popen(command, stderr=subprocess.PIPE, text=True, process_group=0) as running:
        try:
            assert "start 2 of 5\n" in running.stderr
            wait_until(lambda: len(running.children(recursive=True)) > 12, "retinue's nodes start", timeout_s=60)
            started = running.children(recursive=True)
        finally:
            os.killpg(running.pid, signal.SIGINT)
        _, printed = running.communicate(timeout=60)
    assert running.returncode == EXIT_FAILED
    assert printed.endswith("Interrupted; all processes were stopped.\n")
    wait_until(lambda: not any(map(alive, started)), "all processes have ended")
