"""A cluster without a directory: its nodes are children of this program, end with it, and can be reset."""

import shutil
import signal
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import psutil

from retinue.cluster.embedded.control import ControlledCluster
from retinue.cluster.embedded.options import ClusterArguments, worded_as_keywords
from retinue.cluster.embedded.resets import RESET_SIGNAL
from retinue.cluster.local import state as cluster_state
from retinue.cluster.local.held import HeldCluster, temporary_directory
from retinue.cluster.local.proxy import PROXY, ProxyRecord, start_proxy
from retinue.errors import EXIT_DONE, ClusterError
from retinue.plumbing import processes
from retinue.plumbing.ports import release_ports, reserve_ports

_RESET_TIMEOUT_S = 3.0
_INTENDED_EXITS = (EXIT_DONE, -signal.SIGTERM, -signal.SIGKILL, -RESET_SIGNAL, None)
"""The exit codes of a node that was stopped, killed or reset. They are all `None` if the program ignores SIGCHLD."""


class TemporaryCluster(ControlledCluster):
    """The processes, ports and directory of a temporary `LocalCluster`. Closing the stack `cleanup` releases them.

    It takes the ports of a `previous` cluster that has ended, if it can. Raises `SettingsError` and `ClusterError`.
    """

    def __init__(self, options: ClusterArguments, cleanup: ExitStack, previous: TemporaryCluster | None) -> None:
        count = options.nodes or 1
        if options.port:
            ports = options.named_ports(count)
        else:
            ports = reserve_ports(count, options.host, previous.first_ports if previous else ())
            cleanup.callback(release_ports, ports)
        self.first_ports: list[int] = ports
        """The HTTP ports before any change of the members."""
        self.last_proxy_port: int = previous.last_proxy_port if previous else 0
        """The port of the latest proxy; 0 if none was ever started."""
        self._reported: dict[str, psutil.Process | None] = {}
        super().__init__(HeldCluster(temporary_directory(), ports, options.settings, is_temporary=True))
        cleanup.callback(self.nodes.end)
        cleanup.callback(self.close_clients)
        self._cleanup = cleanup.enter_context(ExitStack())
        self._has_proxy_port = False

    def open(self) -> None:
        """Start all nodes, and wait for them."""
        # Ctrl-C cannot interrupt another thread between spawning a process and recording it.
        with worded_as_keywords(), ThreadPoolExecutor(1) as thread:
            thread.submit(self.nodes.launch).result()
        self.wait_until_started()

    @property
    def is_reusable(self) -> bool:
        """Whether `reset` can reuse the processes: the directory exists, and the members have not changed."""
        state = cluster_state.read(self.nodes.data_dir)
        return state is not None and not state.members_changed

    def reset(self, *, keep_clients: bool) -> None:
        """Replace the cluster by a new, empty one. The node processes that still run are reused."""
        self.nodes.check_may_spawn()
        if not keep_clients:
            self.close_clients()
        self._stop_for_reset()
        self.nodes.forget_faults()
        self.nodes.launch()
        # The followers first: a leader whose first call fails tries again only after a pause.
        for names in (self.nodes.names[1:], self.nodes.names[:1]):
            for name in names:
                self.nodes.resume(name)
            self._wait_for_ports(names)
        self._wait_for_all()

    def _stop_for_reset(self) -> None:
        """Make each node shut down while its process stays for reuse (`resets.py`), and remove all data and logs."""
        running = [process for name in self.nodes.names if (process := self.nodes.find_process(name))]
        processes.send(running, signal.SIGCONT)
        processes.send(running, RESET_SIGNAL)
        stuck = processes.wait(running, _RESET_TIMEOUT_S, _is_active)
        processes.send(stuck, signal.SIGKILL)
        processes.wait(stuck, _RESET_TIMEOUT_S)
        for name in self.nodes.names:
            for directory in self.nodes.node_dir(name), *self.nodes.data_dir.glob(f"{name}.aside-*"):
                shutil.rmtree(directory, ignore_errors=True)
            self.nodes.log_file(name).write_bytes(b"")
        (self.nodes.data_dir / PROXY.log_name).write_bytes(b"")

    def unreported_crashes(self) -> list[str]:
        """The nodes that have exited by themselves, and that `exit_failure` has not yet reported."""
        return [
            name
            for name, process in self.nodes.last_spawned.copy().items()
            if name in self.nodes.names
            and process is not self._reported.get(name)
            and _has_crashed(process)
            and not self.nodes.running(name)  # A subcommand may restart it.
        ]

    def exit_failure(self, names: Sequence[str]) -> ClusterError:
        """An error that says why these nodes have exited."""
        for name in names:
            self._reported[name] = self.nodes.last_spawned.get(name)
        return super().exit_failure(names)

    def _start_proxy(self) -> ProxyRecord:
        self.nodes.check_may_spawn("the proxy")
        if not self._has_proxy_port:
            (self.last_proxy_port,) = reserve_ports(1, preferred=[self.last_proxy_port])
            self._has_proxy_port = True
            self._cleanup.callback(release_ports, [self.last_proxy_port])
            self._cleanup.callback(PROXY.stop, self.nodes.data_dir)
        return start_proxy(self.nodes, port=self.last_proxy_port)


def _has_crashed(process: psutil.Process) -> bool:
    with suppress(psutil.TimeoutExpired):
        return process.wait(0) not in _INTENDED_EXITS
    return False


def _is_active(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return processes.alive(process) and process.status() != psutil.STATUS_STOPPED
    return False
