"""Failover: the leader dies, hangs or is partitioned, the others elect a new one, and no acknowledged write is lost."""

import time
from collections.abc import Callable

import pytest

from retinue.lab.histories.history import OperationOutcome
from tests.clusters import RecordedCluster, StartCluster
from tests.selection import scaled
from tests.system.cluster.verification import led, put, status, verify, wait_for_agreement
from tests.system.cluster.workload import Load
from tests.waiting import wait_until


def gaps_ms(
    cluster: RecordedCluster, times: int, fault: Callable[[str], object], heal: Callable[[str], object]
) -> list[float]:
    """Fail the leader repeatedly under load, and return the times until the next acknowledged write."""
    gaps = []
    with cluster.workload(clients=6) as load:
        for _ in range(times):
            leader = led(cluster)
            load.wait_for_writes(30)
            fault_ms = time.monotonic() * 1000
            fault(leader)
            gone_ms = time.monotonic() * 1000  # The old leader may have acknowledged an earlier write.
            load.wait_for_writes(30)
            done = [op.completed_ms for op in load.history if op.is_write and op.ok and op.invoked_ms > gone_ms]
            gaps.append(min(ms for ms in done if ms is not None) - fault_ms)
            heal(leader)
    gaps.sort()
    print(f"until the next acknowledged write: {[round(gap) for gap in gaps]} ms")
    return gaps


@pytest.mark.slow
def test_the_next_leader_simulates_the_same_delays(start_cluster: StartCluster) -> None:
    cluster = start_cluster(leader_returns=False)
    change = {"min_delay_ms": 20, "max_delay_ms": 40, "links": {"follower5": {"min_ms": 70, "max_ms": 70}}}
    cluster.request("leader", "PATCH", "/config", change).checked()
    cluster.kill("leader")
    leader = led(cluster)
    receipt = cluster.request(leader, "PUT", "/kv/k", {"value": 1}).checked().json()
    assert receipt["delays_ms"].pop("follower5", 70) == 70
    assert len(receipt["delays_ms"]) >= 3
    assert all(20 <= delay_ms <= 40 for delay_ms in receipt["delays_ms"].values())
    cluster.request(leader, "PATCH", "/config", {"min_delay_ms": 0, "max_delay_ms": 0, "links": {"follower5": None}})
    cluster.start(["leader"])
    wait_until(lambda: status(cluster, "leader")["leader"] == leader, "the old leader follows")
    cluster.request("leader", "POST", "/promote", {}).checked()
    assert "delays_ms" not in cluster.request("leader", "PUT", "/kv/k", {"value": 2}).checked().json()


def test_distances_survive_a_failover(start_cluster: StartCluster) -> None:
    distances_ms = {f"follower{number}": ms for number, ms in enumerate((1, 2, 20, 40, 90), 1)}
    cluster = start_cluster(leader_returns=False, distances_ms="1,2,20,40,90", write_quorum=4)
    receipt = cluster.request("leader", "PUT", "/kv/k", {"value": 1}).checked().json()
    assert receipt["delays_ms"] == distances_ms
    assert receipt["total_time_ms"] >= 40
    cluster.kill("leader")
    leader = led(cluster)
    receipt = cluster.request(leader, "PUT", "/kv/k", {"value": 2}).checked().json()
    assert receipt["delays_ms"].items() <= distances_ms.items()
    assert len(receipt["delays_ms"]) == 4


@pytest.mark.main
def test_failover_when_the_leader_dies(start_cluster: StartCluster) -> None:
    cluster = start_cluster(leader_returns=False)
    gaps_ms(cluster, 2, cluster.kill, lambda name: cluster.start([name]))
    body = status(cluster, led(cluster))
    assert "it was elected" in body["leader_reason"]
    assert body["leader_changes"] > 0
    metrics = cluster.request(body["leader"], "GET", "/metrics").body.decode()
    assert f'retinue_leader_age_seconds{{leader="{body["leader"]}",reason="election"}}' in metrics
    verify(cluster, cluster.history)


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_a_hundred_leaders_die(start_cluster: StartCluster) -> None:
    cluster = start_cluster(leader_returns=False)
    gaps = gaps_ms(cluster, scaled(100), cluster.kill, lambda name: cluster.start([name]))
    assert gaps[-1] < 10_000
    verify(cluster, cluster.history)


@pytest.mark.main
@pytest.mark.parametrize("times", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_failover_when_the_leader_hangs_or_is_partitioned(start_cluster: StartCluster, times: int) -> None:
    cluster = start_cluster(leader_returns=False)
    gaps_ms(cluster, times, cluster.pause, cluster.resume)
    gaps_ms(cluster, times, cluster.isolate, cluster.heal)
    verify(cluster, cluster.history)


def test_a_promotion_leaves_no_write_in_doubt(start_cluster: StartCluster) -> None:
    cluster = start_cluster(leader_returns=False)
    with Load(cluster, cluster.history, "load", clients=6, retry_s=0) as load:
        for name in ("follower2", "follower5", "leader"):
            cluster.promote(name)
            load.wait_for_writes(30)
    assert [op.brief() for op in load.history if op.is_write and op.outcome is OperationOutcome.UNKNOWN] == []
    verify(cluster, cluster.history)


def test_the_configured_leader_leads_again_after_a_start(start_cluster: StartCluster) -> None:
    cluster = start_cluster(followers=2, write_quorum=1)
    put(cluster, "color", "blue")
    cluster.kill("leader")
    put(cluster, "color", "green", led(cluster))
    cluster.start(["leader"])
    wait_until(lambda: led(cluster) == "leader", "the configured leader leads again", 30)
    assert cluster.request("leader", "GET", "/kv/color").json_object["value"] == "green"
    assert "took the leadership back" in status(cluster, "leader")["leader_reason"]


def test_a_cluster_without_enough_nodes_reports_the_missing_ones(start_cluster: StartCluster) -> None:
    cluster = start_cluster(followers=2, write_quorum=2)
    cluster.kill("leader")
    why = "3 of the 3 nodes must take part in an election, and 2 are here. Start or reconnect leader."
    wait_until(lambda: why in (status(cluster, "follower1")["no_leader"] or ""), "follower1 reports why", 30)
    assert why in cluster.request("follower1", "GET", "/health").json_object["no_leader"]
    assert b'retinue_member_missing{member="leader"} 1' in cluster.request("follower1", "GET", "/metrics").body
    wait_until(lambda: "Nobody leads" in cluster.log_file("follower1").read_text(), "it is logged too")
    cluster.start(["leader"])
    wait_for_agreement(cluster)
    assert status(cluster, "follower1")["no_leader"] is None
