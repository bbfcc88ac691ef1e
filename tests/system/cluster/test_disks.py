"""Wiped, damaged, swapped and foreign data directories: unsafe starts are refused, and nothing is lost."""

import shutil
import time
from pathlib import Path

import pytest

from retinue import cli
from retinue.cluster.local.cluster import Cluster
from retinue.errors import ClusterError, Unreachable
from tests.clusters import RecordedCluster, StartCluster
from tests.system.cluster.verification import agree, dump, follower, put, status, wait_for_agreement
from tests.waiting import wait_until


def get(cluster: Cluster, key: str, node: str = "leader") -> object:
    return cluster.request(node, "GET", f"/kv/{key}").checked().json_object["value"]


def reason_of(cluster: Cluster, name: str) -> str:
    """Why a node is not serving; empty if it is, or does not respond yet."""
    try:
        response = cluster.request(name, "GET", "/health")
    except Unreachable:
        return ""
    return str(response.json_object["detail"]) if response.status == 503 else ""


def wipe(cluster: Cluster, name: str) -> None:
    if cluster.running(name):
        cluster.kill(name)
    shutil.rmtree(cluster.node_dir(name))


def damage(cluster: Cluster, name: str) -> None:
    """Flip one bit of the write-ahead log, among the later commits."""
    log = cluster.node_dir(name) / "retinue.db-wal"
    content = bytearray(log.read_bytes())
    content[len(content) * 3 // 4] ^= 1
    log.write_bytes(content)


@pytest.mark.slow
def test_wiped_followers_come_back_as_learners_and_are_admitted(cluster: RecordedCluster) -> None:
    for number in range(50):
        put(cluster, f"key{number}", number)
    for name in ("follower2", "follower3"):
        before = status(cluster, name)["node_id"]
        wipe(cluster, name)
        cluster.start([name])
        wait_until(lambda name=name: status(cluster, name)["voter"], f"{name} is admitted")  # type: ignore[misc]
        assert status(cluster, name)["node_id"] != before
    wait_for_agreement(cluster)
    cluster.kill("follower1")
    put(cluster, "color", "blue")
    cluster.kill("leader")
    cluster.promote("follower2")
    assert get(cluster, "color", "follower2") == "blue"


def test_a_wiped_leader_does_not_bootstrap_over_its_followers_and_reports_why(cluster: RecordedCluster) -> None:
    followers = cluster.names[1:]
    put(cluster, "color", "blue")
    wait_for_agreement(cluster)
    state, epoch = dump(cluster, "follower1"), status(cluster, "follower1")["epoch"]
    wipe(cluster, "leader")
    cluster.launch(["leader"])
    wait_until(lambda: "belong to a cluster already" in reason_of(cluster, "leader"), "the leader reports why")
    refused = cluster.request("leader", "PUT", "/kv/color", {"value": "red"}, timeout_s=10)
    assert (refused.status, refused.json_object["outcome"]) == (503, "not_written")
    assert [(dump(cluster, name), status(cluster, name)["epoch"]) for name in followers] == [(state, epoch)] * 5
    cluster.promote("follower1")
    wait_until(lambda: agree(cluster), "the wiped node follows and has caught up")
    put(cluster, "color", "green", "follower1")
    wait_until(lambda: status(cluster, "leader")["voter"], "it is admitted")
    assert reason_of(cluster, "leader") == ""


@pytest.mark.slow
def test_a_wiped_leader_does_not_bootstrap_while_the_others_are_down(start_cluster: StartCluster) -> None:
    """With a write quorum of all followers one promise is enough to lead, so the leader's own proves nothing."""
    cluster = start_cluster(followers=2, write_quorum=2)
    put(cluster, "color", "blue")
    cluster.stop()
    wipe(cluster, "leader")
    cluster.launch(["leader"])
    wait_until(lambda: "follower1, follower2" in cluster.last_words("leader"), "the leader logs what it waits for")
    time.sleep(1)  # until then it would have bootstrapped a cluster
    assert "follower1, follower2" in reason_of(cluster, "leader")
    assert status(cluster, "leader")["why_not_serving"] == reason_of(cluster, "leader")
    assert cluster.request("leader", "GET", "/leader").status == 503
    cluster.start(["follower1", "follower2"])
    wait_until(lambda: "belong to a cluster already" in reason_of(cluster, "leader"), "the leader has met the others")
    cluster.request("follower1", "POST", "/promote", {}, timeout_s=15).checked()
    wait_until(lambda: b"blue" in dump(cluster, "leader"), "the leader replicates everything")


@pytest.mark.slow
def test_three_nodes_are_lost_right_after_a_write_and_come_back_with_new_disks(cluster: RecordedCluster) -> None:
    lost = ["leader", "follower4", "follower5"]
    put(cluster, "kept", "blue")
    for process in [cluster.process(name) for name in lost]:
        process.kill()

    # Three of six nodes are enough to lead, however fresh the last write is; writes need a fourth.
    assert cluster.promote("follower1")["role"] == "leader"
    refused = [cluster.request("follower1", "PUT", "/kv/color", {"value": "blue"})]
    refused += [cluster.request("follower1", "PATCH", "/config", {"write_quorum": quorum}) for quorum in (2, 4)]
    for response in refused:
        assert (response.status, response.json_object["outcome"], response.json_object["missing"]) == (
            503,
            "not_written",
            lost,
        )

    for name in lost:
        shutil.rmtree(cluster.node_dir(name))
    cluster.launch(lost)
    wait_until(
        lambda: {follower(cluster, name, "follower1")["state"] for name in lost} == {"live"},
        "the new disks have caught up",
    )
    assert status(cluster, "follower1")["without_vote"] == lost
    refusal = cluster.request("follower1", "PUT", "/kv/color", {"value": "blue"}).json_object
    assert refusal["without_vote"] == lost
    assert "retinue promote --accept-loss" in refusal["detail"]
    cluster.promote("follower1", accept_loss=True)
    put(cluster, "color", "blue", "follower1")
    assert get(cluster, "kept", "follower1") == "blue"
    wait_until(lambda: all(status(cluster, name)["voter"] for name in cluster.names), "all may vote")


def test_nodes_with_damaged_logs_do_not_vote_until_they_have_caught_up(start_cluster: StartCluster) -> None:
    cluster = start_cluster(write_quorum=3)
    for name in ("follower4", "follower5"):
        cluster.kill(name)
    keys = [f"damaged{number}" for number in range(20)]
    for key in keys:
        put(cluster, key, key)
    for name in ("leader", "follower1", "follower2", "follower3"):
        cluster.kill(name)
    for name in ("leader", "follower1"):
        damage(cluster, name)

    cluster.start(["follower1", "follower4", "follower5"])
    assert (status(cluster, "follower1")["voter"], status(cluster, "follower1")["lost_commits"]) == (False, True)
    refused = cluster.request("follower4", "POST", "/promote?timeout_ms=500", {}, timeout_s=10)
    assert (refused.status, refused.json_object["acks"], refused.json_object["required_quorum"]) == (504, 2, 3)
    cluster.kill("follower1")
    cluster.start(["follower1"])
    assert not status(cluster, "follower1")["voter"]

    cluster.start()
    wait_for_agreement(cluster)
    for name in cluster.names:
        assert [get(cluster, key, name) for key in keys] == keys
    wait_until(lambda: all(status(cluster, name)["voter"] for name in cluster.names), "all vote again")
    assert not any(status(cluster, name)["lost_commits"] for name in cluster.names)


def test_a_lone_node_continues_with_its_remaining_data_when_the_operator_accepts_the_loss(
    start_cluster: StartCluster,
) -> None:
    cluster = start_cluster(followers=0, write_quorum=0)
    for number in range(20):
        put(cluster, f"key{number}", number)
    cluster.kill("leader")
    damage(cluster, "leader")
    cluster.launch()
    wait_until(lambda: "--accept-loss" in reason_of(cluster, "leader"), "the node reports why it does not lead")
    assert cluster.request("leader", "PUT", "/kv/color", {"value": "blue"}).status == 503
    assert cli.main(["promote", "--accept-loss", "--url", cluster.url("leader")]) == 0
    assert get(cluster, "key0") == 0
    put(cluster, "color", "blue")
    cluster.restart("leader")
    assert get(cluster, "color") == "blue"


@pytest.mark.slow
def test_the_directory_of_another_member_or_cluster_is_refused(start_cluster: StartCluster) -> None:
    cluster, other = start_cluster(followers=2, write_quorum=1, failover_ms=0), start_cluster(followers=1)
    put(cluster, "color", "blue")
    put(other, "foreign", "red")
    wait_for_agreement(other)
    other.stop()
    cluster.stop()
    own: Path = cluster.node_dir("follower1")
    kept = own.with_name("kept")
    own.rename(kept)
    shutil.copytree(cluster.node_dir("follower2"), own)
    with pytest.raises(ClusterError, match=r"follower1 has exited: .*belongs to the member follower2"):
        cluster.start()
    shutil.rmtree(own)
    shutil.copytree(other.node_dir("follower1"), own)
    cluster.launch()
    cluster.wait_healthy(["leader"])

    def refusal() -> object:
        link = follower(cluster, "follower1")["link"]
        return isinstance(link, dict) and link["refused"]

    wait_until(refusal, "the link is refused")
    assert b"color" not in dump(cluster, "follower1")
    assert b"foreign" not in dump(cluster, "leader")
