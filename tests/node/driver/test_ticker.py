"""Idle nodes tick seldom, and return to the usual pace when anything happens."""

from tests.serving import Cluster, Host
from tests.waiting import wait_until


def test_idle_nodes_wake_for_a_write_and_for_a_lost_leader(host: Host) -> None:
    cluster = Cluster(host, write_quorum=1)
    try:
        nodes = [served.node for served in (cluster.leader, *cluster.followers)]
        wait_until(lambda: all(node.driver.ticker.is_idle for node in nodes))
        seen = [set() for _ in nodes]
        for node, states in zip(nodes, seen, strict=True):
            node.add_cycle_listener(lambda ticker=node.driver.ticker, states=states: states.add(ticker.is_idle))
        assert cluster.leader("PUT", "/kv/color", {"value": "blue"}).status < 300
        wait_until(lambda: all(False in states for states in seen))
        wait_until(lambda: all(node.driver.ticker.is_idle for node in nodes))
        assert all("color" in node.replica.log.rows for node in nodes)
        host.stop(cluster.leader)
        wait_until(lambda: any(node.replica.serving for node in nodes[1:]))
    finally:
        cluster.stop()
