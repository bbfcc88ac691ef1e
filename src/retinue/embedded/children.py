"""A local cluster whose nodes are child processes, and end with this program."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, TypeVar
from weakref import WeakSet

import psutil

from retinue.client.blocking import Client, call
from retinue.client.exchange import Request, Response
from retinue.cluster import processes
from retinue.cluster import state as cluster_state
from retinue.cluster.health import HEALTH_TIMEOUT_S
from retinue.cluster.local import Cluster
from retinue.cluster.logs import read_end
from retinue.cluster.owned import OwnedCluster, temporary_directory
from retinue.cluster.ports import release_ports, reserve_ports
from retinue.cluster.proxy import PROXY, start_proxy
from retinue.embedded import program
from retinue.embedded.options import ClusterArguments
from retinue.errors import EXIT_DONE, ClusterError
from retinue.settings import PREFIX, RESP_PORT_OFFSET

_RESET_TIMEOUT_S = 3.0
_INTENDED_EXITS = (EXIT_DONE, -signal.SIGTERM, -signal.SIGKILL, -program.RESET_SIGNAL, None)
"""The exit codes of a node that was stopped, killed or reset. They are all `None` if the program ignores SIGCHLD."""

T = TypeVar("T")


class _ClusterClient(Client):
    """A client that ends with its cluster, and leaves no connection open after `node.client().get(key)`."""

    has_ended = False

    def _run(self, steps: Generator[Any, Any, T], send: Callable[[Any], object] | None = None) -> T:
        return super()._run(steps, send or self._send)

    def _send(self, request: Request) -> Response:
        if self.has_ended:  # A retry would reach the next cluster on these ports.
            raise ClusterError("The LocalCluster of this client was stopped or reset: ask it for a new client.")
        return self._connections.send(request)

    def __del__(self) -> None:
        if hasattr(self, "_connections"):  # not after bad arguments
            self.close()


class ChildCluster(OwnedCluster):
    """The processes, ports and directory of a `LocalCluster`. `cleanup` gives them back.

    Raises `SettingsError` and `ClusterError`.
    """

    def __init__(self, options: ClusterArguments, cleanup: ExitStack) -> None:
        count = options.checked_node_count()
        if options.port:
            ports = list(range(options.port, options.port + count))
        else:
            ports = reserve_ports(count, options.settings.get("host", "127.0.0.1"))
            cleanup.callback(release_ports, ports)
        self._unreported: dict[str, psutil.Process] = {}
        place = options.directory or temporary_directory()
        super().__init__(place, ports, options.settings, is_temporary=options.directory is None)
        cleanup.callback(self.end)
        self._clients: WeakSet[_ClusterClient] = WeakSet()
        cleanup.callback(self.close_clients)
        self._cleanup = cleanup.enter_context(ExitStack())
        self._proxy_port = 0

    @property
    def credentials(self) -> dict[str, Any]:
        """The token and CA of a client. Those in the environment belong to another cluster."""
        return {"token": self.admin_token, "ca": self.ca_file or ""}

    def request(
        self, name: str, method: str, path: str, body: object = None, timeout_s: float = HEALTH_TIMEOUT_S
    ) -> Response:
        """Send one HTTP request to a node."""
        return call(self.url(name), method, path, body, timeout_s=timeout_s, **self.credentials)

    def client(self, names: Sequence[str], options: Mapping[str, Any]) -> Client:
        """A new client of these nodes."""
        client = _ClusterClient([self.url(name) for name in names], **{**self.credentials, **options})
        self._clients.add(client)
        return client

    def close_clients(self) -> None:
        """Close the clients that `client` has made."""
        while self._clients:
            client = self._clients.pop()
            client.has_ended = True
            client.close()

    def redis_port(self, name: str) -> int:
        """A node's port of the Redis protocol; 0 if that is off."""
        return self._ports[name] - RESP_PORT_OFFSET if self._leader_settings.resp else 0

    def proxy_url(self) -> str:
        """The URL of the proxy, which is started unless it runs."""
        if not self._leader_settings.resp:
            raise ClusterError("A proxy needs nodes that serve the Redis protocol: pass resp=True to LocalCluster.")
        if (record := PROXY.running(self.data_dir)) is None:
            self.check_owner("the proxy")
            if not self._proxy_port:
                (self._proxy_port,) = reserve_ports(1)
                self._cleanup.callback(release_ports, [self._proxy_port])
                self._cleanup.callback(PROXY.stop, self.data_dir)
            record = start_proxy(self, child_port=self._proxy_port)
        return record.url(self.admin_token)

    def launch_all(self) -> None:
        """Start the processes. Raises `ClusterError` if the directory has running nodes already."""
        with self._locked():
            before = Cluster.load(self.data_dir) or self
            others = [process for name in before.names if (process := before._process(name))]
            processes.terminate(list(filter(program.is_orphan, others)), 0)  # Its watchdog may not have acted yet.
            if others := list(filter(processes.alive, others)):
                raise ClusterError(
                    f"{self.data_dir} is in use by a running cluster (process {others[0].pid}): stop it, connect to it "
                    f"at {before.url(before.names[0])}, or choose another directory."
                )
            PROXY.stop(self.data_dir)  # that of an earlier program, which may not have noticed its end yet
            self._launch(None)

    @property
    def is_reusable(self) -> bool:
        """Whether its directory still describes the nodes that it began with."""
        state = cluster_state.read(self.data_dir)
        return state is not None and not state.members_changed

    def stop_for_reset(self) -> None:
        """Stop all nodes, but not their processes, and remove all data and logs. See `program`."""
        running = [process for name in self.names if (process := self._process(name))]
        processes.send(running, signal.SIGCONT)
        processes.send(running, program.RESET_SIGNAL)
        stuck = processes.wait(running, _RESET_TIMEOUT_S, _is_active)
        processes.send(stuck, signal.SIGKILL)
        processes.wait(stuck, _RESET_TIMEOUT_S)
        for name in self.names:
            shutil.rmtree(self.node_dir(name), ignore_errors=True)
            self.log_file(name).write_bytes(b"")
        (self.data_dir / PROXY.log_name).write_bytes(b"")

    def log(self, name: str, lines: int = 40) -> str:
        """The last lines of a node's log."""
        return _last_lines(self.log_file(name), lines)

    def proxy_log(self, lines: int) -> str:
        """The last lines of the proxy's log."""
        return _last_lines(self.data_dir / PROXY.log_name, lines)

    def kill_proxy(self) -> None:
        """Crash the proxy, if it runs."""
        PROXY.kill(self.data_dir)

    def failure(self, message: str, names: Sequence[str]) -> ClusterError:
        """An error with the logs of these nodes."""
        return ClusterError("\n\n".join([message, *(f"Log of {name}:\n{self.log(name)}" for name in names)]))

    def unreported_crashes(self) -> list[str]:
        """The nodes that have exited by themselves, and were in no `exit_failure` since."""
        return [
            name
            for name, process in self._unreported.copy().items()
            if name in self.names and _has_crashed(process) and not self.running(name)  # A subcommand may restart it.
        ]

    def exit_failure(self, names: Sequence[str]) -> ClusterError:
        """An error that says why these nodes have exited."""
        for name in names:
            self._unreported.pop(name, None)
        return self.failure(f"{names[0]} has exited: {self.last_words(names[0]).removeprefix('retinue: ')}", names)

    def _command(self) -> list[str]:
        return program.command()

    def _environment(self, name: str) -> dict[str, str]:
        """Name the Redis port, so that a node refuses to start if another program has it: tests would write there."""
        environment = super()._environment(name)
        return environment | {f"{PREFIX}RESP_PORT": str(port)} if (port := self.redis_port(name)) else environment

    def _spawn(self, name: str) -> psutil.Process:
        process = self._unreported[name] = super()._spawn(name)
        return process


def _last_lines(log: Path, count: int) -> str:
    try:
        return "\n".join(read_end(log, count)[0])
    except OSError:
        return ""


def _has_crashed(process: psutil.Process) -> bool:
    with suppress(psutil.TimeoutExpired):
        return process.wait(0) not in _INTENDED_EXITS
    return False


def _is_active(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return processes.alive(process) and process.status() != psutil.STATUS_STOPPED
    return False
