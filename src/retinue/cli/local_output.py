"""What `start`, `restart` and `nodes` print: the local processes, and the cluster's own summary of its state."""

import argparse
import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from retinue.cli import output
from retinue.cli.destination import chosen_home
from retinue.cli.status import show_status, summary_lines
from retinue.cluster.home import process
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.health import NodeStatus
from retinue.cluster.local.identity import STATE_FILE
from retinue.cluster.local.lookup import cluster_at
from retinue.cluster.local.proxy import PROXY, ProxyRecord
from retinue.cluster.local.statuses import StatusBody, best_informed, status_after_start
from retinue.dashboard import process as dashboard
from retinue.errors import EXIT_DONE, EXIT_FAILED, RetinueError


class Sidecars(NamedTuple):
    """The dashboard and the proxy of a local cluster; each is `None` unless it is running."""

    page: dashboard.DashboardRecord | None = None
    proxy: ProxyRecord | None = None


def show_start_result(
    parsed: argparse.Namespace, cluster: Cluster, started: list[str], sidecars: Sidecars, fields: Mapping[str, object]
) -> int:
    """Print the cluster after a start, and return the exit code."""
    page, proxy = sidecars
    status = _status_of(cluster, started)
    nodes = cluster.status()
    healthy = all(node.healthy for node in nodes if node.pid)

    def show() -> None:
        if page is not None:
            output.print_line(f"Watch it in a browser: {page.address}")
        called = ", ".join(map(cluster.display_name, started))
        output.print_line(f"Started {called}." if started else "All nodes were already running.")
        for node in nodes:
            state = node.state if node.pid else "not running"
            output.print_line(f"  {cluster.display_name(node.name):<10}  {node.role:<9}  {node.url}  {state}")
        output.print_line("\n".join(summary_lines(status)))
        if proxy is not None:
            password = " (the password is a token)" if cluster.leader_settings.needs_token else ""
            output.print_line(f"Proxy for Redis clients{password}: {proxy.url()}")
        if parsed.node is None and healthy:
            _show_examples(cluster, nodes, proxy)

    output.result(parsed, {**fields, "started": started, **_document(nodes, sidecars, status)}, show)
    return EXIT_DONE if healthy else EXIT_FAILED


def _show_examples(cluster: Cluster, nodes: list[NodeStatus], proxy: ProxyRecord | None) -> None:
    leader = next((node.url for node in nodes if node.role == "leader" and node.healthy), nodes[0].url)
    reader = next((node.url for node in nodes if node.role == "follower" and node.healthy), leader)
    value = shlex.quote('{"value": "blue"}')
    ca = f" --cacert {shlex.quote(str(cluster.ca_file))}" if cluster.ca_file else ""
    output.print_line(f"Data: {cluster.data_dir} (the processes are in {STATE_FILE} there)\nTry:")
    curl = f"curl{ca}"
    if cluster.leader_settings.needs_token:
        output.print_line(f"  TOKEN=$(retinue token operator --data-dir {shlex.quote(str(cluster.data_dir))})")
        curl += ' --oauth2-bearer "$TOKEN"'
    output.print_line(
        f"  {curl} -X PUT {leader}/kv/color -H 'Content-Type: application/json' -d {value}\n"
        f"  {curl} {reader}/kv/color\n"
        f"  {curl} {leader}/status"
    )
    if proxy is not None:
        password = " --askpass" if cluster.leader_settings.needs_token else ""
        output.print_line(f"  redis-cli{password} -u {proxy.url()} get color")
    elif port := cluster.redis_port(next(node.name for node in nodes if node.url == leader)):
        output.print_line(f"  redis-cli{' --tls' if ca else ''}{ca} -p {port} get color")


def show_nodes(parsed: argparse.Namespace, cluster: Cluster | None, port: int) -> int:
    """Print the local cluster. If none of its nodes runs, also print any other cluster that listens on `port`."""
    nodes = cluster.status() if cluster else []
    status = _status_of(cluster) if cluster else {}
    sidecars = Sidecars(dashboard.running(cluster.data_dir), PROXY.running(cluster.data_dir)) if cluster else Sidecars()
    other = _other_cluster(cluster, port)

    def show() -> None:
        if cluster is not None:
            # Otherwise the table would show URLs that the other cluster serves as unhealthy.
            if not (other and port in cluster.ports):
                output.show_rows([_node_fields(node) | {"name": cluster.display_name(node.name)} for node in nodes])
            stopped = f"The cluster in {cluster.data_dir} is stopped."
            output.print_line("\n".join(summary_lines(status)) if any(node.pid for node in nodes) else stopped)
        elif (home := chosen_home(parsed, has_local_cluster=False)) is not None and home.exists():
            listing = process.command_for(home, "member list")
            output.print_line(f"No local cluster exists here. This machine is {home.identity().name}: see `{listing}`.")
            return
        elif not other:
            output.print_line("No cluster exists here yet: start one with `retinue start`.")
        if sidecars.page is not None:
            output.print_line(f"Dashboard (pid {sidecars.page.pid}): {sidecars.page.address}")
        if sidecars.proxy is not None:
            output.print_line(f"Proxy for Redis clients (pid {sidecars.proxy.pid}): {sidecars.proxy.url()}")
        if other:
            _show_other_cluster(best_informed(other.values()), port)

    found = {"urls": list(other), "summary": best_informed(other.values()).get("summary")} if other else None
    return output.result(parsed, {**_document(nodes, sidecars, status), "other_cluster": found}, show)


def note_other_cluster(cluster: Cluster | None, port: int) -> None:
    """If another cluster runs in place of the local one, say that the subcommand does not control it."""
    if _other_cluster(cluster, port):
        output.note(_started_elsewhere(port))


def _other_cluster(cluster: Cluster | None, port: int) -> dict[str, StatusBody]:
    is_running = cluster is not None and any(map(cluster.running, cluster.names))
    return {} if is_running else cluster_at(port)


def _started_elsewhere(port: int) -> str:
    return f"The cluster of port {port} was started elsewhere. If it is in containers, `docker compose` controls it."


def _show_other_cluster(status: StatusBody, port: int) -> None:
    output.print_line(_started_elsewhere(port))
    if "node" in status:
        show_status(status)
    else:
        output.print_line("Its state is unknown without its token or CA: give them to `retinue status --url URL`.")


def _status_of(cluster: Cluster, started: Sequence[str] = ()) -> StatusBody:
    access = cluster.health.credentials
    with suppress(RetinueError):  # The admin token is derived from the cluster's secret, if that can be read.
        access["token"] = cluster.admin_token or access["token"]
    return status_after_start([cluster.url(name) for name in cluster.names if cluster.running(name)], started, **access)


def _document(nodes: list[NodeStatus], sidecars: Sidecars, status: StatusBody) -> dict[str, object]:
    page, proxy = sidecars
    return {
        "nodes": [_node_fields(node) | {"role": json_role(node)} for node in nodes],
        "dashboard": None if page is None else {"address": page.address, "pid": page.pid},
        "proxy": None if proxy is None else {"url": proxy.url(), "pid": proxy.pid},
        "summary": status.get("summary"),
    }


def json_role(node: NodeStatus) -> str:
    """The role of a node in JSON output. A follower that is stopped or silent is still reported as a follower."""
    is_absent_follower = node.role in ("none", "unknown") and node.name != "leader"
    return "follower" if is_absent_follower else node.role


def _node_fields(node: NodeStatus) -> dict[str, object]:
    return {name: getattr(node, name) for name in ("name", "role", "url", "pid", "data_dir", "healthy")}
