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


SLOW_CONNECT = """
import runpy, sys, time
sys.addaudithook(lambda event, _: event == "socket.connect" and time.sleep(0.6))
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


class Processes(ExitStack):
    def __init__(self, variables):
        super().__init__()
        self._environment = os.environ | variables

    def start(self, *arguments):
        command = [sys.executable, "-P", *map(str, arguments)]
        process = self.enter_context(subprocess.Popen(command, 0, stdin=subprocess.PIPE, env=self._environment))
        self.callback(process.kill)
        return process

    def watch(self, process, late_s, *options):
        """Start a watcher, and return the port of its peer."""
        peer = self.enter_context(socket.create_server(("127.0.0.1", 0)))
        peer.settimeout(WAIT_S)
        message = marshal.dumps((time.monotonic() - late_s, [(peer.getsockname(), None, b"", b"", b"")]))
        watcher = self.start(*options, watcher_program.__file__, process.pid, 1000, Path(psutil.__file__).parents[1])
        watcher.stdin.write(len(message).to_bytes(4) + message)
        return peer


@pytest.mark.slow(unless=["linux"])
@pytest.mark.parametrize("variables", [{}, MACOS], ids=["linux", "macos"])
def test_only_a_late_process_at_work_is_announced_and_not_for_ever(variables):
    with Processes(variables) as processes:
        working, frozen = (processes.start("-c", "while True: pass") for _ in range(2))
        frozen.send_signal(signal.SIGSTOP)
        os.waitpid(frozen.pid, os.WUNTRACED)
        silent = [processes.watch(frozen, 0), processes.watch(working, -1000), processes.watch(working, 1001)]
        told = processes.watch(working, 0)
        for _ in range(4):
            told.accept()[0].close()
        assert not select.select(silent, [], [], 0)[0]


def test_announcements_to_a_distant_peer_overlap():
    with Processes({}) as processes:
        peer = processes.watch(processes.start("-c", "while True: pass"), 0, "-c", SLOW_CONNECT)
        connections = [processes.enter_context(peer.accept()[0]) for _ in range(3)]
        assert not select.select(connections, [], [], 0)[0], "none has timed out"


def test_a_thread_that_wakes_now_and_then_is_no_work():
    meter = WorkMeter()
    assert [meter.shows_work(cpu_s) for cpu_s in (1, 2, 2, 3, 3, 4, 5)] == [0, 1, 0, 0, 0, 0, 1]


def test_the_watcher_counts_from_the_same_number_as_its_node():
    assert watcher_program.FIRST_NUMBER == long_steps.FIRST_NUMBER
