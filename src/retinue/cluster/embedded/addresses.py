"""The choice of ports for a `LocalCluster` with a directory.

A store keeps its ports while they are free, and never takes those of another store.
"""

import logging
from collections.abc import Collection
from pathlib import Path

from msgspec.structs import replace

from retinue.cluster.embedded.options import ClusterArguments
from retinue.cluster.local import holders, lifetime, network
from retinue.cluster.local import state as cluster_state
from retinue.cluster.local.proxy import HOST, PROXY, ProxyRecord, start_proxy
from retinue.cluster.local.sidecars import SUPERVISOR
from retinue.cluster.local.state import Application
from retinue.cluster.local.supervisor import Supervisor
from retinue.errors import ClusterError, SettingsError
from retinue.plumbing.ports import are_free, free_ports, taken_port

log = logging.getLogger("retinue")

_ATTEMPTS = 5


def choose_ports(data_dir: Path, options: ClusterArguments) -> list[int]:
    """The ports that the arguments name, else the directory's own if they are free, else new ones."""
    count, state = options.checked_node_count(), cluster_state.read(data_dir)
    nodes = state.nodes if state and len(state.nodes) == count else []
    own = state.own_ports if state else {}
    kept = {node.name: own[node.name] for node in nodes if node.name in own}
    if options.port:
        # After a change of the members, their ports need not be consecutive.
        is_kept = state and state.members_changed and len(kept) == count
        return list(kept.values()) if is_kept else options.named_ports(count)
    if not are_free(options.host, list(kept.values())):
        kept = {}
    added = iter(new_ports(count - len(kept), options.host, {*own.values(), *(node.port for node in nodes)}))
    return [kept.get(node.name) or next(added) for node in nodes] or list(added)


def new_ports(count: int, host: str, avoided: Collection[int]) -> list[int]:
    """Return `count` free ports, none of them among `avoided`.

    A copied directory must avoid the ports of its original, which are free while the original is closed.
    """
    found = free_ports(count + len(avoided), host, at_random=True) if count else []
    return [port for port in found if port not in avoided][:count]


def launch(nodes: Supervisor, options: ClusterArguments, application: Application) -> None:
    """Start all nodes, on other ports if another directory claims the chosen ones first."""
    with nodes.locked():
        state = cluster_state.read(nodes.data_dir)
        if state and not state.own_ports:
            PROXY.forget(nodes.data_dir)
        nodes.new_application = application
        for attempt in range(1, _ATTEMPTS + 1):
            nodes.port_by_name = dict(zip(nodes.names, choose_ports(nodes.data_dir, options), strict=True))
            try:
                nodes.spawn_missing(None)
                break
            except SettingsError as error:
                if options.port or "taken_port" not in error.fields or attempt == _ATTEMPTS:
                    raise
    previous = state.own_ports.get(nodes.names[0]) if state else None
    if previous not in (None, nodes.ports[0]) and not options.port:
        message = "A port of the store in %s is in use, so it moves from %d to %d."
        log.warning(message, nodes.data_dir, previous, nodes.ports[0])


def settle_closed_store(nodes: Supervisor) -> None:
    """Prepare a directory that no program holds for a subcommand such as `retinue start`.

    This ends the processes and the simulated network that killed holders have left, and gives a copied directory ports
    of its own.
    """
    with holders.locked(nodes.data_dir):
        if holders.is_held(nodes.data_dir) or lifetime.runs_without_holders(nodes):
            return
        if SUPERVISOR.running(nodes.data_dir) or any(map(nodes.running, nodes.names)):
            lifetime.end_store(nodes.data_dir)
        with nodes.locked():
            network.write(nodes.data_dir, network.NetworkRecord())
            if nodes.application.ports == {}:
                ports = new_ports(len(nodes.names), nodes.host, nodes.ports)
                nodes.port_by_name = dict(zip(nodes.names, ports, strict=True))
                nodes.new_application = replace(nodes.application, ports=None)
                nodes.write_state({}, stopped=True)
                PROXY.forget(nodes.data_dir)


def start_proxy_of_store(nodes: Supervisor) -> ProxyRecord:
    """Start the proxy unless it runs, on its previous port unless another program has that. Raises `ClusterError`."""
    previous = PROXY.read(nodes.data_dir)
    if previous is not None:
        try:
            return start_proxy(nodes, port=previous.port)
        except ClusterError:
            if taken_port(HOST, [previous.port]) is None:
                raise
    started = start_proxy(nodes, port=new_ports(1, HOST, nodes.ports)[0])
    if previous is not None:
        log.warning("Port %d is in use, so the proxy of %s moves to %d.", previous.port, nodes.data_dir, started.port)
    return started
