"""Nodes and subcommands as forks of this process, because imports would take most of a run's time."""

import gc
import os
import signal
import sys
import time
import traceback
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

import retinue.server.process  # noqa: F401 - so that no fork has to import it
from retinue.cli import main
from retinue.client.blocking import call
from retinue.errors import RetinueError
from retinue.plumbing.platforms import boot_id
from tests.system.disks.damages import Files, read_files
from tests.waiting import wait_until

POLL_S = 0.04
TIMEOUT_S = 60


def fork(words: Sequence[str], settings: Mapping[str, object], out: Path, err: Path) -> psutil.Process:
    """Start `retinue` with these arguments in the folder of `out`. This process must have no other thread."""
    if pid := os.fork():
        return psutil.Process(pid)
    code = 1
    try:
        gc.freeze()  # An inherited object must not close a descriptor whose number is in use again.
        for descriptor, file in enumerate([os.devnull, out, err]):
            os.dup2(os.open(file, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600), descriptor)
        os.closerange(3, 1024)
        os.chdir(out.parent)
        os.environ.update({f"RETINUE_{name.upper()}": str(value) for name, value in settings.items()})
        code = main(words)
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stderr.flush()
        os._exit(code)


def happens(condition: Callable[[], object], timeout_s: float) -> bool:
    """Wait for a condition that need not come."""
    deadline_s = time.monotonic() + timeout_s
    while not (holds := condition()) and time.monotonic() < deadline_s:
        time.sleep(POLL_S)
    return bool(holds)


class Node:
    def __init__(self, folder: Path, name: str, port: int) -> None:
        self.name, self.port, self.url = name, port, f"http://127.0.0.1:{port}"
        self.data_dir, self.log_file = folder / name, folder / f"{name}.log"
        self.settings: dict[str, object] = {}
        self.has_reported_damage = False
        self.crashes: list[int] = []
        """The exit codes with which it has ended by itself."""
        self._process: psutil.Process | None = None

    def __repr__(self) -> str:
        return self.name

    @property
    def is_running(self) -> bool:
        if self._process is not None:
            with suppress(psutil.TimeoutExpired):
                self.crashes.append(int(self._process.wait(0)))
                self._process = None
        return self._process is not None

    def start(self) -> None:
        """Return when it responds or has exited."""
        settings = self.settings | {"port": self.port, "data_dir": self.data_dir}
        self._process = fork(["serve"], settings, self.log_file, self.log_file)
        wait_until(lambda: self.status() or not self.is_running, f"{self} responds", TIMEOUT_S, POLL_S)

    def stop(self, number: int = signal.SIGTERM) -> None:
        if self.is_running:
            self._process.send_signal(number)
            self._process.wait(TIMEOUT_S)
            self._process = None

    def snapshot(self) -> Files:
        """The files of the running node at one instant."""
        self._process.suspend()
        wait_until(lambda: self._process.status() == psutil.STATUS_STOPPED)
        files = read_files(self.data_dir)
        self._process.resume()
        return files

    def reboot(self) -> None:
        """Let the stopped node's files be those of another boot."""
        for name, content in read_files(self.data_dir).items():
            if (boot := boot_id().encode()) in content:
                (self.data_dir / name).write_bytes(content.replace(boot, str(uuid.uuid4()).encode()))

    def status(self) -> dict:
        """Empty if the node does not respond."""
        with suppress(RetinueError):
            status = call(self.url, "GET", "/status", timeout_s=5).checked().json_object
            self.has_reported_damage |= bool(status.get("damage") or status["lost_commits"])
            return status
        return {}


def leader_of(nodes: Sequence[Node]) -> Node | None:
    return next((node for node in nodes if node.status().get("writable")), None)


def have_settled(nodes: Sequence[Node]) -> bool:
    """Whether one of these nodes takes writes, and all are healthy voters with its whole log."""
    statuses = [node.status() for node in nodes]
    leader = next((each for each in statuses if each.get("writable")), None)
    return leader is not None and all(
        each.get("voter")
        and each["caught_up"]
        and not (each["why_not_serving"] or each["without_vote"])
        and (each["leader"], each["trusted"]) == (leader["node"], leader["last_version"])
        and (not each.get("damage") or each["damage"]["state"] == "healed")
        for each in statuses
    )
