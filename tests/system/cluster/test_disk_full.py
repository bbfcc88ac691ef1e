"""A full disk: writes are refused before they get a version, reads continue, and freeing space is enough to recover."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from retinue.client.blocking import Client
from retinue.cluster.local.cluster import Cluster
from retinue.plumbing.ports import free_ports
from tests.system.cluster.verification import status, stop_cleanly, wait_for_agreement
from tests.waiting import wait_until

VALUE = "x" * 60_000
FULL_DISK_TIMEOUT_MS = 500
"""For writes that may meet a full disk, and then wait for their whole timeout."""


def may_mount() -> bool:
    """Whether this user can mount a tmpfs. It is tried, because root in a container may not be allowed to."""
    if os.geteuid() != 0:
        return False
    command = ["unshare", "--mount", "mount", "-t", "tmpfs", "tmpfs", "/mnt"]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


pytestmark = pytest.mark.skipif(not may_mount(), reason="only root may mount the small disk that this test fills")


@contextmanager
def cluster_on_small_disk(
    directory: Path, name: str, mebibytes: int, min_free_bytes: int, failover_ms: int = 0
) -> Iterator[Cluster]:
    """A cluster in which this node has a file system of its own."""
    settings = {"write_quorum": "2", "min_free_bytes": str(min_free_bytes), "failover_ms": str(failover_ms)}
    cluster = Cluster(directory / "cluster", free_ports(4), settings)
    node_dir = cluster.node_dir(name)
    node_dir.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={mebibytes}m", "tmpfs", str(node_dir)], check=True)
    try:
        with cluster:
            yield cluster
    finally:
        subprocess.run(["umount", "--lazy", str(node_dir)], check=True)


def fill(cluster: Cluster, name: str, left_bytes: int) -> Path:
    """Fill a node's disk up to `left_bytes` with a file, and return its path."""
    ballast = cluster.node_dir(name) / "ballast"
    with ballast.open("wb", buffering=0) as file:
        disk = os.statvfs(ballast)
        left = disk.f_bavail * disk.f_frsize - left_bytes
        with suppress(OSError):
            while left > 0:
                left -= file.write(bytes(min(left, 1 << 16)))
    return ballast


def put(cluster: Cluster, key: str, value: str = "v", timeout_ms: int = 10_000) -> tuple[int, object]:
    response = cluster.request("leader", "PUT", f"/kv/{key}?timeout_ms={timeout_ms}", {"value": value}, timeout_s=20)
    return response.status, response.json_object["outcome"]


def test_low_space_on_the_leader_stops_writes_until_space_is_freed(tmp_path: Path) -> None:
    with cluster_on_small_disk(tmp_path, "leader", 32, min_free_bytes=8 << 20) as cluster:
        assert put(cluster, "color") == (200, "committed")
        ballast = fill(cluster, "leader", 4 << 20)
        wait_until(lambda: status(cluster, "leader")["disk_low"], "the leader notices")
        before = status(cluster, "leader")["last_version"]
        assert put(cluster, "color", "w") == (503, "not_written")
        assert status(cluster, "leader")["last_version"] == before
        for query in ("", "?read=strong", "?read=local"):
            assert cluster.request("leader", "GET", f"/kv/color{query}").json()["value"] == "v"
        ballast.unlink()
        wait_until(lambda: put(cluster, "color", "w") == (200, "committed"), "writes resume")
        wait_for_agreement(cluster)


def test_a_full_disk_of_the_leader_which_is_stopped_and_comes_back(tmp_path: Path) -> None:
    with cluster_on_small_disk(tmp_path, "leader", 16, min_free_bytes=0) as cluster:
        assert put(cluster, "color") == (200, "committed")
        ballast = fill(cluster, "leader", 1 << 20)
        outcomes = [put(cluster, f"big{number}", VALUE, FULL_DISK_TIMEOUT_MS) for number in range(40)]
        assert set(outcomes) <= {(200, "committed"), (504, "unknown"), (503, "not_written")}
        wait_until(lambda: status(cluster, "leader")["disk_low"], "the leader notices")
        assert outcomes.count((504, "unknown")) <= 2
        assert put(cluster, "color", "w") == (503, "not_written")
        for path in ("/get/color", "/kv/color?read=local"):
            assert cluster.request("leader", "GET", path).json()["value"] == "v"
        # A leader that cannot write cannot confirm its leadership either, and reports that in time.
        assert {cluster.request("leader", "GET", f"/kv/color{query}").status for query in ("", "?read=strong")} == {503}
        ballast.unlink()
        wait_until(lambda: put(cluster, "color", "w") == (200, "committed"), "writes resume")
        ballast = fill(cluster, "leader", 1 << 20)
        wait_until(lambda: put(cluster, "big", VALUE, FULL_DISK_TIMEOUT_MS)[0] == 503, "the disk is full again")
        stop_cleanly(cluster)
        ballast.unlink()
        cluster.start()
        wait_until(lambda: put(cluster, "color", "w") == (200, "committed"), "writes resume")
        wait_for_agreement(cluster)


def test_a_full_disk_of_a_follower_does_not_affect_the_others(tmp_path: Path) -> None:
    with cluster_on_small_disk(tmp_path, "follower1", 16, min_free_bytes=0) as cluster:
        assert put(cluster, "color") == (200, "committed")
        wait_for_agreement(cluster)
        ballast = fill(cluster, "follower1", 1 << 20)
        for number in range(40):
            assert put(cluster, f"big{number}", VALUE) == (200, "committed")
        wait_until(lambda: status(cluster, "follower1")["disk_low"], "the follower notices")
        assert cluster.request("follower1", "GET", "/kv/color").json()["value"] == "v"
        assert put(cluster, "color", "w") == (200, "committed")
        ballast.unlink()
        wait_for_agreement(cluster, 30)
        assert cluster.running("follower1")


def test_clients_follow_when_the_disk_of_the_leader_is_full(tmp_path: Path) -> None:
    with cluster_on_small_disk(tmp_path, "leader", 16, min_free_bytes=0, failover_ms=1500) as cluster:
        with Client(",".join(map(cluster.url, cluster.names))) as client:
            client.put("color", "v")
            ballast = fill(cluster, "leader", 1 << 20)
            for number in range(40):
                client.put(f"big{number}", VALUE)
        assert status(cluster, "leader")["role"] == "leader", "it learns of no other leader"
        leads = [cluster.request(name, "GET", "/leader").status == 200 for name in cluster.names]
        assert (leads[0], leads.count(True)) == (False, 1)
        ballast.unlink()
        wait_for_agreement(cluster, 30)
