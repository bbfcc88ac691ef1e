"""Which processes renew the deadline of a start."""

import signal
import sys
from subprocess import PIPE

import psutil
import pytest

from retinue.plumbing import starting
from retinue.plumbing.starting import StartDeadline
from tests.waiting import wait_until

PROGRAM = """
import socket, sys
listener = socket.create_server(("127.0.0.1", 0)) if sys.argv[1] == "listening" else None
print(flush=True)
while True:
    pass
"""


@pytest.mark.parametrize("state", ["working", "listening", "paused", "gone"])
def test_only_a_process_that_works_and_does_not_listen_renews_the_deadline(monkeypatch, state):
    clock = [0.0]
    monkeypatch.setattr(starting, "now_s", lambda: clock[0])
    with psutil.Popen([sys.executable, "-c", PROGRAM, state], stdout=PIPE) as process:
        try:
            process.stdout.readline()
            if state == "paused":
                process.send_signal(signal.SIGSTOP)
                wait_until(lambda: process.status() == psutil.STATUS_STOPPED)
            elif state == "gone":
                process.kill()
                process.wait()
            deadline = StartDeadline(30, [None, process])
            clock[0] += 29
            assert not deadline.has_passed()
            if state in ("working", "listening"):
                before_s = process.cpu_times().user
                wait_until(lambda: process.cpu_times().user > before_s)
            clock[0] += 31
            assert deadline.has_passed() == (state != "working")
        finally:
            if state != "gone":
                process.kill()
