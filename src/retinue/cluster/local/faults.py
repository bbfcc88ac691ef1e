"""Fault injection in a local cluster."""

from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path

import psutil

from retinue.cluster.local import holders
from retinue.cluster.local.health import Health
from retinue.cluster.local.supervisor import STOP_TIMEOUT_S, Supervisor
from retinue.plumbing import processes


class FaultInjection:
    """Kills, pauses, wipes and partitions nodes."""

    def __init__(self, supervisor: Supervisor, health: Health) -> None:
        self._supervisor = supervisor
        self._health = health

    def kill(self, name: str) -> None:
        """Kill a node with SIGKILL. It stays down until it is started."""
        supervisor = self._supervisor
        # The supervising program of a shared directory restarts a node unless its record is cleared.
        is_supervised = holders.is_held(supervisor.data_dir) and not holders.is_temporary(supervisor.data_dir)
        with supervisor.locked() if is_supervised else nullcontext():
            process = supervisor.process(name)
            process.kill()
            processes.wait([process], STOP_TIMEOUT_S)
            if is_supervised:
                supervisor.write_state({name: None}, stopped=False)

    def pause(self, name: str) -> None:
        """Pause a node with SIGSTOP: its connections stay open, but it does not respond."""
        self._supervisor.process(name).suspend()

    def resume(self, name: str) -> None:
        """Resume a paused node."""
        self._supervisor.process(name).resume()

    def paused(self, name: str) -> bool:
        """Whether a node is paused."""
        process = self._supervisor.find_process(name)
        return process is not None and process.status() == psutil.STATUS_STOPPED

    def wipe(self, name: str) -> Path:
        """Start a node with an empty data directory, so that it replicates everything from the leader.

        The old directory is renamed, because it may hold the only replica of a write. Returns its new path.
        """
        supervisor = self._supervisor
        with supervisor.locked():
            process = supervisor.find_process(name)
            if process is not None:
                supervisor.terminate({name: process})
            aside = supervisor.set_aside(name)
            supervisor.spawn_missing([name])
        return aside

    def cut_off(self, name: str, others: Sequence[str] | None = None) -> None:
        """Partition this node from `others` (default: all). An empty list restores its links."""
        cut = [other for other in self._supervisor.names if other != name] if others is None else list(others)
        self._health.request(name, "PATCH", "/config", {"cut": cut}).checked()

    def heal(self, name: str) -> None:
        """Undo `cut_off`."""
        self.cut_off(name, [])
