"""Reads through a proxy, when the proxy or the leader is of the last release in which each read takes a position."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest

from retinue import __version__
from retinue.cluster.ports import free_ports
from tests.clusters import RecordedCluster
from tests.proxy.process import ProxyProcess
from tests.proxy.test_reads import read_own_writes
from tests.system.cluster.verification import led, status
from tests.waiting import wait_until


@pytest.mark.parametrize("is_proxy_old", [False, True], ids=["new-proxy", "old-proxy"])
def test_a_client_reads_its_own_writes_while_leaders_of_both_releases_take_turns(tmp_path, is_proxy_old):
    def wait_for_writes():
        version = status(cluster, led(cluster))["last_version"]
        wait_until(lambda: client.done() or status(cluster, led(cluster))["last_version"] > version + 10)

    cluster = RecordedCluster(tmp_path / "cluster", free_ports(3), {"write_quorum": "1"}, release="5cddc29")
    stopped = threading.Event()
    try:
        cluster.start(["leader", "follower1"])
        with cluster.old_release():
            cluster.start(["follower2"])
        with cluster.old_release() if is_proxy_old else nullcontext():
            proxy = ProxyProcess(map(cluster.url, cluster.names))
        with ThreadPoolExecutor(1) as threads, proxy:
            client = threads.submit(read_own_writes, proxy.connect(), 0, stopped)
            wait_for_writes()
            for name, is_new in ("follower2", False), ("follower1", True):
                cluster.request(name, "POST", "/promote", {}, timeout_s=60).checked()
                wait_for_writes()
                assert (status(cluster, led(cluster))["release"] == __version__) == is_new
            stopped.set()
            assert client.result()
    finally:
        cluster.stop()
