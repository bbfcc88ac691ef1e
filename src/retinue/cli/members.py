"""`retinue member list | add | remove | replace`."""

import argparse
import os
from collections.abc import Mapping
from typing import Any

from retinue.cli import destination, output
from retinue.cli.changes import REQUEST_TIMEOUT_S, ask_leader, await_change, waiting_for
from retinue.cli.destination import ChosenCluster
from retinue.cli.options import Subparsers, add_subcommand, add_url_option, given_quorum
from retinue.client.blocking import Client
from retinue.client.exchange import query_of, quoted
from retinue.client.retries import DEFAULT_TIMEOUT_S, other_cluster_at
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.lookup import running_cluster
from retinue.cluster.local.statuses import read_statuses
from retinue.errors import ClusterError, Conflict, NotFound, SettingsError


def register(subcommands: Subparsers[argparse.ArgumentParser]) -> None:
    """Add the subcommand `member`."""
    summary = "list, add, remove or replace the nodes of a cluster"
    parser = subcommands.add_parser("member", help=summary, description=summary)
    actions = parser.add_subparsers(metavar="ACTION", required=True)
    listing = add_subcommand(actions, "list", _list, "show the members")
    add = add_subcommand(actions, "add", _add, "add a running follower that has no data")
    remove = add_subcommand(actions, "remove", _remove, "remove a member; if it leads, another member takes over first")
    replace = add_subcommand(actions, "replace", _replace, "replace a dead member with a running node that has no data")
    for each in remove, replace:
        each.add_argument("member", metavar="NAME")
    add.add_argument(
        "address",
        metavar="URL",
        nargs="?",
        help="its HTTP address; without one, the local cluster starts a node",
    )
    replace.add_argument("address", metavar="URL", help="the new node's HTTP address")
    add.add_argument("--name", default="", help="your name for the new member, such as its host name")
    for each in add, remove:
        each.add_argument("--write-quorum", metavar="K", help="from then on: a number, majority or all")
    for each in listing, add, remove, replace:
        add_url_option(each)


def _list(parsed: argparse.Namespace) -> int:
    with destination.resolve(parsed).client() as client:
        listed = client.request("GET", "/members")

    def show() -> None:
        rows = [
            [each["name"], each["label"], each["url"], "leader" if each["leads"] else "follower"]
            for each in listed["members"]
        ]
        output.show_table(["member", "name", "url", "role"], rows)
        output.print_line(f"write quorum: {listed['write_quorum']}")

    return output.result(parsed, listed, show)


def _add(parsed: argparse.Namespace) -> int:
    body = {"label": parsed.name, "write_quorum": given_quorum(parsed.write_quorum)}
    to = destination.resolve(parsed)
    response: dict[str, Any] = {}

    def admit(url: str) -> None:
        with to.client() as client:
            response.update(await_change(client, "POST", "/members", body | {"url": url}))

    if parsed.address is not None:
        admit(parsed.address)
    elif (cluster := _local_cluster(to)) is not None:
        cluster.add(admit)
    else:
        raise SettingsError("Give the URL of the new node, or run `retinue invite`: this is not a local cluster.")
    return _report(parsed, to, response)


def _local_cluster(to: ChosenCluster) -> Cluster | None:
    """The cluster of `retinue start`, if the subcommand addresses it; otherwise `None`."""
    cluster = running_cluster(os.environ)
    if cluster is None or {*to.urls}.isdisjoint(map(cluster.url, cluster.names)):
        return None
    cluster.token = to.token
    return cluster


def _replace(parsed: argparse.Namespace) -> int:
    to = destination.resolve(parsed)
    with to.client() as client:
        return _report(parsed, to, await_change(client, "PUT", _path(parsed), {"url": parsed.address}))


def _remove(parsed: argparse.Namespace) -> int:
    to = destination.resolve(parsed)
    try:
        return _report(parsed, to, remove_member(parsed, to))
    except NotFound:
        _stop_removed(to)  # An interrupted removal may have left the member's process running.
        raise


def remove_member(parsed: argparse.Namespace, to: ChosenCluster | None = None) -> dict[str, Any]:
    """Remove the member `parsed.member`, and set the write quorum to `parsed.write_quorum` if that is given.

    If the member leads, another member is promoted first.
    """
    to = to or destination.resolve(parsed)
    path = _path(parsed) + query_of({"write_quorum": given_quorum(parsed.write_quorum)})
    removed = f"{parsed.member} was removed, and may be switched off."
    with to.client() as client:
        try:
            return ask_leader(client, "DELETE", path, if_gone=removed)
        except Conflict as refused:
            if not refused.fields.get("leads"):
                raise
            leader = str(refused.fields["leads"])
        cluster_id = client.request("GET", "/status")["cluster_id"]
    with _client_of_member(to, leader, cluster_id) as client:
        successor = _promote_another(to, client.request("GET", "/status"))
    with to.client([successor]) as client:
        return ask_leader(client, "DELETE", path, if_gone=removed)


def _client_of_member(to: ChosenCluster, url: str, cluster_id: str) -> Client:
    """A client of the address that a member advertises. Raises `ClusterError` if that leads to another cluster."""
    for token in dict.fromkeys(("", to.token)):  # A cluster that needs no token shows its id before it sees ours.
        status = read_statuses([url], DEFAULT_TIMEOUT_S, token=token, ca=to.ca).get(url, {})
        if status.get("cluster_id", cluster_id) != cluster_id:
            raise ClusterError(other_cluster_at(url))
    return to.client([url])


def _promote_another(to: ChosenCluster, status: Mapping[str, Any]) -> str:
    """Transfer the leadership to the live voter with the smallest lag, and return its URL."""
    called = {each["name"]: each.get("label") or each["name"] for each in status["members"]}
    leader = called[status["node"]]
    able = [each for each in status["followers"] if each["state"] == "live" and each["voter"]]
    if not able:
        raise Conflict(f"{leader} leads, and no follower can take over: start or add one first.")
    chosen = min(able, key=lambda each: each["lag_versions"])
    output.note(f"{leader} leads: promoting {called[chosen['name']]} first.")
    with _client_of_member(to, chosen["url"], status["cluster_id"]) as client, waiting_for("the take-over"):
        client.request("POST", "/promote", {}, timeout_s=REQUEST_TIMEOUT_S)
    return str(chosen["url"])


def _path(parsed: argparse.Namespace) -> str:
    return f"/members/{quoted(parsed.member)}"


def _report(parsed: argparse.Namespace, to: ChosenCluster, response: Mapping[str, Any]) -> int:
    _stop_removed(to)
    return output.result(parsed, response, lambda: output.print_line(str(response["message"])))


def _stop_removed(to: ChosenCluster) -> None:
    if (cluster := _local_cluster(to)) is not None:
        for name in cluster.follow_members():
            called = cluster.display_name(name)
            output.note(f"Stopped the local process of {called}. Its data is still in {cluster.data_dir / name}.")
