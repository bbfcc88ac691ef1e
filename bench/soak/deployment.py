"""The processes of a soak: three nodes with TLS and tokens, and a proxy.

No process is ever restarted, because a restart would hide what it has leaked. A failover is either a transfer of the
leadership, or a pause of the leader until the others have elected a new one.
"""

import math
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from bench.soak.growth import Usage
from bench.systems.proxy_process import running_proxy
from retinue.client.cluster_url import ClusterUrl
from retinue.cluster.local.cluster import Cluster
from retinue.errors import ClusterError, RetinueError
from retinue.node.storage.wal import size_of
from retinue.plumbing import processes
from retinue.plumbing.ports import free_ports
from retinue.plumbing.tls.identity import ca_hash

NODES = 3
TIMEOUT_S, POLL_S = 60.0, 0.05
MIB = 1 << 20

SETTLE_S = 3.0
"""The pause between an election and a transfer. Clients would otherwise see both as one long outage."""


class Deployment:
    """A running cluster and its proxy. They end with `stack`."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder, self.keeper = folder, processes.Keeper(None)
        stack.callback(self.keeper.end)
        settings = {"tls": "true", "require_token": "true", "forward_writes": "true", "write_quorum": "1"}
        self.cluster = cluster = stack.enter_context(Cluster(folder / "cluster", free_ports(NODES), settings))
        cluster.token = cluster.admin_token
        self._nodes = {name: cluster.process(name) for name in cluster.names}
        for process in self._nodes.values():
            self.keeper.keep(process)
        self.leader, self.lost_leaderships = cluster.names[0], 0
        self.failover_began_s = self.failover_ended_s = -math.inf
        """The times of the last failover, by `time.monotonic`. Its end is infinite while it lasts."""
        self.token = self._new_token("write")
        assert cluster.ca_file is not None
        self.ca_file = cluster.ca_file
        urls, ca = tuple(map(cluster.url, cluster.names)), ca_hash(self.ca_file.read_text())
        url = ClusterUrl(urls, self._new_token("read"), (ca,)).with_token()
        proxy = stack.enter_context(running_proxy(url, folder / "proxy.log"))
        self.proxy_url = proxy.url(self.token, 0)
        self._processes = {f"node {number}": each for number, each in enumerate(self._nodes.values(), 1)}
        self._processes["proxy"] = proxy.process

    def usage(self) -> Usage:
        """What each process uses now. Disk is the size of the files in a node's directory."""
        usage: Usage = {
            name: {"memory": _own_bytes(each) / MIB, "descriptors": each.num_fds(), "threads": each.num_threads()}
            for name, each in self._processes.items()
        }
        for resources, name in zip(usage.values(), self._nodes, strict=False):
            resources["disk"] = sum(map(size_of, self.cluster.node_dir(name).iterdir())) / MIB
        return usage

    def cpu_s(self) -> dict[str, float]:
        """The CPU time of each process so far."""
        return {name: sum(each.cpu_times()[:2]) for name, each in self._processes.items()}

    def fail_over(self, *, is_planned: bool) -> None:
        """Make the next node the leader. If an election chooses the other one, a transfer follows."""
        names, old = self.cluster.names, self.leader
        new = names[(names.index(old) + 1) % NODES]
        self.failover_began_s, self.failover_ended_s = time.monotonic(), math.inf
        if not is_planned:
            self.cluster.pause(old)
            try:
                _wait(lambda: any(self._leads(name) for name in names if name != old), "An election")
            finally:
                self.cluster.resume(old)
            time.sleep(SETTLE_S)
        self._transfer(new)

    def keep_leader(self) -> None:
        """Undo an election that a stall of the machine has caused, so that all nodes lead for the same time."""
        try:
            role = self._request(self.leader, "GET", "/status")["role"]
        except RetinueError:
            return  # The next call asks again.
        if role != "leader":
            self.lost_leaderships += 1
            self.failover_began_s, self.failover_ended_s = time.monotonic(), math.inf
            self._transfer(self.leader)

    def _transfer(self, new: str) -> None:
        _wait(lambda: self._leads(new) or self._request(new, "POST", "/promote", {}), "A transfer")
        self.leader, self.failover_ended_s = new, time.monotonic()

    def _leads(self, name: str) -> bool:
        return bool(self._request(name, "GET", "/status")["writable"])

    def _new_token(self, role: str) -> str:
        return str(self._request(self.leader, "POST", "/tokens", {"role": role, "name": role})["token"])

    def _request(self, name: str, method: str, path: str, body: object = None) -> dict[str, Any]:
        return self.cluster.request(name, method, path, body, TIMEOUT_S).checked().json_object


def _own_bytes(process: psutil.Process) -> int:
    """The resident memory, without the pages of files such as libraries. They would make any growth look smaller."""
    memory = process.memory_info()
    return int(memory.rss - getattr(memory, "shared", 0))


def _wait(condition: Callable[[], object], what: str) -> None:
    deadline_s = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline_s:
        with suppress(RetinueError):
            if condition():
                return
        time.sleep(POLL_S)
    raise ClusterError(f"{what} has not succeeded within {TIMEOUT_S:g} s.")


@contextmanager
def deployed(folder: Path) -> Iterator[Deployment]:
    """A deployment that ends with the block, or with this program."""
    with ExitStack() as stack:
        yield Deployment(folder, stack)
