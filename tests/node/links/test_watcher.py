"""When the watcher speaks for a process. `test_announcements.py` has what it says."""

import fcntl
import marshal
import os
import select
import signal
import socket
import subprocess
import sys
import termios
import time
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from retinue.core import long_steps
from retinue.node.links import watcher_program
from retinue.node.links.watcher_program import WorkMeter
from tests.serving import WAIT_S, wait_until

MACOS = {"PYTHONPATH": str(Path(__file__).parents[2] / "platforms" / "macos")}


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

    def watch(self, process, late_s, *options, tls=None):
        """Start a watcher, and return the port of its peer."""
        peer = self.enter_context(socket.create_server(("127.0.0.1", 0)))
        peer.settimeout(WAIT_S)
        watcher = self.start(*options, watcher_program.__file__, process.pid, 1000, Path(psutil.__file__).parents[1])
        self._input, self._due_s = watcher.stdin, time.monotonic() - late_s
        self._send([(peer.getsockname(), tls, b"", b"", b"")])
        return peer

    def wait_for_readings(self, count):
        """Wait until the last watcher has read the CPU time this often. It empties its input before each reading."""
        for _ in range(count + 1):
            self._send(None)
            wait_until(lambda: fcntl.ioctl(self._input, termios.FIONREAD, bytes(4)) == bytes(4))

    def _send(self, targets):
        message = marshal.dumps((self._due_s, targets))
        self._input.write(len(message).to_bytes(4) + message)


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


def test_a_peer_that_reads_late_hears_nothing_of_a_process_that_has_frozen_since():
    with Processes({}) as processes:
        working = processes.start("-c", "while True: pass")
        connection = processes.enter_context(processes.watch(working, 0).accept()[0])
        connection.settimeout(WAIT_S)
        working.send_signal(signal.SIGSTOP)
        os.waitpid(working.pid, os.WUNTRACED)
        processes.wait_for_readings(3)
        connection.sendall(b"challenge")
        assert connection.recv(100) == b""


def test_a_thread_that_wakes_now_and_then_is_no_work():
    meter = WorkMeter()
    assert [meter.shows_work(cpu_s) for cpu_s in (1, 2, 2, 3, 3, 4, 5)] == [0, 1, 0, 0, 0, 0, 1]


def test_the_watcher_counts_from_the_same_number_as_its_node():
    assert watcher_program.FIRST_NUMBER == long_steps.FIRST_NUMBER
