"""The proxy of a local cluster, as a sidecar. `cli/local_proxy.py` is its program."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable

import msgspec
import psutil

from retinue.cluster import state as cluster_state
from retinue.cluster.sidecars import Sidecar
from retinue.cluster.supervisor import Supervisor

HOST = "127.0.0.1"


class ProxyRecord(msgspec.Struct, frozen=True):
    """How to reach a proxy and find its process."""

    port: int
    pid: int = 0
    """0 if there is no process. With `started_s` it identifies the process; see `processes.find`."""
    started_s: float = 0.0

    def url(self, token: str = "") -> str:
        """The URL for Redis clients, with a token as the password."""
        return f"redis://{f':{token}@' if token else ''}{HOST}:{self.port}/0"


PROXY = Sidecar("proxy", ProxyRecord)


def start_proxy(
    cluster: Supervisor,
    *,
    port: int | None = None,
    is_child: bool = False,
    on_spawn: Callable[[psutil.Process], None] | None = None,
) -> ProxyRecord:
    """Start the cluster's proxy unless it is running. Raises `ClusterError`.

    By default it takes its previous port if that is free, and ends when the cluster is stopped. With `port` it takes
    that port or fails, and ends with this program if it `is_child`, or else after the last holder of the directory.
    """
    command = [sys.executable, "-Pm", "retinue.cli.local_proxy", PROXY.name, str(cluster.data_dir)]
    if port is not None:
        command += [str(port), str(os.getpid() if is_child else 0)]
    with cluster_state.locked(cluster.data_dir):
        return PROXY.start(cluster.data_dir, command, on_spawn)
