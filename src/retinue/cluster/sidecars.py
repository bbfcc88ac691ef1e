"""Sidecars: the processes beside the nodes of a local cluster, which are its dashboard, proxy and supervisor.

Each has a log and a record in the cluster's directory. It writes the record once it is ready. The record outlasts the
process, so that the next one can take the same port.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Generic, Protocol, TypeVar

import msgspec
import psutil

from retinue.clock import now_s
from retinue.cluster import processes
from retinue.cluster.logs import read_end
from retinue.decoding import decodable
from retinue.errors import ClusterError
from retinue.files import replace_file

START_TIMEOUT_S = 20.0
STOP_TIMEOUT_S = 5.0
_POLL_S = 0.02


class _Record(Protocol):
    @property
    def pid(self) -> int: ...

    @property
    def started_s(self) -> float: ...


R = TypeVar("R", bound=_Record)


@dataclass(frozen=True)
class Sidecar(Generic[R]):
    """Starts, finds and stops one kind of sidecar, for the cluster in a given directory."""

    name: str
    """The name of its files, and one of the arguments of its process."""
    record_type: type[R]

    @property
    def log_name(self) -> str:
        """The name of the file with its standard error."""
        return f"{self.name}.log"

    def read(self, data_dir: Path) -> R | None:
        """Read the record; `None` if it is missing or unreadable."""
        try:
            return msgspec.json.decode((data_dir / f"{self.name}.json").read_bytes(), type=decodable(self.record_type))
        except (OSError, msgspec.MsgspecError, UnicodeDecodeError):
            return None

    def write(self, data_dir: Path, record: R) -> None:
        """Replace the record atomically. Raises `ClusterError`."""
        file = data_dir / f"{self.name}.json"
        try:
            replace_file(file, msgspec.json.encode(record) + b"\n")
        except OSError as error:
            raise ClusterError(f"{file} cannot be written: {error.strerror}.") from None

    def running(self, data_dir: Path) -> R | None:
        """The record of the process that runs; `None` if none does."""
        record = self.read(data_dir)
        return record if self._process(record) else None

    def start(
        self, data_dir: Path, command: Sequence[str], on_spawn: Callable[[psutil.Process], None] | None = None
    ) -> R:
        """Run `command` unless the sidecar is running, and wait for its record. Raises `ClusterError`."""
        if (found := self.running(data_dir)) is not None:
            return found
        log = data_dir / self.log_name
        try:
            process = processes.spawn(command, os.environ, log)
        except OSError as error:
            raise ClusterError(f"The {self.name} cannot be started: {error.strerror}.") from None
        if on_spawn is not None:
            on_spawn(process)
        deadline = now_s() + START_TIMEOUT_S
        try:
            while (found := self.running(data_dir)) is None:
                if not processes.alive(process) or now_s() > deadline:
                    raise ClusterError(f"The {self.name} did not start: {_last_words(log)}")
                time.sleep(_POLL_S)
        except BaseException:
            processes.terminate([process], 0)  # Without a record, `stop` would not find it.
            raise
        return found

    def stop(self, data_dir: Path) -> bool:
        """Stop the sidecar. Return whether it was running."""
        process = self._process(self.read(data_dir))
        self.clear(data_dir)
        if process is not None:
            processes.terminate([process], STOP_TIMEOUT_S)
        return process is not None

    def kill(self, data_dir: Path) -> None:
        """Crash the sidecar if it is running, and wait until it is gone."""
        process = self._process(self.read(data_dir))
        self.clear(data_dir)
        if process is not None:
            processes.send([process], signal.SIGKILL)
            processes.wait([process], STOP_TIMEOUT_S)

    def clear(self, data_dir: Path) -> None:
        """Take the process out of the record, so that its end does not look like a crash."""
        if (record := self.read(data_dir)) is not None and record.pid:
            with suppress(ClusterError):  # A full disk must not prevent a stop.
                fields = msgspec.to_builtins(record) | {"pid": 0}
                self.write(data_dir, msgspec.convert(fields, decodable(self.record_type)))

    def _process(self, record: R | None) -> psutil.Process | None:
        """The record is untrusted, like the state file, and could name any process."""
        process = processes.find(record.pid, record.started_s) if record is not None and record.pid > 0 else None
        return process if process and processes.alive(process) and processes.has_argument(process, self.name) else None


class ProcessRecord(msgspec.Struct, frozen=True):
    """The record of a sidecar without a port; see `processes.find`."""

    pid: int
    started_s: float


SUPERVISOR = Sidecar("supervisor", ProcessRecord)
"""Only the directory of a `LocalCluster` has one; `embedded/supervisor.py` is its program."""


def _last_words(log: Path) -> str:
    with suppress(OSError, IndexError):
        return read_end(log, 1)[0][-1].strip().removeprefix("retinue: ")
    return f"see {log}"
