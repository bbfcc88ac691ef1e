"""The simulated delays belong to the cluster: they outlast any node, and end with a restart that gives other ones."""

import shutil

import pytest

from retinue import LocalCluster
from tests.clusters import RecordedCluster, StartCluster
from tests.system.cluster.verification import led, status
from tests.waiting import wait_until

pytestmark = pytest.mark.full


def max_delay_ms(cluster: RecordedCluster, name: str) -> float:
    return cluster.request(name, "GET", "/config", timeout_s=20).checked().json()["max_delay_ms"]


def wait_for_delay(cluster: RecordedCluster, names: list[str], delay_ms: float) -> None:
    wait_until(lambda: {max_delay_ms(cluster, name) for name in names} == {delay_ms}, f"a delay of {delay_ms} ms", 20)


def set_delay(cluster: RecordedCluster, delay_ms: float) -> None:
    cluster.configure(max_delay_ms=delay_ms)
    wait_for_delay(cluster, [*filter(cluster.running, cluster.names)], delay_ms)


def test_delays_outlast_a_leader_that_returns_before_any_election(start_cluster: StartCluster) -> None:
    cluster = start_cluster(followers=2, write_quorum=2, failover_ms=0, max_delay_ms=5)
    for delay_ms in 40, 0:
        set_delay(cluster, delay_ms)
        cluster.kill("leader")
        cluster.start(["leader"])
        assert led(cluster) == "leader"
        assert [max_delay_ms(cluster, name) for name in cluster.names] == [delay_ms] * 3


def test_a_restarted_follower_that_leads_has_the_delays_of_the_others(start_cluster: StartCluster) -> None:
    cluster = start_cluster(followers=2, write_quorum=1, failover_ms=0)
    set_delay(cluster, 40)
    cluster.kill("follower1")
    cluster.kill("leader")
    cluster.launch(["follower1"])
    wait_until(lambda: not cluster.health.why_not_listening("follower1"), "follower1 listens", 20)
    cluster.promote("follower1")
    assert [max_delay_ms(cluster, name) for name in ("follower1", "follower2")] == [40, 40]


@pytest.mark.parametrize("has_successor", [False, True])
def test_a_leader_that_restarts_with_other_delays_sets_them(start_cluster: StartCluster, has_successor: bool) -> None:
    cluster = start_cluster(followers=2, write_quorum=1, failover_ms=0, leader_returns=False)
    set_delay(cluster, 40)
    cluster.kill("leader")
    if has_successor:
        cluster.promote("follower1")
    changed = RecordedCluster(cluster.data_dir, cluster.ports, {**cluster.settings, "max_delay_ms": "7"})
    changed.start(["leader"])
    wait_until(lambda: status(cluster, "leader")["leader"], "the restarted node knows the leader", 20)
    wait_for_delay(cluster, [*cluster.names], 7)


def test_a_change_on_a_follower_reaches_no_other_node(start_cluster: StartCluster) -> None:
    cluster = start_cluster(followers=2, write_quorum=1, failover_ms=0, leader_returns=False)
    set_delay(cluster, 40)
    cluster.patch_config("follower1", {"max_delay_ms": 999})
    cluster.kill("follower2")
    cluster.kill("leader")
    cluster.start(["leader"])
    wait_for_delay(cluster, ["leader"], 40)


def test_a_change_of_all_nodes_holds_although_the_leader_hung(start_cluster: StartCluster) -> None:
    cluster = start_cluster(followers=2, write_quorum=1, failover_ms=0)
    set_delay(cluster, 40)
    cluster.pause("leader")
    cluster.configure_network({"max_delay_ms": 7})
    cluster.promote("follower1")
    wait_for_delay(cluster, ["follower1", "follower2"], 7)
    cluster.resume("leader")
    wait_for_delay(cluster, [*cluster.names], 7)


def test_a_change_of_all_nodes_holds_although_the_leader_was_down(start_cluster: StartCluster) -> None:
    cluster = start_cluster(followers=2, write_quorum=1, failover_ms=0)
    set_delay(cluster, 40)
    cluster.kill("leader")
    for name in cluster.names[1:]:
        wait_until(lambda name=name: status(cluster, name)["summary"]["leader"] is None, "the link is gone", 20)
    cluster.configure_network({"max_delay_ms": 7})
    cluster.start(["leader"])
    wait_for_delay(cluster, [*cluster.names], 7)


def test_the_delays_of_a_deposed_leader_give_way_to_those_of_its_successor(start_cluster: StartCluster) -> None:
    cluster = start_cluster(followers=2, write_quorum=1, failover_ms=0, leader_returns=False)
    cluster.isolate("leader")
    cluster.promote("follower1")
    cluster.patch_config("leader", {"max_delay_ms": 300})
    cluster.heal()
    wait_until(lambda: status(cluster, "leader")["leader"] == "follower1", "the old leader follows", 20)
    wait_for_delay(cluster, [*cluster.names], 0)


def test_a_wiped_node_learns_the_delays(start_cluster: StartCluster) -> None:
    cluster = start_cluster(followers=2, write_quorum=1, max_delay_ms=5, leader_returns=False)
    set_delay(cluster, 40)
    cluster.kill("leader")
    shutil.rmtree(cluster.node_dir("leader"))
    cluster.start(["leader"])
    wait_for_delay(cluster, [*cluster.names], 40)


def test_a_reset_ends_the_delays() -> None:
    with LocalCluster(3) as cluster:
        cluster.configure(max_delay_ms=40)
        cluster.reset()
        client = cluster.client()
        client.put("color", "red")
        assert client.request("GET", "/config")["max_delay_ms"] == 0
