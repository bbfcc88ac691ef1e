"""Which processes renew the deadline of a start."""

import sys
from subprocess import PIPE

import psutil
import pytest

from retinue.plumbing import starting
from retinue.plumbing.starting import StartDeadline

PROGRAM = """
import socket, sys, time
for line in sys.stdin:
    if line == "listen\\n":
        listener = socket.create_server(("127.0.0.1", 0))
    else:
        end_s = time.process_time() + float(line)
        while time.process_time() < end_s:
            pass
    print(flush=True)
"""


@pytest.mark.parametrize(
    ("steps", "allowed_s"),
    [
        pytest.param([0.4, 0.4], 29 + 29 + 30, id="works"),
        pytest.param([0.4, 0], 29 + 30, id="hangs"),
        pytest.param([0.4, 0.05], 29 + 30, id="hangs beside a watchdog thread"),
        pytest.param([0.4, "listen", 0.4], 29 + 29 + 30, id="listens"),
    ],
)
def test_only_a_process_that_works_and_does_not_listen_renews_the_deadline(monkeypatch, steps, allowed_s):
    clock = [0.0]
    monkeypatch.setattr(starting, "now_s", lambda: clock[0])
    with psutil.Popen([sys.executable, "-c", PROGRAM], stdin=PIPE, stdout=PIPE, text=True) as process:
        deadline = StartDeadline(30, [None, process])
        for step in steps:
            print(step, file=process.stdin, flush=True)
            process.stdout.readline()
            clock[0] += 29
            assert not deadline.has_passed()
        clock[0] = allowed_s - 0.5
        assert not deadline.has_passed()
        clock[0] = allowed_s
        assert (deadline.has_passed(), deadline.allowed_s) == (True, allowed_s)
