"""Query a cluster's nodes, and check the invariants after faults: convergence and a linearizable history."""

import time
from collections import Counter
from collections.abc import Sequence
from typing import Any

from retinue.cluster.local.cluster import Cluster
from retinue.errors import RetinueError
from retinue.lab.histories.checks import AT_LEADER, FinalNode, check_final, check_history
from retinue.lab.histories.history import Operation
from retinue.node.storage.store import Store
from tests.waiting import WAIT_TIMEOUT_S, wait_until

POLL_S = 0.05
"""The pause between polls that ask every node for its status."""


def status(cluster: Cluster, name: str) -> dict[str, Any]:
    """`GET /status` of a node."""
    return cluster.request(name, "GET", "/status", timeout_s=WAIT_TIMEOUT_S).checked().json_object


def follower(cluster: Cluster, name: str, leader: str = "leader") -> dict[str, Any]:
    """The leader's status of a follower."""
    return next(each for each in status(cluster, leader)["followers"] if each["name"] == name)


def put(cluster: Cluster, key: str, value: object, node: str = "leader") -> dict[str, Any]:
    """Write a value, and return the receipt."""
    receipt = cluster.request(node, "PUT", f"/kv/{key}", {"value": value}, timeout_s=10).checked().json_object
    assert receipt["outcome"] == "committed"
    return receipt


def dump(cluster: Cluster, name: str) -> bytes:
    """All keys of a node, with values and versions."""
    return cluster.request(name, "GET", "/dump", timeout_s=30).checked().body


def position(cluster: Cluster, name: str) -> tuple[object, ...] | None:
    """A node's last version and checksum chain; `None` if it is unreachable or has undecided entries."""
    try:
        body = status(cluster, name)
    except RetinueError:
        return None
    return (body["last_version"], body["chain"]) if body["last_version"] == body["trusted"] else None


def agree(cluster: Cluster, names: Sequence[str] | None = None) -> bool:
    """Whether these nodes have the same log, with nothing undecided."""
    positions = {position(cluster, name) for name in names or cluster.names}
    return len(positions) == 1 and None not in positions


def wait_for_agreement(cluster: Cluster, timeout_s: float = 20, names: Sequence[str] | None = None) -> float:
    """Wait until these nodes have identical dumps, and return the seconds taken."""
    names = names or cluster.names
    took_s = wait_until(lambda: agree(cluster, names), f"{', '.join(names)} agree", timeout_s, POLL_S)
    assert len({dump(cluster, name) for name in names}) == 1
    return took_s


def versions_held(cluster: Cluster, name: str) -> tuple[int, dict[str, list[int]]]:
    """The floor of a node that is stopped, and the versions of each request id in its log."""
    store = Store(cluster.node_dir(name), synchronous="OFF")
    try:
        image = store.load()
    finally:
        store.close()
    requests: dict[str, list[int]] = {}
    for entry in image.entries:
        for request_id in entry.request_ids():
            requests.setdefault(request_id, []).append(entry.version)
    return image.hard.floor, requests


def stop_cleanly(cluster: Cluster) -> None:
    """Stop all nodes with SIGTERM; each must exit with code 0."""
    processes = {name: cluster.process(name) for name in cluster.names if cluster.running(name)}
    started_s = time.monotonic()
    cluster.stop()
    taken_s = time.monotonic() - started_s
    for name, process in processes.items():
        code = process.wait(0)
        assert code == 0, (
            f"{name} ended with {code} after {taken_s:.1f} s: {cluster.log_file(name).read_text()[-4000:]}"
        )


def verify(cluster: Cluster, history: Sequence[Operation]) -> None:
    """Check all invariants once all nodes are running again, and stop the cluster.

    All nodes are equal with nothing pending. Every log has each acknowledged write exactly once and no refused one, and
    the logs agree on the unknown ones. No key gets a version twice, and the history is linearizable.
    """
    wait_for_agreement(cluster, 60)
    for name in cluster.names:
        assert "commits are missing" not in cluster.log_file(name).read_text(), f"{name} took a crash for damage"
    statuses = {name: status(cluster, name) for name in cluster.names}
    stop_cleanly(cluster)
    nodes = []
    for name, body in statuses.items():
        pending = body["last_version"] - body["trusted"]
        nodes.append(FinalNode(name, body["trusted"], pending, str(body["chain"]), *versions_held(cluster, name)))
    verdict = check_history(history, AT_LEADER)
    assert [str(violation) for violation in (*check_final(nodes, history), *verdict.violations)][:5] == []
    assert verdict.undecided == 0
    given = Counter((op.key, op.version) for op in history if op.is_write and op.ok)
    assert [version for version, times in given.items() if times > 1] == []


def led(cluster: Cluster) -> str:
    """Wait until all running nodes follow one leader that takes writes, and return its name."""
    leaders: set[str | None] = set()

    def agreed() -> bool:
        leaders.clear()
        leaders.update(status(cluster, name)["leader"] for name in cluster.names if cluster.running(name))
        name, *others = leaders or {None}
        # The followers name a dead leader until they notice, and a new one before it serves.
        if others or name not in cluster.names or not cluster.running(name):
            return False
        return cluster.request(name, "GET", "/leader", timeout_s=WAIT_TIMEOUT_S).status == 200

    wait_until(agreed, "all nodes follow one leader", 60, POLL_S)
    return str(leaders.pop())
