"""Spawning processes and detecting their exit."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from retinue.plumbing import processes
from tests.waiting import wait_until

# The first thread exits by the raw system call; the second exits the process once a trigger file exists.
TWO_THREADS = """
import ctypes, os, sys, threading, time
def exit_on_trigger():
    while not os.path.exists(sys.argv[1]):
        time.sleep(0.01)
    os._exit(3)
threading.Thread(target=exit_on_trigger).start()
SYS_EXIT = {"x86_64": 60, "aarch64": 93}[os.uname().machine]
ctypes.CDLL(None).syscall(SYS_EXIT, 0)
"""


def test_a_process_is_alive_until_its_last_thread_exits(tmp_path: Path) -> None:
    trigger = tmp_path / "trigger"
    process = processes.spawn([sys.executable, "-c", TWO_THREADS, str(trigger)], os.environ, tmp_path / "log")
    wait_until(lambda: process.status() == psutil.STATUS_ZOMBIE, "the first thread has ended")
    assert processes.alive(process)
    same = processes.find(process.pid, processes.started_s(process))
    assert same is not None
    assert processes.alive(same)
    trigger.touch()
    assert process.wait(20) == 3
    assert not processes.alive(process)
    assert not processes.alive(same)


def test_log_and_exit_code_of_a_process(tmp_path: Path) -> None:
    process = processes.spawn(["/bin/sh", "-c", "echo secret; echo hello >&2; exit 3"], os.environ, tmp_path / "log")
    assert processes.wait([process], 20) == []
    assert (process.wait(0), (tmp_path / "log").read_text()) == (3, "hello\n")
    stubborn = processes.spawn(["/bin/sleep", "60"], os.environ, tmp_path / "log")
    assert processes.wait([process, stubborn], 0.01) == [stubborn]
    processes.send([process, stubborn], signal.SIGKILL)
    assert stubborn.wait(20) == -signal.SIGKILL


def test_a_reused_pid_is_not_mistaken_for_ours() -> None:
    own = psutil.Process()
    assert processes.find(own.pid, processes.started_s(own)) == own
    assert processes.find(own.pid, processes.started_s(own) - 1) is None


def test_a_keeper_does_not_wait_for_zombies(tmp_path: Path) -> None:
    """In a container, an orphan may never be reaped."""
    folder = tmp_path / "data"
    folder.mkdir()
    keeper = processes.Keeper(folder)
    for _ in range(3):
        keeper.keep(processes.spawn(["/bin/sleep", "60"], os.environ, folder / "log"))
    assert keeper._watchdog.stdin is not None
    keeper._watchdog.stdin.close()  # as when this program is killed
    wait_until(lambda: not folder.exists(), "the folder is gone")
    keeper.end()


def test_a_process_is_found_again_after_the_clock_was_set(monkeypatch) -> None:
    """psutil then shifts what `create_time` returns."""
    own, booted = psutil.Process(), psutil.boot_time()
    started = processes.started_s(own)
    monkeypatch.setattr("psutil._psplatform.boot_time", lambda: booted + 60)
    assert processes.find(own.pid, started) == own
    assert processes.started_s(own) == started


def test_the_zombie_of_another_parent_is_not_waited_for() -> None:
    """In a forked child, gevent would wait for ever."""

    class NotOurChild(psutil.Process):
        def wait(self, timeout=None):
            pytest.fail("it was waited for")

    code = "import os, sys; print(os.fork() or os._exit(0), flush=True); sys.stdin.read()"
    with subprocess.Popen([sys.executable, "-Sc", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        zombie = NotOurChild(int(parent.stdout.readline()))
        wait_until(lambda: zombie.status() == psutil.STATUS_ZOMBIE)
        assert not processes.alive(zombie)


def test_a_child_that_ends_during_the_check_is_reaped(tmp_path: Path) -> None:
    class EndsMeanwhile(psutil.Process):
        def status(self):
            self.kill()
            wait_until(lambda: psutil.Process(self.pid).status() == psutil.STATUS_ZOMBIE)
            return super().status()

    pid = processes.spawn(["/bin/sleep", "60"], os.environ, tmp_path / "log").pid
    assert not processes.alive(EndsMeanwhile(pid))
    assert not psutil.pid_exists(pid)
