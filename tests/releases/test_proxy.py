"""Today's proxy in front of a cluster that is upgraded from the last release without circuits."""

import itertools

from retinue import __version__
from retinue.cluster.local import Cluster
from retinue.cluster.ports import free_ports
from tests.proxy.process import ProxyProcess
from tests.proxy.serving import ask, read, send
from tests.releases.recorded import source_of
from tests.system.cluster.verification import agree, led, status
from tests.waiting import wait_until


def test_it_forwards_during_a_rolling_upgrade_and_hides_a_failover_after_it(tmp_path, monkeypatch):
    cluster = Cluster(tmp_path / "cluster", free_ports(3), {"write_quorum": "1", "resp": "true"})
    counts = itertools.count(1)

    def increment(conn):
        assert ask(conn, "INCR n; MULTI; INCR n; EXEC") == f":{next(counts)} +OK +QUEUED *1 :{next(counts)}"

    def wait_for_protocols(*protocols):
        def are_live():
            followers = status(cluster, "leader")["followers"]
            return [each["link"]["protocol"] for each in followers if each["state"] == "live"] == [*protocols]

        wait_until(lambda: led(cluster) == "leader" and are_live(), f"the leader speaks {protocols}")

    def connect():
        """A connection to the current leader. Only a proxy with clients looks for that at once."""
        epoch = status(cluster, "leader")["epoch"]
        wait_until(lambda: proxy.connect() and f"leads in epoch {epoch}\n" in proxy.log, poll_s=0.2)
        return proxy.connect()

    try:
        with monkeypatch.context() as patched:
            patched.setenv("PYTHONPATH", str(source_of("323a153")))
            cluster.start()
        assert __version__ not in {status(cluster, name)["release"] for name in cluster.names}
        with ProxyProcess(map(cluster.url, cluster.names)) as proxy:
            increment(old := proxy.connect())
            assert "opens no circuits (it runs an earlier release)" in proxy.log

            cluster.restart("follower1")
            wait_for_protocols(9, 9)
            increment(old)
            cluster.restart("leader")
            assert old.rest() == b""
            wait_for_protocols(14, 9)
            increment(mixed := connect())
            assert "a member runs another release" in proxy.log

            cluster.restart("follower2")
            wait_for_protocols(14, 14)
            increment(mixed)
            increment(upgraded := connect())

            # The followers save a write, and the leader dies before it hears of that.
            wait_until(lambda: agree(cluster))
            version, followers = status(cluster, "leader")["last_version"], cluster.names[1:]
            for name in followers:
                cluster.pause(name)
            send(upgraded, "INCR n")
            wait_until(lambda: status(cluster, "leader")["last_version"] > version)
            cluster.pause("leader")
            for name in followers:
                cluster.resume(name)
            wait_until(lambda: all(status(cluster, name)["last_version"] > version for name in followers))
            cluster.kill("leader")
            assert read(upgraded, 1) == f":{next(counts)}"
            increment(upgraded)
            assert mixed.rest() == b"", "a connection from before the last upgrade has no circuit"
    finally:
        cluster.stop()
