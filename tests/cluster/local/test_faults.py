"""The partitions of a local cluster that no program holds, as `retinue start` runs it."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from retinue import LocalCluster
from retinue.cli import main
from retinue.cluster.local.cluster import Cluster
from retinue.errors import EXIT_DONE, ClusterError
from retinue.plumbing.ports import free_ports
from tests.waiting import wait_until


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, free_ports(3), {"write_quorum": "1", "failover_ms": "0"}) as started:
        yield started


def cuts(cluster: Cluster) -> list[list[str]]:
    return [cluster.request(name, "GET", "/config").checked().json_object["cut"] for name in cluster.names]


def reaches_all(cluster: Cluster) -> bool:
    return cluster.request("leader", "PUT", "/kv/k?w=2&timeout_ms=500", {"value": 1}, timeout_s=10).status == 200


def test_a_partition_survives_the_restart_of_a_node(cluster: Cluster) -> None:
    cluster.isolate("follower2")
    assert main(["restart", "follower2", "--data-dir", str(cluster.data_dir)]) == EXIT_DONE
    assert not reaches_all(cluster)
    cluster.kill("follower2")
    assert cluster.start() == ["follower2"], "the start does not wait for an isolated node to find a leader"
    assert not reaches_all(cluster)
    cluster.heal()
    wait_until(lambda: reaches_all(cluster), "the partition has ended")


def test_a_partition_survives_the_restart_of_both_its_sides(cluster: Cluster) -> None:
    cluster.isolate("follower2")
    before = cuts(cluster)
    for name in cluster.names:
        cluster.kill(name)
        cluster.start()
    assert cuts(cluster) == before
    assert not reaches_all(cluster)


def test_a_partition_ends_with_a_reboot(cluster: Cluster) -> None:
    cluster.isolate("follower1", "follower2")
    for name in cluster.names:
        cluster.kill(name)
    cluster.start()
    assert cuts(cluster) == [[], [], []]


@pytest.mark.parametrize("isolated", [["leader"], ["follower1", "follower2"]], ids="+".join)
@pytest.mark.parametrize("killed", ["leader", "follower1"])
def test_a_start_does_not_wait_for_a_quorum_that_a_partition_prevents(
    cluster: Cluster, isolated: list[str], killed: str
) -> None:
    cluster.isolate(*isolated)
    cluster.kill(killed)
    assert cluster.start() == [killed]
    assert cuts(cluster) == [["follower1", "follower2"], ["leader"], ["leader"]]
    cluster.heal()
    wait_until(lambda: reaches_all(cluster), "the partition has ended")


def test_a_partition_ends_with_a_restart_of_all_nodes(cluster: Cluster) -> None:
    cluster.isolate("follower2")
    directory = "--data-dir", str(cluster.data_dir)
    try:
        assert main(["restart", *directory]) == EXIT_DONE
        assert cuts(cluster) == [[], [], []]
    finally:
        main(["stop", *directory])


def test_the_doctor_advises_what_ends_a_partition(capsys) -> None:
    with LocalCluster(3) as store:
        doctor = ["doctor", "--url", store.leader.url]
        store.isolate(store.followers[0])
        assert main(doctor) != EXIT_DONE
        assert "LocalCluster.heal()" in " ".join(capsys.readouterr().out.split())
        store.heal()
        wait_until(lambda: main(doctor) == EXIT_DONE, "the doctor finds nothing wrong")


def test_each_isolation_ends_by_itself_and_a_paused_node_learns_of_it(cluster: Cluster) -> None:
    cluster.pause("follower1")
    assert cluster.paused("follower1")
    cluster.isolate("follower1")
    cluster.isolate("follower2")
    cluster.heal("follower2")
    cluster.resume("follower1")
    assert cuts(cluster) == [["follower1"], ["follower2", "leader"], ["follower1"]]
    with pytest.raises(ClusterError, match="There is no node follower3"):
        cluster.isolate("follower3")


def test_an_empty_follower_that_knows_no_members_does_not_prevent_a_partition(cluster: Cluster) -> None:
    cluster.isolate("follower2")
    cluster.wipe("follower2")
    cluster.isolate("follower1")
    cluster.heal("follower1")
    assert not reaches_all(cluster)
    cluster.heal("follower2")
    wait_until(lambda: reaches_all(cluster), "the empty follower has joined")


def test_a_partition_ends_with_a_stop(cluster: Cluster) -> None:
    cluster.isolate("follower2")
    assert main(["stop", "--data-dir", str(cluster.data_dir)]) == EXIT_DONE
    cluster.start()
    cluster.resume("follower2")  # This would send a network that is still recorded.
    assert cuts(cluster) == [[], [], []]
    wait_until(lambda: reaches_all(cluster), "all nodes are connected")


def test_the_partition_of_a_closed_store_does_not_reach_a_subcommand(tmp_path: Path) -> None:
    with LocalCluster(3, directory=tmp_path) as store:
        store.isolate(store.followers[0])
    cluster = Cluster.load(tmp_path)
    assert cluster is not None
    cluster.write_state({}, stopped=False)  # as after a power failure
    try:
        assert main(["start", "--data-dir", str(tmp_path)]) == EXIT_DONE
        for name in cluster.names:
            cluster.resume(name)
        assert cuts(cluster) == [[], [], []]
    finally:
        assert main(["stop", "--data-dir", str(tmp_path)]) == EXIT_DONE
