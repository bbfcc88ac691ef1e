"""The processes that a shared directory records: which of them have died, and ending those that are left."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec
import psutil

from retinue.cluster import processes
from retinue.cluster import state as cluster_state
from retinue.cluster.local import Cluster
from retinue.cluster.proxy import PROXY, ProxyRecord
from retinue.cluster.sidecars import SUPERVISOR, ProcessRecord
from retinue.cluster.state import NodeRecord
from retinue.embedded import program, shared_node
from retinue.errors import ClusterError


def dead_processes(data_dir: Path) -> list[str]:
    """The names of the nodes and the proxy that have ended, although nobody has stopped them."""
    return [name for name, process in _recorded(data_dir).items() if process is None or not processes.alive(process)]


def stop_store(data_dir: Path) -> None:
    """Stop the proxy and the nodes, also those that a subcommand has started."""
    stop_proxy(data_dir)
    if (cluster := Cluster.load(data_dir)) and not cluster.stopped:
        cluster.stop()


def stop_proxy(data_dir: Path) -> None:
    """Stop the proxy, and keep only the port in its record."""
    PROXY.stop(data_dir)
    _forget_proxy(data_dir)


def stop_leftovers(data_dir: Path) -> None:
    """Stop the store of holders that were killed. Raises `ClusterError` if a cluster of another kind is running."""
    if any(_runs_in_other_directory(process, data_dir) for process in _recorded(data_dir).values() if process):
        _forget_processes(data_dir)
    if not SUPERVISOR.stop(data_dir) and (before := Cluster.load(data_dir)):
        for name in before.names:
            process = before.find_process(name)
            if process and not (processes.has_argument(process, shared_node.__name__) or program.is_orphan(process)):
                raise ClusterError(
                    f"{data_dir} is in use by a running cluster (process {process.pid}) that this program cannot "
                    f"share: stop it, connect to it at {before.url(name)}, or choose another directory."
                )
    stop_store(data_dir)


def _recorded(data_dir: Path) -> dict[str, psutil.Process | None]:
    """The processes of the nodes and the proxy, by name; `None` for one that is gone."""
    state = cluster_state.read(data_dir)
    records = {node.name: (node.pid, node.start_time_s) for node in (state.nodes if state else ())}
    if proxy := PROXY.read(data_dir):
        records[PROXY.name] = (proxy.pid, proxy.started_s)
    return {name: processes.find(pid, started_s) for name, (pid, started_s) in records.items() if pid > 0}


def _runs_in_other_directory(process: psutil.Process, data_dir: Path) -> bool:
    """Whether it is a node of the store from which `data_dir` was copied."""
    with suppress(psutil.Error, OSError):
        arguments = process.cmdline()
        return shared_node.__name__ in arguments and not data_dir.samefile(arguments[-1])
    return False


def _forget_processes(data_dir: Path) -> None:
    SUPERVISOR.write(data_dir, ProcessRecord(0, 0.0))
    _forget_proxy(data_dir)
    if state := cluster_state.read(data_dir):
        nodes = [NodeRecord(node.name, node.port) for node in state.nodes]
        cluster_state.write(data_dir, msgspec.structs.replace(state, nodes=nodes, stopped=True))


def _forget_proxy(data_dir: Path) -> None:
    if (record := PROXY.read(data_dir)) and record.pid:
        PROXY.write(data_dir, ProxyRecord(record.port))
