"""`retinue up` with and without a terminal: its output, and that it leaves no process behind."""

import json
import os
import pty
import re
import select
import signal
import subprocess
import sys
from pathlib import Path

import psutil

from retinue.cluster.local.cluster import Cluster
from tests.serving import ports_in_a_row
from tests.waiting import wait_until

TIMEOUT_S = 60.0


def command(directory: Path, *more: str) -> list[str]:
    options = ["--follower-count", "1", "--port", str(ports_in_a_row(2)), "--data-dir", str(directory)]
    return [sys.executable, "-m", "retinue", "up", *options, *more]


def processes(directory: Path) -> list[int]:
    cluster = Cluster.load(directory)
    assert cluster is not None
    return [pid for name in cluster.names if (pid := cluster.pid(name))]


def test_without_a_terminal_each_change_is_a_line(tmp_path: Path) -> None:
    """Started like `nohup retinue up &` in a script: the shell's ignored signals are inherited."""
    ignoring = ["bash", "-c", "trap '' INT TERM HUP; exec \"$@\"", "bash"]
    with subprocess.Popen([*ignoring, *command(tmp_path, "--json")], stdout=subprocess.PIPE, text=True) as up:
        assert up.stdout is not None
        states: dict[str, str] = {}
        while list(states.values()) != ["healthy", "healthy"]:
            event = json.loads(up.stdout.readline())
            states[event["name"]] = event["state"]
        up.send_signal(signal.SIGHUP)
        (leader, _) = pids = processes(tmp_path)
        os.kill(leader, signal.SIGKILL)
        events = map(json.loads, up.stdout)
        assert any(event["name"] == "leader" and event["state"].startswith("stopped") for event in events)
        misspelt = os.environ | {"RETINUE_WRITE_QUORM": "1"}
        second = subprocess.run(command(tmp_path), env=misspelt, text=True, capture_output=True, check=False)
        assert (second.returncode, "already running in" in second.stderr) == (1, True)
        assert second.stderr.count("did you mean RETINUE_WRITE_QUORUM?") == 1
        up.send_signal(signal.SIGTERM)
        up.communicate(timeout=TIMEOUT_S)
    assert up.returncode == 0
    wait_until(lambda: not any(psutil.pid_exists(pid) for pid in pids), "all nodes are gone")


def test_on_a_terminal_there_is_a_table_and_keys(tmp_path: Path) -> None:
    controller, terminal = pty.openpty()
    environment = os.environ | {"COLUMNS": "160", "TERM": "xterm"}
    up = subprocess.Popen(command(tmp_path), stdin=terminal, stdout=terminal, stderr=terminal, env=environment)
    os.close(terminal)
    screen = Screen(controller)
    screen.wait_for(r"leader .* healthy .*\n.*follower1 .* healthy")
    os.kill(processes(tmp_path)[1], signal.SIGKILL)
    screen.wait_for(r"follower1 +none +stopped")
    os.write(controller, b"1")
    screen.wait_for(r"follower1 was restarted")
    screen.wait_for(r"follower1 .* healthy")
    pids = processes(tmp_path)
    assert len(pids) == 2
    up.send_signal(signal.SIGINT)
    screen.wait_for("All nodes are stopped")
    assert up.wait(TIMEOUT_S) == 0
    os.close(controller)
    wait_until(lambda: not any(psutil.pid_exists(pid) for pid in pids), "all nodes are gone")


def test_the_nodes_stop_when_the_terminal_closes_without_a_signal(tmp_path: Path) -> None:
    controller, terminal = pty.openpty()
    environment = os.environ | {"COLUMNS": "160", "TERM": "xterm"}
    with subprocess.Popen(command(tmp_path), stdin=terminal, stdout=terminal, stderr=terminal, env=environment) as up:
        try:
            os.close(terminal)
            Screen(controller).wait_for(r"follower1 .* healthy")
            pids = processes(tmp_path)
            os.close(controller)
            up.wait(TIMEOUT_S)
        finally:
            up.terminate()
    wait_until(lambda: not any(psutil.pid_exists(pid) for pid in pids), "all nodes are gone")


class Screen:
    """Reads a terminal, stripping control sequences, until a pattern appears."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.text = ""

    def wait_for(self, pattern: str) -> None:
        wait_until(lambda: re.search(pattern, self.read()), f"{pattern!r} on the screen", TIMEOUT_S)
        self.text = re.split(pattern, self.text, maxsplit=1)[1]

    def read(self) -> str:
        """The output since the last pattern that was waited for."""
        if select.select([self.descriptor], [], [], 0)[0]:
            shown = os.read(self.descriptor, 65536).decode(errors="replace")
            print(shown, end="")
            self.text += re.sub(r"\x1b\[[0-9;?]*[A-Za-z]|\r", "", shown)
        return self.text
