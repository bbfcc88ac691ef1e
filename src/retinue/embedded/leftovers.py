"""The processes that a shared directory records: which of them have died, and ending those that are left."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec
import psutil

from retinue.cluster import processes
from retinue.cluster import state as cluster_state
from retinue.cluster.local import Cluster
from retinue.cluster.proxy import PROXY
from retinue.cluster.sidecars import SUPERVISOR
from retinue.cluster.state import NodeRecord
from retinue.embedded import program, shared_node
from retinue.errors import ClusterError
from retinue.settings import PREFIX


def dead_processes(data_dir: Path) -> list[str]:
    """The names of the nodes and the proxy that have ended, although nobody has stopped them."""
    return [name for name, process in _recorded(data_dir).items() if process is None or not processes.alive(process)]


def stop_store(data_dir: Path) -> None:
    """Stop the proxy and the nodes, also those that a subcommand has started."""
    PROXY.stop(data_dir)
    if (cluster := Cluster.load(data_dir)) and not cluster.stopped:
        cluster.stop()


def stop_leftovers(data_dir: Path) -> None:
    """Stop the store of holders that were killed. Raises `ClusterError` if a cluster of another kind is running."""
    if _is_copy(data_dir):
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


def _is_copy(data_dir: Path) -> bool:
    """Whether the directory records processes that run in another one, from which it was copied."""
    recorded = _recorded(data_dir)
    if supervisor := SUPERVISOR.running(data_dir):
        recorded[SUPERVISOR.name] = processes.find(supervisor.pid, supervisor.started_s)
    for name, process in recorded.items():
        with suppress(psutil.Error, OSError, LookupError, ValueError):  # It has ended, or its directory was moved.
            if process is not None and not data_dir.samefile(_directory_of(name, process)):
                return True
    return False


def _directory_of(name: str, process: psutil.Process) -> Path:
    if name in (SUPERVISOR.name, PROXY.name):
        arguments = process.cmdline()
        return Path(arguments[arguments.index(name) + 1])
    return Path(process.environ()[f"{PREFIX}DATA_DIR"]).parent


def _forget_processes(data_dir: Path) -> None:
    SUPERVISOR.clear(data_dir)
    PROXY.clear(data_dir)
    if state := cluster_state.read(data_dir):
        nodes = [NodeRecord(node.name, node.port) for node in state.nodes]
        cluster_state.write(data_dir, msgspec.structs.replace(state, nodes=nodes, stopped=True))
