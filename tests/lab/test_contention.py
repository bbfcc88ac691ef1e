"""The measure of how busy the machine is."""

import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from retinue.lab import contention
from retinue.lab.contention import SlowdownMeter, why_busy

SPIN = "import time; print(flush=True); end = time.monotonic() + 60\nwhile time.monotonic() < end: pass"


@pytest.mark.skipif(not Path("/proc/thread-self/schedstat").exists(), reason="the kernel reports no waiting times")
def test_programs_that_compete_for_the_core_make_the_machine_busy():
    cores = os.sched_getaffinity(0)
    with ExitStack() as stack:
        stack.callback(os.sched_setaffinity, 0, cores)
        os.sched_setaffinity(0, {min(cores)})
        for _ in range(5):
            rival = stack.enter_context(subprocess.Popen([sys.executable, "-Sc", SPIN], stdout=subprocess.PIPE))
            stack.callback(rival.kill)
            rival.stdout.readline()
        meter, end_s = SlowdownMeter(), time.thread_time() + 0.1
        while time.thread_time() < end_s:
            pass
        assert "busy" in why_busy(meter.read())


@pytest.mark.parametrize(("waited_ns", "slowdown", "is_busy"), [(0, 1, False), (1900, 2.9, False), (2000, 3, True)])
def test_only_the_waiting_since_the_meter_began_counts(waited_ns, slowdown, is_busy, tmp_path, monkeypatch):
    times = tmp_path / "schedstat"
    monkeypatch.setattr(contention, "_SCHEDULER_TIMES", times)
    times.write_text("500 90000 7\n")
    meter = SlowdownMeter()
    times.write_text(f"1500 {90000 + waited_ns} 8\n")
    assert (meter.read(), bool(why_busy(meter.read()))) == (slowdown, is_busy)
