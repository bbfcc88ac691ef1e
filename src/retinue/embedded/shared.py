"""The store in a directory, which any number of programs hold open at once.

The first holder starts the nodes, and the last one stops them. If that one is killed, `supervisor.py` does. Each holder
has a thread that replaces a supervisor which has died, so the store recovers even if all its processes are killed.
That thread also sends the holder's simulated network to the nodes that the supervisor has restarted.
"""

from __future__ import annotations

import logging
import multiprocessing
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Self

import psutil

from retinue.cluster import holders, processes
from retinue.cluster import state as cluster_state
from retinue.cluster.local import Cluster
from retinue.cluster.ports import are_free, free_ports, taken_port
from retinue.cluster.proxy import HOST, PROXY, ProxyRecord, start_proxy
from retinue.cluster.sidecars import SUPERVISOR
from retinue.embedded import shared_node
from retinue.embedded.control import ControlledCluster
from retinue.embedded.leftovers import dead_processes, stop_leftovers, stop_store
from retinue.embedded.options import ClusterArguments, worded_as_keywords
from retinue.errors import ClusterError, RetinueError

log = logging.getLogger("retinue")

_WATCH_POLL_S = 1.0


class _HeldCluster(Cluster):
    """Nodes that this program manages only for as long as its hold on their directory exists."""

    hold: holders.Hold | None = None
    """`None` in the supervisor, and after the release."""

    @property
    def is_held(self) -> bool:
        return (hold := self.hold) is not None and hold.file.exists()

    def reload(self) -> None:
        """Raises `ClusterError` if the directory was removed: another store may have taken its place."""
        if self.hold is not None and not self.is_held:
            raise ClusterError(f"{self.data_dir} was removed while this LocalCluster had it open: start a new one.")
        super().reload()


class SharedCluster(ControlledCluster):
    """One holder's view of the store. Raises `SettingsError` and `ClusterError`."""

    nodes: _HeldCluster

    def __init__(self, nodes: _HeldCluster) -> None:
        super().__init__(nodes, shared_node.command(nodes.data_dir))
        self._released = threading.Event()

    # --- opening ---

    @classmethod
    def load(cls, data_dir: Path) -> Self | None:
        """The store in this directory, without a hold on it; `None` if there is none."""
        nodes = _HeldCluster.load(data_dir)
        return cls(nodes) if nodes else None

    @classmethod
    def open(cls, data_dir: Path, options: ClusterArguments) -> Self:
        """Hold the directory, and start the store unless another program has."""
        with worded_as_keywords(), holders.locked(data_dir):
            pids = holders.remaining(data_dir)
            if running := _HeldCluster.load(data_dir) if pids else None:
                options.check_agreement(running, pids)
            else:
                stop_leftovers(data_dir)
            cluster = cls(running or _HeldCluster(data_dir, _ports(data_dir, options), options.settings))
            cluster.nodes.hold = holders.Hold(data_dir)
            try:
                if running is None or running.stopped:
                    cluster.nodes.launch()
                cluster._start_supervisor()
                if running is None:
                    cluster.wait_until_started()
            except BaseException:
                cluster._close(with_children=True)
                raise
        try:
            threading.Thread(target=cluster._watch, name="retinue.LocalCluster", daemon=True).start()
            if running is not None:
                cluster._wait_until_serving()
        except BaseException:
            cluster.end()
            raise
        return cluster

    def _wait_until_serving(self) -> None:
        """A node may be restarting. But one that a test has stopped or paused stays so, and may be needed."""
        state = cluster_state.read(self.nodes.data_dir)
        if state and all(
            node.pid and not self.nodes.paused(node.name) for node in state.nodes if node.name in self.nodes.names
        ):
            self.wait_for_serving_leader()

    def _start_supervisor(self) -> None:
        command = [sys.executable, "-Pm", "retinue.embedded.supervisor", SUPERVISOR.name, str(self.nodes.data_dir)]
        SUPERVISOR.start(self.nodes.data_dir, command, self.nodes.adopt)

    def _watch(self) -> None:
        """Replace a dead supervisor, and reap the processes that this program has started, also after `end`."""
        while not self._released.wait(_WATCH_POLL_S):
            self._reap()
            with suppress(RetinueError, OSError, psutil.Error):  # The next poll tries again.
                if SUPERVISOR.running(self.nodes.data_dir) is None and self.nodes.is_held:
                    with holders.locked(self.nodes.data_dir):
                        if self.nodes.is_held:
                            self._start_supervisor()
                self._restore_network()
        while self._reap():
            threading.Event().wait(_WATCH_POLL_S)  # The application's tests may patch `time.sleep`.

    def _reap(self) -> bool:
        """Forget the children that have exited, and return whether there are others."""
        for key, child in self.nodes.children.copy().items():
            if not processes.alive(child):
                del self.nodes.children[key]
        return bool(self.nodes.children)

    # --- the simulated network ---

    def pause_node(self, name: str) -> None:
        """Pause a node, but not during a request of `_watch`, which would then keep the lock until its timeout."""
        self.nodes.process(name)  # It raises if the directory was removed, which the lock would create again.
        with holders.locked(self.nodes.data_dir):
            super().pause_node(name)

    def _restore_network(self) -> None:
        if self.nodes.is_held and (self._partitions or self._network or self.held_back):
            restarted = [name for name in self._awake() if self._informed.get(name) != self.nodes.find_process(name)]
            self._send_network([name for name in restarted if not self.nodes.health.why_not_listening(name)])

    def _send_network(self, names: Sequence[str]) -> None:
        """Wait for nodes that are restarting. The lock keeps `_watch` from sending an older network after a newer."""

        def awake() -> list[str]:
            return [name for name in self._awake() if name in names]

        if names and self._network_settings:
            self._wait(lambda: next(filter(None, map(self.nodes.health.why_not_listening, awake())), ""), names)
            with holders.locked(self.nodes.data_dir):
                super()._send_network(awake())

    # --- closing ---

    def end(self, *, is_exiting: bool = False) -> None:
        """Release the directory, and stop the store if no other program holds it.

        Forked children keep the hold of a program that `is_exiting`.
        """
        self.close_clients()
        with_children = not is_exiting or (self.nodes.hold is not None and _will_end_children(self.nodes.hold))
        try:
            if self.nodes.is_held:
                with holders.locked(self.nodes.data_dir):
                    self._close(with_children=with_children)
            else:  # The directory was removed, with the records of the processes.
                processes.terminate(list(self.nodes.children.copy().values()), 0)
        finally:
            self._release(with_children=with_children)

    @property
    def has_ended(self) -> bool:
        """Whether this program has released the directory."""
        return self._released.is_set()

    def _close(self, *, with_children: bool) -> None:
        self._release(with_children=with_children)
        if not holders.remaining(self.nodes.data_dir):
            SUPERVISOR.stop(self.nodes.data_dir)
            stop_store(self.nodes.data_dir)

    def _release(self, *, with_children: bool) -> None:
        hold, self.nodes.hold = self.nodes.hold, None
        if hold is not None:
            hold.release(with_children=with_children)
        self._released.set()

    # --- restarts, for the supervisor ---

    def restart_node(self, name: str) -> bool:
        """Start a node that has died. Returns false if another program has stopped or started it meanwhile."""
        with self.nodes.locked():
            return name in dead_processes(self.nodes.data_dir) and bool(self.nodes.spawn_missing([name]))

    def restart_proxy(self) -> bool:
        """Like `restart_node`, for the proxy."""
        if has_died := PROXY.name in dead_processes(self.nodes.data_dir):
            self._start_proxy()
        return has_died

    def _start_proxy(self) -> ProxyRecord:
        previous = PROXY.read(self.nodes.data_dir)
        if previous is not None and taken_port(HOST, [previous.port]) is None:
            port = previous.port
        elif running := PROXY.running(self.nodes.data_dir):
            return running
        else:
            (port,) = free_ports(1)
            if previous is not None:
                log.warning(
                    "Port %d is in use, so the proxy of %s moves to %d.", previous.port, self.nodes.data_dir, port
                )
        return start_proxy(self.nodes, port=port, on_spawn=self.nodes.adopt)


def _will_end_children(hold: holders.Hold) -> bool:
    """Whether `multiprocessing` ends all children that share the hold at the exit, as it does those of a pool."""
    daemons = {child.pid for child in multiprocessing.active_children() if child.daemon}
    return bool(daemons) and daemons.issuperset(hold.sharing_children())


def _ports(data_dir: Path, options: ClusterArguments) -> list[int]:
    """The ports that the arguments name, else those of the last start if they are free, else new ones."""
    count = options.checked_node_count()
    if options.port:
        return options.named_ports(count)
    state = cluster_state.read(data_dir)
    previous = [node.port for node in state.nodes] if state and len(state.nodes) == count else []
    # After a change of the members, the data fixes their ports.
    if previous and ((state and state.members_changed) or are_free(options.host, previous)):
        return previous
    ports = free_ports(count, options.host)
    if previous:
        log.warning("A port of the store in %s is in use, so it moves from %d to %d.", data_dir, previous[0], ports[0])
    return ports
