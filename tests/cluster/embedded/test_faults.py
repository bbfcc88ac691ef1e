"""The faults of `LocalCluster`. No test here waits by itself: each method returns when it has taken effect."""

import os
import shutil
import signal
import subprocess

import psutil
import pytest
import redis

from retinue.errors import ClusterError, InvalidValue, NoQuorum, NotServing, QuorumTimeout, SettingsError
from retinue.plumbing import processes
from tests.waiting import wait_until


def config(node):
    return node.client().request("GET", "/config")


def replicas(sentinel):
    with redis.Redis(*sentinel) as asked:
        return {(each["ip"], each["port"]) for each in asked.sentinel_slaves("mymaster")}


def test_a_killed_leader_is_replaced_and_returns_as_a_follower(retinue_cluster):
    cluster, client, first = retinue_cluster, retinue_cluster.client(), retinue_cluster.leader
    assert cluster.nodes == [first, *cluster.followers]
    client.put("a", 1)
    first.kill()
    first.kill()
    second = cluster.wait_for_leader()
    assert (first.is_running, first.pid, cluster.followers[-1]) == (False, None, first)
    assert (cluster.leader, cluster.url, cluster.redis_url) == (second, second.url, second.redis_url)
    cluster.client(retry=False).put("a", 2)
    with pytest.raises(ClusterError, match="leader is not running: start it first"):
        first.pause()
    first.start()
    assert first.client().get("a", read="local").value == 2
    assert cluster.leader is second


def test_an_isolated_leader_is_replaced_and_its_write_is_dropped(retinue_cluster):
    cluster, old = retinue_cluster, retinue_cluster.leader
    cluster.isolate(old)
    with pytest.raises((QuorumTimeout, NoQuorum)):
        old.client(retry=False).put("a", "lost", timeout_ms=50)
    new = cluster.wait_for_leader()
    assert new is not old
    new.client(retry=False).put("a", "kept")
    cluster.heal()
    assert [node.client().get("a", read="local").value for node in cluster.nodes] == ["kept"] * 3


def test_the_network_reaches_nodes_that_were_paused_or_down(retinue_cluster):
    cluster, (paused, stopped) = retinue_cluster, retinue_cluster.followers
    paused.pause()
    cluster.configure(max_delay_ms="2ms", seed=7)
    cluster.isolate(stopped)
    paused.resume()
    assert (config(paused)["cut"], config(paused)["seed"]) == ([stopped.name], 7)
    stopped.stop()
    cluster.client().put("a", 1)
    stopped.start()
    assert (config(stopped)["max_delay_ms"], stopped.client().get("a", read="local")) == (2, None)
    stopped.pause()
    cluster.heal()
    stopped.resume()
    assert stopped.client().get("a", read="local").value == 1


def test_a_follower_that_is_held_back_is_offered_and_stale(retinue_cluster):
    cluster, client = retinue_cluster, retinue_cluster.client()
    offered = {node.redis_address for node in cluster.followers}
    assert [replicas(sentinel) for sentinel in cluster.sentinels] == [offered] * 3
    for number, follower in enumerate(cluster.followers * 3):
        client.put("a", number)
        follower.hold_back()
        receipt = client.put("a", "new")
        assert follower.client().get("a", read="local").value == number
        assert follower.client().request("GET", "/readyz")["status"] == "ready"
        assert replicas(cluster.sentinels[0]) == offered
        with pytest.raises(NotServing):
            follower.client(retry=False).request("GET", f"/kv/a?min_version={receipt.version}&timeout_ms=20")
        follower.release()
        assert follower.client().get("a", read="local").value == "new"


@pytest.mark.retinue(log_retention=2, memory=True)
def test_a_hold_outlasts_a_new_leader_and_a_snapshot(retinue_cluster):
    cluster, client, (held, other) = retinue_cluster, retinue_cluster.client(), retinue_cluster.followers
    client.put("a", "old")
    held.hold_back()
    wait_until(lambda: client.put("a", "new") and other.client().status()["floor"] > 10, "the log is compacted")
    other.client().request("POST", "/promote", {}, timeout_s=20)
    assert cluster.wait_for_leader() is other
    client.put("b", 1)
    assert held.client().get("a", read="local").value == "old"
    held.release()
    assert [each.value for each in held.client().scan()] == ["new", 1]


def test_configure_changes_all_or_nothing(retinue_cluster):
    cluster = retinue_cluster
    cluster.configure(write_quorum="all", min_delay_ms=1, max_delay_ms=3)
    cluster.wait_for_replication()
    with pytest.raises(InvalidValue, match="from 0 to 2"):
        cluster.configure(write_quorum=3, max_delay_ms=9)
    with pytest.raises(SettingsError, match="failover_ms cannot be changed while the nodes run"):
        cluster.configure(failover_ms=5, max_delay_ms=9)
    assert {(config(node)["write_quorum"], config(node)["max_delay_ms"]) for node in cluster.nodes} == {(2, 3)}


def test_configure_cures_a_cluster_that_takes_no_writes(retinue_cluster):
    cluster = retinue_cluster
    cluster.configure(write_quorum=2)
    cluster.configure(loss=1)
    with pytest.raises((QuorumTimeout, NoQuorum)):
        cluster.client(retry=False).put("a", 1, timeout_ms=50)
    cluster.configure(loss=0)
    assert len({node.client().status()["trusted"] for node in cluster.nodes}) == 1


@pytest.mark.slow
def test_a_reset_after_a_member_change_or_without_the_directory(retinue_cluster):
    cluster = retinue_cluster
    for words in (["add"], ["remove", "follower2"], None):
        if words:
            environment = os.environ | {"DATA_DIR": str(cluster.directory)}
            subprocess.run([*processes.RETINUE, "member", *words], env=environment, check=True, capture_output=True)
            cluster.wait_for_replication()
        else:
            shutil.rmtree(cluster.directory)
        cluster.reset()
        assert len(cluster.nodes) == len(cluster.client().status()["members"]) == 3


@pytest.mark.slow
def test_resets_leak_no_memory(retinue_node):
    node = psutil.Process(retinue_node.leader.pid)
    before_bytes = node.memory_info().rss
    for _ in range(20):
        for number in range(20):
            retinue_node.client().put(str(number), "v" * 500_000)
        retinue_node.reset()
    assert node.memory_info().rss < before_bytes + 100_000_000


def test_a_wait_in_vain_says_why_with_the_logs(retinue_cluster):
    cluster, leader = retinue_cluster, retinue_cluster.leader
    with pytest.raises(ClusterError, match="only a running follower"):
        leader.hold_back()
    with pytest.raises(ClusterError, match="takes nodes of this cluster"):
        cluster.isolate("leader")
    for follower in cluster.followers:
        follower.hold_back()
    with pytest.raises(ClusterError, match="needs a follower that is held back"):
        cluster.wait_for_leader(0)
    for follower in cluster.followers:
        follower.pause()
    with pytest.raises(ClusterError, match=r"(?s)leader leads, but takes no writes.*Log of follower2:.*serves http"):
        cluster.wait_for_leader(0.1)
    assert cluster.url == leader.url


def test_a_wait_reports_a_crash_at_once_and_only_once(retinue_node):
    cluster, node = retinue_node, retinue_node.leader
    os.kill(node.pid, signal.SIGUSR2)  # fatal, and not one of the faults
    wait_until(lambda: not node.is_running, "the node has crashed")
    with pytest.raises(ClusterError, match=r"(?s)^leader has exited: .*Log of leader:"):
        cluster.wait_for_leader()
    with pytest.raises(ClusterError, match="No node leads"):
        cluster.wait_for_leader(0)


def test_a_crash_of_another_node_does_not_end_an_isolation(retinue_cluster):
    isolated, crashing = retinue_cluster.followers
    retinue_cluster.isolate(isolated)
    isolated.kill()
    os.kill(crashing.pid, signal.SIGUSR2)
    wait_until(lambda: not crashing.is_running, "the node has crashed")
    isolated.start()
    assert len(config(isolated)["cut"]) == 2


def test_a_reset_leaves_nothing_but_the_processes(retinue_cluster):
    cluster, client = retinue_cluster, retinue_cluster.client()
    pids, urls, before = [node.pid for node in cluster.nodes], cluster.urls, config(cluster.leader)
    version = client.put("a", 1, request_id="same").version
    watch = client.watch()
    next(watch)
    with redis.from_url(cluster.redis_url) as connection:
        script = connection.script_load("return 1")
    cluster.configure(write_quorum=2, max_delay_ms=1)
    cluster.followers[0].hold_back()
    cluster.isolate(cluster.followers[1])
    cluster.leader.pause()

    cluster.reset()

    assert list(watch) == []
    with pytest.raises(ClusterError, match="ask it for a new client"):
        client.put("late", 1)
    assert ([node.pid for node in cluster.nodes], cluster.urls) == (pids, urls)
    assert config(cluster.leader) | {"max_data_bytes": 0} == before | {"max_data_bytes": 0}
    assert cluster.client().put("a", 2, request_id="same", w="all").version == version
    assert [node.client().get("a").value for node in cluster.nodes] == [2] * 3
    with redis.from_url(cluster.redis_url) as connection:
        assert connection.script_exists(script) == [False]
    assert cluster.leader.log().count("it created the cluster") == 1
