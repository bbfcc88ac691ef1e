"""A large flush behind the proxy, in a cluster that is upgraded from a release without the sparing flush."""

import pytest

from retinue.cluster.ports import free_ports
from retinue.errors import ClusterError
from retinue.links.handshake import PROTOCOLS
from retinue.node.writes.commands import LISTED_KEYS
from tests.clusters import RecordedCluster
from tests.proxy.process import ProxyProcess
from tests.system.cluster.verification import agree, led, status
from tests.waiting import wait_until


@pytest.mark.slow
def test_a_flush_raises_the_store_format_only_after_the_last_upgrade(tmp_path):
    def wait_for_protocols(*protocols):
        def spoken():
            followers = status(cluster, "leader")["followers"]
            return [each["link"]["protocol"] for each in followers if each["state"] == "live"]

        wait_until(lambda: led(cluster) == "leader" and spoken() == [*protocols])

    def formats_after_flush(count):
        assert (conn("MSET", *range(2 * count)), conn("FLUSHALL")) == (b"+OK", b"+OK")
        wait_until(lambda: agree(cluster))
        assert {cluster.redis(name, "DBSIZE") for name in cluster.names} == {0}
        return {status(cluster, name)["store_format"] for name in cluster.names}

    cluster = RecordedCluster(tmp_path / "cluster", free_ports(3), {"write_quorum": "1"}, release="83c05c4")
    try:
        cluster.start(["leader", "follower1"])
        with cluster.old_release():
            cluster.start(["follower2"])
        wait_for_protocols(PROTOCOLS.newest, 12)
        with ProxyProcess(map(cluster.url, cluster.names)) as proxy:
            conn = proxy.connect()
            assert formats_after_flush(LISTED_KEYS + 1) == {5}
            cluster.restart("follower2")
            wait_for_protocols(PROTOCOLS.newest, PROTOCOLS.newest)
            assert formats_after_flush(1) == {5}
            assert formats_after_flush(LISTED_KEYS + 1) == {8}
        cluster.stop(["follower2"])
        with pytest.raises(ClusterError, match="has format 8"), cluster.old_release():
            cluster.start(["follower2"])
    finally:
        cluster.stop()
