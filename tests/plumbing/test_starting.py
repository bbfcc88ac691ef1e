"""Which processes renew the deadline of a start, and what a long wait logs."""

import sys
from subprocess import PIPE

import psutil
import pytest

from retinue.plumbing import starting
from retinue.plumbing.starting import Deadline, StartDeadline

PROGRAM = """
import socket, sys, time
for line in sys.stdin:
    for word in line.split():
        if word == "listen":
            listener = socket.create_server(("127.0.0.1", 0))
        else:
            end_s = time.process_time() + float(word)
            while time.process_time() < end_s:
                pass
    print(flush=True)
"""


@pytest.mark.parametrize(
    ("steps", "allowed_s", "heals"),
    [
        pytest.param([0.4, 0.4], 29 + 29 + 30, False, id="works"),
        pytest.param([0.4, 0], 29 + 30, False, id="hangs"),
        pytest.param([0.4, 0.05], 29 + 30, False, id="hangs beside a watchdog thread"),
        pytest.param([0.4, "listen", 0.4], 29 + 29 + 30, False, id="listens"),
        pytest.param(["listen 0.4", 0.4], 29 + 29 + 30, True, id="heals"),
        pytest.param(["listen 0.4", 0.05], 29 + 30, True, id="does not heal"),
    ],
)
def test_only_a_process_that_works_before_it_listens_or_heals_renews_the_deadline(monkeypatch, steps, allowed_s, heals):
    clock = [0.0]
    monkeypatch.setattr(starting, "now_s", lambda: clock[0])
    monkeypatch.setattr(starting, "_HEALING_SHARE", 0.01)
    with psutil.Popen([sys.executable, "-c", PROGRAM], stdin=PIPE, stdout=PIPE, text=True) as process:
        deadline = StartDeadline(30, [None, process], heals=heals)
        for step in steps:
            print(step, file=process.stdin, flush=True)
            process.stdout.readline()
            clock[0] += 29
            assert not deadline.has_passed()
        clock[0] = allowed_s - 0.5
        assert not deadline.has_passed()
        clock[0] = allowed_s
        assert (deadline.has_passed(), deadline.allowed_s) == (True, allowed_s)


def test_a_long_wait_logs_what_it_waits_for_now_and_then(monkeypatch, caplog):
    clock = [0.0]
    monkeypatch.setattr(starting, "now_s", lambda: clock[0])

    def why_not():
        clock[0] += 5
        return "it says \x1b."

    assert Deadline(40).poll(why_not, "leader") == "it says \x1b."
    assert caplog.messages == [f"Waiting for leader, {waited_s} s so far: it says \\x1b." for waited_s in (15, 30)]
