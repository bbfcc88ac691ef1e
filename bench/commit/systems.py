"""The compared systems, by default with three synced nodes. `variables` are added to their processes' environment."""

import os
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

import psutil

from bench.commit import floor
from bench.harness.probes import cpu_clock_s
from bench.systems.contract import HOST, started
from bench.systems.proxy_process import POLL_S, START_TIMEOUT_S, own_environment
from retinue.errors import ClusterError
from retinue.lab.targets.engines.valkey import SYNCED, ValkeyServers
from retinue.plumbing import processes
from retinue.plumbing.ports import free_ports

VALKEY, FLOOR = "Valkey", "the floor"
NODES = ("leader", "follower 1", "follower 2")
REPLY_TIMEOUT_S = 30

# This runs on the source of other commits too.
_HOLDER = """
import sys, retinue
with retinue.LocalCluster(nodes=int(sys.argv[3]), directory=sys.argv[1]) as cluster:
    urls = [node.redis_url for node in (cluster.leader, *cluster.followers)]
    print(cluster.leader.url, *([cluster.proxy_url] if sys.argv[2] == "proxy" else []), *urls, flush=True)
    sys.stdin.read()
"""


@dataclass
class Running:
    """A system that runs: the port and the process of each role, and a client's connection."""

    name: str
    ports: dict[str, int]
    pids: dict[str, int]
    client: socket.socket
    http_port: int = 0
    """That of the leader, if it serves HTTP."""

    @property
    def port(self) -> int:
        """The port for writes."""
        return int(self.client.getpeername()[1])

    def cpu_s(self) -> float:
        """The CPU time of its processes."""
        return sum(map(cpu_clock_s, self.pids.values()))

    def check_preloaded(self, library: Path) -> None:
        """Raise `ClusterError` unless all its processes have loaded this library. The loader only warns."""
        for role, pid in self.pids.items():
            if str(library.resolve()) not in Path(f"/proc/{pid}/maps").read_text():
                raise ClusterError(
                    f"The {role} of {self.name} has not loaded {library}: use a dynamically linked program, and a"
                    " checkout without a space or a colon in its path."
                )


def connect(port: int) -> socket.socket:
    """A connection that sends at once. Python's own timeout would add a system call to each read and write."""
    connection = socket.create_connection((HOST, port))
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("2l", REPLY_TIMEOUT_S, 0))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def _await_listener(port: int) -> int:
    """The id of the process that listens on this port. Raises `ClusterError`."""
    deadline_s = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline_s:
        for each in psutil.net_connections("tcp"):
            if each.status == psutil.CONN_LISTEN and each.laddr == (HOST, port) and each.pid:
                return each.pid
        time.sleep(POLL_S)
    raise ClusterError(f"No server has begun to listen on port {port}.")


@contextmanager
def _connected(name: str, ports: Sequence[int], pids: Sequence[int], roles: Sequence[str] = NODES) -> Iterator[Running]:
    with connect(ports[0]) as client:
        yield Running(name, dict(zip(roles, ports, strict=True)), dict(zip(roles, pids, strict=True)), client)


@contextmanager
def running_retinue(
    name: str, source: Path, folder: Path, variables: Mapping[str, str], *, has_proxy: bool, nodes: int = len(NODES)
) -> Iterator[Running]:
    """A `LocalCluster` of the package in `source`. A write waits for a majority of its nodes. Raises `ClusterError`."""
    roles = [*(["proxy"] if has_proxy else []), "leader", *(f"follower {number}" for number in range(1, nodes))]
    command = [sys.executable, "-Pc", _HOLDER, str(folder), "proxy" if has_proxy else "direct", str(nodes)]
    environment = {**own_environment(), **variables, "PYTHONPATH": str(source)}
    holder = subprocess.Popen(
        command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True
    )
    try:
        assert holder.stdout is not None
        ports = [urlsplit(url).port or 0 for url in holder.stdout.readline().split()]
        if not ports:
            raise ClusterError(f"The cluster of {name} has not started: see above. An old commit may lack the proxy.")
        http_port, *ports = ports
        with _connected(name, ports, [_await_listener(port) for port in ports], roles) as system:
            system.http_port = http_port
            yield system
    finally:
        holder.communicate()  # After Ctrl-C, `with Popen` would not wait for the nodes.


@contextmanager
def running_valkey(folder: Path, variables: Mapping[str, str]) -> Iterator[Running]:
    """A primary and two replicas. Raises `ClusterError`."""

    class Servers(ValkeyServers):
        def launch(self, name: str, command: Sequence[str | Path | int]) -> None:
            super().launch(name, ["/usr/bin/env", *[f"{key}={value}" for key, value in variables.items()], *command])

    with (
        started(Servers(2, options=SYNCED, parent=folder)) as servers,
        _connected(VALKEY, servers.ports, [each.pid for each in servers.processes.values()]) as system,
    ):
        yield system


@contextmanager
def running_floor(folder: Path, variables: Mapping[str, str]) -> Iterator[Running]:
    """Three processes of `floor.py`. Raises `ClusterError`."""
    leader, *followers = ports = free_ports(len(NODES))
    pids = {}
    with ExitStack() as stack:
        keeper = processes.Keeper(None)
        stack.callback(keeper.end)
        for port in (*followers, leader):
            arguments = [folder / f"{port}.db", *(ports if port == leader else [port])]
            command = [sys.executable, "-P", floor.__file__, *map(str, arguments)]
            keeper.keep(processes.spawn(command, {**os.environ, **variables}, folder / "floor.log"))
            pids[port] = _await_listener(port)
        yield stack.enter_context(_connected(FLOOR, ports, [pids[port] for port in ports]))
