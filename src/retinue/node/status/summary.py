"""The summary of the cluster's state. The subcommands and the live page show its lines unchanged."""

from collections.abc import Iterator

from retinue.core.events import Reason, Result
from retinue.core.leader import Leadership
from retinue.node.links.network import LinkConditions
from retinue.node.node import Node
from retinue.node.refusals import write_error
from retinue.node.writes.confirmations import not_leading
from retinue.plumbing.status import JOBS_PAUSED, Status, Summary, Tolerance


def summarize(node: Node, status: Status) -> Summary:
    """The summary of the cluster's state, derived from the other fields of this node's `status`."""
    if node.exclusion.verdict:  # What this node knows of the cluster is out of date.
        reason = node.exclusion.refusal().detail
        return Summary(warning=reason, lines=["The state of the cluster is unknown.", f"warning: {reason}"])
    leader, tolerance = _leader(node), status.failures_survivable
    refusal = _refusal(node, leader)
    stall = _stall(node)
    is_known = refusal is not None or (status.serving and stall is None)
    summary = Summary(
        leader=leader,
        write_quorum=None if tolerance is None else status.write_quorum,
        delays=_delays(node) if node.cluster.leads else None,
        failures_survivable=None if tolerance is None else tolerance.elections_now,
        takes_writes=refusal is None if is_known else None,
        refusal=refusal,
        warning=_cause_of_refusal(node, status, leader) if refusal else _risks(status, stall),
        lines=[],
    )
    summary.lines.extend(_lines(node, status, summary))
    return summary


def _leader(node: Node) -> str | None:
    """The leader, if it is linked to this node. Without elections, a follower goes on naming one that is dead."""
    leader = node.cluster.heard_leader
    is_linked = leader is not None and (node.cluster.leads or node.driver.peers.is_dialed_by(leader))
    return leader if is_linked else None


def _refusal(node: Node, leader: str | None) -> str | None:
    """The error that the write of a new key would get; `None` if it would get none, or if only `leader` knows."""
    if (leadership := node.cluster.leadership) is not None:
        result = _refusal_by_leader(node, leadership)
    else:
        result = None if leader else not_leading(node.replica)
    return None if result is None else write_error(result, "", node.leader_url(), node.naming).detail


def _refusal_by_leader(node: Node, leadership: Leadership) -> Result | None:
    quorum = leadership.quorum
    if node.disk_full:
        return leadership.refusal(Reason.DISK_LOW, quorum)
    if (refusal := leadership.refusal_of_all()) is not None:
        return refusal
    if (reason := leadership.reason_to_refuse(None, leadership.reachable, quorum)) is not None:
        return leadership.refusal(reason, quorum)
    return None if node.executor.data_limit.has_room_for_key else leadership.refusal(Reason.DATA_LIMIT, quorum)


def _cause_of_refusal(node: Node, status: Status, leader: str | None) -> str | None:
    """A sentence on why the cluster refuses writes and how to cure that, if the error of a write does not tell."""
    if leader is None and not node.replica.election.enabled:
        return "With failover_ms=0, no leader is elected. Start the leader, or run `retinue promote` on a follower."
    return status.no_leader or status.cluster_conflict or (JOBS_PAUSED if status.jobs_paused else None)


def _stall(node: Node) -> str | None:
    """Why a leader's writes time out, although it does not refuse them; `None` if nothing shows that they do."""
    if (leadership := node.cluster.leadership) is None:
        return None
    timeout_ms, network = node.settings.write_timeout_ms, node.driver.network
    setting = f"write_timeout_ms={timeout_ms:.12g}"
    in_time = [name for name in leadership.reach.able if network.conditions(name).quantile(0.99) < timeout_ms]
    if len(in_time) < leadership.quorum <= leadership.reachable:
        return f"The simulated delay can exceed {setting}. Lower the delay, or raise that timeout."
    oldest = next((each for each in leadership.pending.versions.values() if not each.committed), None)
    if oldest is not None and node.cluster.is_due(oldest.assigned_ms + timeout_ms):
        return (
            f"Version {oldest.version} has waited for its quorum for longer than {setting}. Check the followers that "
            "lag in `retinue status`."
        )
    return None


def _risks(status: Status, stall: str | None) -> str | None:
    """Warnings about anything that slows writes, or may soon stop them."""
    warnings = [stall, status.failures_survivable.warning if status.failures_survivable else None]
    if status.is_full:
        warnings.append(
            f"The data is at {status.data_share:.0%} of max_data_bytes, and writes that do not fit are refused. Delete "
            "keys, or raise the limit on every node."
        )
    if status.has_slow_disk:
        warnings.append(
            f"The disk of {status.own_label} is slow: a sync takes {status.sync_ms:.0f} ms. Run `retinue doctor`."
        )
    return " ".join(filter(None, warnings)) or None


def _delays(node: Node) -> str:
    """The simulated delays of a leader's links. If they differ, each is followed by its followers."""
    followers: dict[str, list[str]] = {}
    for member in node.members:
        if member.name != node.name:
            followers.setdefault(_delay(node.driver.network.conditions(member.name)), []).append(member.name)
    if len(followers) <= 1:
        return next(iter(followers), "none")
    return "; ".join(f"{delay} for {node.naming.names(names)}" for delay, names in followers.items())


def _delay(link: LinkConditions) -> str:
    low, high = f"{link.min_delay_ms:.12g}", f"{link.max_delay_ms:.12g}"
    if not link.delayed:
        delay = "none"
    elif link.delay_distribution == "fixed" or low == high:
        delay = f"{high} ms"
    elif link.delay_distribution == "uniform":
        delay = f"{low} to {high} ms"
    else:  # These distributions have no maximum.
        delay = f"{link.delay_distribution} with min_delay_ms={low} and max_delay_ms={high}"
    return f"{delay} ({link.loss * 100:g}% of messages are lost)" if link.loss else delay


def _lines(node: Node, status: Status, summary: Summary) -> Iterator[str]:
    if summary.leader is None:
        yield f"led by: nobody, as far as node {node.display_name} knows"
    elif node.cluster.leads:
        yield f"led by: {node.display_name}"
    else:
        yield f"led by: {node.naming.name(summary.leader)}, as far as node {node.display_name} knows"
    if summary.write_quorum is None:
        yield "write quorum: unknown"
    else:
        yield f"write quorum: {summary.write_quorum} of {len(status.members) - 1} followers"
    yield f"simulated delay: {summary.delays or 'unknown'}"
    has_stopped = summary.leader is None or (node.cluster.leads and not status.writable)
    yield f"failures survivable: {_survivable(status.failures_survivable, has_stopped=has_stopped)}"
    if summary.refusal is not None:
        yield f'writes: refused with "{summary.refusal}"'
    elif summary.takes_writes:
        yield "writes: accepted"
    elif status.serving:
        yield "writes: may time out"
    else:
        reason = "is not ready yet" if node.cluster.leads else "does not lead"
        yield f"writes: unknown to node {node.display_name}, which {reason}"
    if summary.warning is not None:
        yield f"warning: {summary.warning}"


def _survivable(tolerance: Tolerance | None, *, has_stopped: bool) -> str:
    if tolerance is None:
        return "unknown"
    with_all = _failures(tolerance.writes, tolerance.elections)
    if has_stopped and not tolerance.writes_now:
        now = "none"
    elif tolerance.writes_now is None:  # Only the leader knows who is up.
        now = "unknown"
    elif (now := _failures(tolerance.writes_now, tolerance.elections_now or 0)) == with_all:
        return with_all
    return f"{now} now; with all nodes up, {with_all}"


def _failures(followers: int, nodes: int) -> str:
    """The failures that a cluster survives: of so many `followers`, or of so many `nodes` that include the leader."""
    of_followers = "one follower" if followers == 1 else f"{followers} followers"
    if not nodes:
        return f"{of_followers} (not the leader)" if followers else "none"
    of_nodes = "any one node" if nodes == 1 else f"any {nodes} nodes"
    return of_nodes if followers == nodes else f"{of_nodes} or {of_followers}"
