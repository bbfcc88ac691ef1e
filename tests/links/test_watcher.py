"""When the watcher speaks for a process. `test_announcements.py` has what it says."""

import marshal
import os
import select
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from retinue.core import long_steps
from retinue.links import watcher_program
from retinue.links.watcher_program import WorkMeter
from tests.serving import WAIT_S

MACOS = {"PYTHONPATH": str(Path(__file__).parents[1] / "platforms" / "macos")}


@pytest.mark.slow(unless=["linux"])
@pytest.mark.parametrize("variables", [{}, MACOS], ids=["linux", "macos"])
def test_only_a_late_process_at_work_is_announced_and_not_for_ever(variables):
    def start(*arguments):
        command = [sys.executable, "-P", *map(str, arguments)]
        process = stack.enter_context(subprocess.Popen(command, 0, stdin=subprocess.PIPE, env=os.environ | variables))
        stack.callback(process.kill)
        return process

    def watch(process, late_s):
        peer = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        message = marshal.dumps((time.monotonic() - late_s, [(peer.getsockname(), None, b"", b"", b"")]))
        watcher = start(watcher_program.__file__, process.pid, 1000, Path(psutil.__file__).parents[1])
        watcher.stdin.write(len(message).to_bytes(4) + message)
        return peer

    with ExitStack() as stack:
        working, frozen = start("-c", "while True: pass"), start("-c", "while True: pass")
        frozen.send_signal(signal.SIGSTOP)
        os.waitpid(frozen.pid, os.WUNTRACED)
        silent, told = [watch(frozen, 0), watch(working, -1000), watch(working, 1001)], watch(working, 0)
        told.settimeout(WAIT_S)
        for _ in range(4):
            told.accept()[0].close()
        assert not select.select(silent, [], [], 0)[0]


def test_a_thread_that_wakes_now_and_then_is_no_work():
    meter = WorkMeter()
    assert [meter.shows_work(cpu_s) for cpu_s in (1, 2, 2, 3, 3, 4, 5)] == [0, 1, 0, 0, 0, 0, 1]


def test_the_watcher_counts_from_the_same_number_as_its_node():
    assert watcher_program.FIRST_NUMBER == long_steps.FIRST_NUMBER
