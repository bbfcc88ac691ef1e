"""The state file of a local cluster: its settings, its nodes and their processes."""

from __future__ import annotations

import itertools
import logging
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from retinue.decoding import decodable
from retinue.errors import ClusterError, SettingsError
from retinue.files import PRIVATE, make_directory, replace_file

log = logging.getLogger("retinue")

STATE_FILE = "cluster.json"
LOCK_FILE = "cluster.lock"
_LOCK_POLL_S, _QUIET_POLLS = 0.01, 3000


class NodeRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """One node in the state file."""

    name: str
    port: int
    """The HTTP port."""
    pid: int = 0
    """0 if it has no process."""
    started_s: float = 0.0
    """The start time of the process; see `processes.find`."""
    started: str = ""
    """The first release's form of `started_s`: "boot id/clock ticks"."""

    @property
    def start_time_s(self) -> float:
        """The start time of the process, in seconds since boot."""
        ticks = self.started.rpartition("/")[2]
        return round(int(ticks) / os.sysconf("SC_CLK_TCK"), 2) if ticks.isdecimal() else self.started_s


class ClusterState(msgspec.Struct, frozen=True):
    """The content of the state file."""

    settings: dict[str, str]
    """The settings that all nodes share."""
    nodes: list[NodeRecord]
    stopped: bool = False
    """Whether the last operation stopped all nodes."""
    members_changed: bool = False
    """Whether the nodes differ from the founders. Their data then fixes their names and ports."""
    joining: str = ""
    """The node of an unfinished `member add`, which may or may not become a member."""
    labels: dict[str, str] = {}
    """The operator's names of nodes, where they have one."""

    def record(self, name: str) -> NodeRecord | None:
        """The record of a node."""
        return next((record for record in self.nodes if record.name == name), None)


def read(data_dir: Path) -> ClusterState | None:
    """The state of the cluster in this directory; `None` if there is none. Raises `ClusterError` for a damaged file."""
    file = data_dir / STATE_FILE
    try:
        return msgspec.json.decode(file.read_bytes(), type=decodable(ClusterState))
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise ClusterError(
            f"{file} cannot be read ({error}): remove it once no node of this cluster is running."
        ) from None


def write(data_dir: Path, state: ClusterState) -> None:
    """Replace the state file atomically. Raises `ClusterError`."""
    try:
        replace_file(data_dir / STATE_FILE, msgspec.json.format(msgspec.json.encode(state), indent=2) + b"\n")
    except OSError as error:
        raise ClusterError(f"{data_dir / STATE_FILE} cannot be written: {error.strerror}.") from None


@contextmanager
def locked(data_dir: Path, name: str = LOCK_FILE) -> Iterator[None]:
    """Hold the lock that lets one program at a time start and stop nodes. Creates the directory."""
    import fcntl  # not at the top, because the command imports this module on Windows too

    try:
        make_directory(data_dir)
        (data_dir / name).touch(PRIVATE)
        lock = (data_dir / name).open("a", encoding="ascii")
    except OSError as error:
        message = f"DATA_DIR={data_dir} cannot be used ({error.strerror})"
        raise SettingsError(f"{message}: choose a writable directory.") from None
    with lock:
        for polls in itertools.count():  # Blocking would stop all greenlets of gevent, also the one that has the lock.
            with suppress(BlockingIOError):
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            if polls == _QUIET_POLLS:
                log.warning(
                    "Waiting for %s: another program is starting or stopping nodes, or is suspended.", lock.name
                )
            time.sleep(_LOCK_POLL_S)
        try:
            yield
        finally:
            fcntl.flock(lock, fcntl.LOCK_UN)  # Another thread may have forked a child, which shares the lock.
