"""Long steps in a cluster of this release and of one whose nodes have no watcher."""

import pytest

from retinue.cluster.ports import free_ports
from tests.clusters import RecordedCluster
from tests.proxy.process import ProxyProcess
from tests.system.cluster.verification import agree, led, status
from tests.waiting import wait_until


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("old", [["leader"], ["follower1", "follower2"]], ids=["old leader", "old followers"])
def test_a_large_entry_causes_no_election(old, tmp_path):
    cluster = RecordedCluster(tmp_path / "cluster", free_ports(3), {"write_quorum": "2"}, release="83c05c4")
    try:
        cluster.start()
        with cluster.old_release():
            for name in old:
                cluster.restart(name)
        wait_until(lambda: led(cluster) == "leader" and status(cluster, "leader")["writable"])
        epoch = status(cluster, "leader")["epoch"]
        with ProxyProcess([cluster.url("leader")]) as proxy:
            conn = proxy.connect()
            conn.socket.settimeout(200)
            assert conn("ZADD", "large", *range(400_000)) == b":200000"
        wait_until(lambda: agree(cluster))
        assert {status(cluster, name)["epoch"] for name in cluster.names} == {epoch}
    finally:
        cluster.stop()
