"""The one rule for the processes of a local cluster: they run for as long as their directory wants them.

A directory that programs hold wants its processes until the last hold ends. Any other wants them until it is stopped.
The supervisor, `embedded/supervisor.py`, enforces that for a held directory. It may be killed too, so the other
processes each `watch` the directory: they replace the supervisor while they are wanted, and end when they are not.
"""

import logging
import os
import shutil
import signal
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil

from retinue.cluster.local import holders, owner
from retinue.cluster.local import state as cluster_state
from retinue.cluster.local.proxy import PROXY
from retinue.cluster.local.sidecars import SUPERVISOR, Sidecar
from retinue.cluster.local.supervisor import NODE_PROGRAM, STOP_TIMEOUT_S, Supervisor
from retinue.errors import RetinueError
from retinue.plumbing import processes
from retinue.plumbing.files import directory_id
from retinue.plumbing.interpreter import Installation, has_lost_code
from retinue.plumbing.polling import Polls
from retinue.plumbing.ports import PortClaims

log = logging.getLogger("retinue")

WATCH_POLL_S = 1.0
_RECORD_POLL_S = 0.01


class Lifetime:
    """Decides whether this process should go on. `needs_holders`: whether it was started for a held directory."""

    def __init__(self, data_dir: Path, sidecar: Sidecar[Any] | None = None, *, needs_holders: bool) -> None:
        self._data_dir, self._sidecar, self._needs_holders = data_dir, sidecar, needs_holders
        self._directory_id = directory_id(data_dir)
        owner.accept_signals(data_dir)

    @property
    def has_directory(self) -> bool:
        """Whether the cluster's directory is still at its path: it was not moved, removed or replaced."""
        return bool(self._directory_id) and directory_id(self._data_dir) == self._directory_id

    @property
    def is_replaced(self) -> bool:
        """Whether this process is a sidecar, and the sidecar's record is missing or names another process."""
        if self._sidecar is None:
            return False
        record = self._sidecar.read(self._data_dir)
        return record is None or record.pid != os.getpid()

    def is_wanted(self) -> bool:
        """Whether this process should go on. Raises `ClusterError` and `OSError` if that cannot be known now."""
        if not self.has_directory or self.is_replaced:
            return False
        if self._needs_holders:
            return holders.is_held(self._data_dir)
        state = cluster_state.read(self._data_dir)
        return state is not None and not state.stopped

    def end_when_unwanted(self) -> None:
        """Start a thread that sends this process SIGTERM when it is no longer wanted."""

        def run() -> None:
            watch(self._data_dir, self.is_wanted, threading.Event())
            os.kill(os.getpid(), signal.SIGTERM)

        threading.Thread(target=run, name="lifetime", daemon=True).start()


def watch(data_dir: Path, is_wanted: Callable[[], bool], ended: threading.Event) -> None:
    """Keep a held directory supervised. Returns on `ended`, or when `is_wanted` has been false twice in a row.

    One miss is not enough, because a cluster counts as stopped while its only node restarts.
    """
    misses = 0
    while misses < 2 and not ended.wait(WATCH_POLL_S):
        try:
            misses = 0 if is_wanted() else misses + 1
            if not misses:
                keep_supervised(data_dir, is_outdated)
                owner.hand_over_files(data_dir)
        except (RetinueError, OSError, psutil.Error) as error:  # The next poll tries again.
            log.debug("%s cannot be watched now: %s", data_dir, error)
        processes.reap_children(data_dir)


def keep_supervised(data_dir: Path, is_unfit: Callable[[psutil.Process], bool]) -> None:
    """If the directory is held, replace a supervisor that has died or `is_unfit`. Raises `ClusterError`."""

    def needs_supervisor() -> bool:
        process = SUPERVISOR.process(data_dir)
        return (process is None or is_unfit(process)) and holders.is_held(data_dir)

    if needs_supervisor() and (nodes := Supervisor.load(data_dir)):
        with nodes.locked():
            if needs_supervisor():
                SUPERVISOR.stop(data_dir)
                nodes.start_supervisor(PortClaims())


def is_outdated(process: psutil.Process) -> bool:
    """Whether this program should restart a process of the cluster.

    That is so if the process's code was deleted, or if it runs as root and could now run as the directory's owner.
    """
    return has_lost_code(process) or owner.can_take_over(process)


def has_other_code(process: psutil.Process) -> bool:
    """Whether a process runs on another installation than those that this program would start."""
    own = Installation.own()
    return own.exists and Installation.of(process) != own


def wait_for_record(data_dir: Path, is_recorded: Callable[[], bool]) -> bool:
    """Wait until the parent has recorded this process. Returns false if the parent was killed before that."""
    for _ in Polls(_RECORD_POLL_S):
        if is_recorded() or not holders.is_locked(data_dir / owner.LOCK_FILE):
            break
    return is_recorded()


def recorded_processes(data_dir: Path) -> dict[str, psutil.Process | None]:
    """The nodes and the proxy that nobody has stopped, by name. The process is `None` for one that has died."""
    state = cluster_state.read(data_dir)
    found = {node.name: node.process() for node in (state.nodes if state else ()) if node.pid}
    if (proxy := PROXY.read(data_dir)) and proxy.pid:
        found[PROXY.name] = PROXY.process(data_dir)
    return found


def runs_without_holders(nodes: Supervisor) -> list[str]:
    """The nodes of a cluster that a subcommand has started, and that runs until it is stopped."""
    if SUPERVISOR.running(nodes.data_dir):
        return []
    running = {name: process for name in nodes.names if (process := nodes.find_process(name))}
    return [name for name in running if not processes.has_argument(running[name], NODE_PROGRAM)]


def end_store(data_dir: Path, *, deletes: bool = False) -> None:
    """Stop all processes of a directory that nobody holds. Call this inside `holders.locked`."""
    try:
        PROXY.stop(data_dir)
        if (nodes := Supervisor.load(data_dir)) and not nodes.stopped:
            nodes.stop(timeout_s=0 if deletes else STOP_TIMEOUT_S)
    finally:
        # The supervisor comes last, because it finishes the work if this program is killed.
        if SUPERVISOR.process(data_dir) != psutil.Process():
            SUPERVISOR.stop(data_dir)
        if deletes:
            shutil.rmtree(data_dir, ignore_errors=True)
