"""The state file of a local cluster: its settings, its nodes and their processes."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from retinue.errors import ClusterError, SettingsError

STATE_FILE = "cluster.json"
LOCK_FILE = "cluster.lock"
_DIRECTORY_MODE, _FILE_MODE = 0o700, 0o600


class NodeRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """One node: its name, its HTTP port, and the process that runs it (`pid` 0: none), see `processes.find`.

    The first release wrote `started`, as "boot id/clock ticks", in place of `started_s`.
    """

    name: str
    port: int
    pid: int = 0
    started_s: float = 0.0
    started: str = ""

    @property
    def start_time_s(self) -> float:
        """When the process started, in seconds since the machine did."""
        ticks = self.started.rpartition("/")[2]
        return round(int(ticks) / os.sysconf("SC_CLK_TCK"), 2) if ticks.isdecimal() else self.started_s


class ClusterState(msgspec.Struct, frozen=True):
    """The settings that all nodes share, and the nodes. `stopped`: the last thing done was to stop all of them."""

    settings: dict[str, str]
    nodes: list[NodeRecord]
    stopped: bool = False

    def record(self, name: str) -> NodeRecord | None:
        """The record of a node."""
        return next((record for record in self.nodes if record.name == name), None)


def read(data_dir: Path) -> ClusterState | None:
    """The state of the cluster in this directory; `None` if there is none. Raises `ClusterError` for a damaged file."""
    file = data_dir / STATE_FILE
    try:
        return msgspec.json.decode(file.read_bytes(), type=ClusterState)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise ClusterError(f"{file} cannot be read ({error}): remove it once no node of this cluster runs.") from None


def write(data_dir: Path, state: ClusterState) -> None:
    """Replace the state file in one step. Raises `ClusterError`."""
    temporary = data_dir / f"{STATE_FILE}.new"
    try:
        temporary.touch(_FILE_MODE)
        temporary.write_bytes(msgspec.json.format(msgspec.json.encode(state), indent=2) + b"\n")
        temporary.replace(data_dir / STATE_FILE)
    except OSError as error:
        raise ClusterError(f"{data_dir / STATE_FILE} cannot be written: {error.strerror}.") from None


@contextmanager
def locked(data_dir: Path) -> Iterator[None]:
    """Let one program at a time start and stop nodes. Makes the directory."""
    try:
        data_dir.mkdir(_DIRECTORY_MODE, parents=True, exist_ok=True)
        (data_dir / LOCK_FILE).touch(_FILE_MODE)
        lock = (data_dir / LOCK_FILE).open("a", encoding="ascii")
    except OSError as error:
        why = f"DATA_DIR={data_dir} is not possible ({error.strerror})"
        raise SettingsError(f"{why}: name a directory that you may write to.") from None
    with lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
