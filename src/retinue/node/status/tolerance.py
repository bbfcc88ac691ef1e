"""Fault tolerance: how many nodes a cluster can lose, and what to do if that is none."""

from retinue.core.quorum import promises_needed, replicas_needed
from retinue.node.node import Node
from retinue.plumbing.parsing import acknowledgements
from retinue.plumbing.status import Tolerance


def failures_survivable(node: Node) -> Tolerance | None:
    """The fault tolerance of this node's cluster; `None` until the node knows the members and the write quorum."""
    nodes, quorum, leadership = len(node.members), node.write_quorum, node.replica.leadership
    if not nodes or not (node.replica.cluster_id or node.settings.role == "leader"):
        return None
    to_write = replicas_needed(quorum)
    to_elect = max(to_write, promises_needed(nodes, quorum))
    writes, elections = max(nodes - to_write, 0), max(nodes - to_elect, 0)
    warning = None if elections or nodes == 1 else _configuration_warning(nodes, quorum)
    if leadership is None:
        now = 0 if node.replica.heard_leader is None else None
        return Tolerance(writes, elections, now, now, warning)
    up = leadership.reachable + 1
    if elections and up <= to_elect:
        followers = leadership.reconfiguration.followers
        absent = ", ".join(node.naming.name(each.name) for each in followers if not each.reachable)
        state = "survives no further failure" if up >= to_write else "accepts no writes"
        if up > to_write:
            state = "would not survive a failure of its leader"
        warning = f"The cluster {state}: {up} of {nodes} nodes take part. Bring back {absent}."
    return Tolerance(writes, elections, max(up - to_write, 0), max(up - to_elect, 0), warning)


def _configuration_warning(nodes: int, quorum: int) -> str:
    effect = "writes stop when any node fails" if quorum else "no other node can safely replace a failed leader"
    cure = "Use three or more nodes, with write_quorum=majority."
    if nodes > 2:
        cure = (
            f"Set write_quorum=majority, which is {acknowledgements('majority', nodes - 1)} here; on the running "
            "leader: `retinue config write_quorum=majority`."
        )
    return f"The cluster survives no failure: with {nodes} nodes and write_quorum={quorum}, {effect}. {cure}"
