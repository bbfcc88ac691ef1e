"""Dashboard process of a local cluster: start, find and stop it.

Its record file is next to that of the nodes. It keeps the port and the token across restarts, so that an open page
reconnects.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

import msgspec

from retinue.cluster import processes
from retinue.cluster.logs import read_end
from retinue.errors import ClusterError
from retinue.files import replace_file

RECORD_FILE = "dashboard.json"
LOG_FILE = "dashboard.log"
START_TIMEOUT_S = 20.0
STOP_TIMEOUT_S = 5.0
_POLL_S = 0.02


class DashboardRecord(msgspec.Struct, frozen=True):
    """The contents of `RECORD_FILE`: how to reach a dashboard and find its process."""

    port: int
    token: str
    pid: int = 0
    """0 if there is no process. With `started_s` it identifies the process; see `processes.find`."""
    started_s: float = 0.0
    allow_faults: bool = False
    """The page may perform actions on the nodes."""

    @property
    def address(self) -> str:
        """The URL to open. The token is in the fragment, which browsers do not send."""
        return f"http://127.0.0.1:{self.port}/#token={self.token}"


def read(data_dir: Path) -> DashboardRecord | None:
    """Read the record in this directory; `None` if it is missing or unreadable."""
    try:
        return msgspec.json.decode((data_dir / RECORD_FILE).read_bytes(), type=DashboardRecord)
    except (OSError, msgspec.MsgspecError):
        return None


def write(data_dir: Path, record: DashboardRecord) -> None:
    """Replace the record atomically. Raises `ClusterError`."""
    try:
        replace_file(data_dir / RECORD_FILE, msgspec.json.encode(record) + b"\n")
    except OSError as error:
        raise ClusterError(f"{data_dir / RECORD_FILE} cannot be written: {error.strerror}.") from None


def running(data_dir: Path) -> DashboardRecord | None:
    """The dashboard that runs for the cluster in this directory; `None` if none does."""
    record = read(data_dir)
    process = processes.find(record.pid, record.started_s) if record is not None and record.pid else None
    if process is None or not processes.has_argument(process, "dashboard") or not processes.alive(process):
        return None
    return record


def start(data_dir: Path) -> DashboardRecord:
    """Start a dashboard with `--allow-faults`, unless one is running. Raises `ClusterError`."""
    if (found := running(data_dir)) is not None:
        return found
    command = [*processes.RETINUE, "dashboard", "--data-dir", str(data_dir), "--allow-faults"]
    log = data_dir / LOG_FILE
    try:
        process = processes.spawn(command, os.environ, log)
    except OSError as error:
        raise ClusterError(f"The dashboard cannot be started: {error.strerror}.") from None
    deadline = time.monotonic() + START_TIMEOUT_S
    while (found := running(data_dir)) is None:
        if not processes.alive(process) or time.monotonic() > deadline:
            lines, _ = read_end(log, 1)
            why = lines[-1].strip().removeprefix("retinue: ") if lines else f"see {log}"
            raise ClusterError(f"The dashboard did not start: {why}")
        time.sleep(_POLL_S)
    return found


def stop(data_dir: Path) -> bool:
    """Stop the dashboard. Return whether one was running."""
    record = running(data_dir)
    process = processes.find(record.pid, record.started_s) if record is not None else None
    if process is None:
        return False
    processes.terminate([process], STOP_TIMEOUT_S)
    return True
