"""Databases and large steps in a cluster that is upgraded, under load, from the last release without them."""

import subprocess
import sys

import pytest
import redis

from retinue import Client
from retinue.cluster.ports import free_ports
from retinue.errors import ClusterError, NotServing
from tests.clusters import RecordedCluster
from tests.releases.workload import connect
from tests.system.cluster.verification import agree, led, status, verify
from tests.system.cluster.workload import Load
from tests.waiting import wait_until

LOOKALIKES = [b"\x7f", b"\x7f----------1:a", b"\x7fabcdefghij0=", b"\x7fabcdefghij1:a"]
ORDERS = [("follower1", "follower2", "leader"), ("leader", "follower1", "follower2")]


def check_refusals(cluster, old):
    """Whichever node is asked, nothing is written to another database, or to database 0 instead."""
    for name, port in zip(cluster.names, cluster.ports, strict=True):
        if name in old:
            with Client(f"127.0.0.1:{port}", db=1, retry=False) as client, pytest.raises(NotServing, match="upgrade"):
                client.put("a", "early")
        else:
            response = cluster.request(name, "PUT", "/kv/a?db=1", {"value": "early"})
            assert (response.status, "Upgrade and start" in response.json()["detail"]) == (409, True)
            assert status(cluster, name)["store_format"] < 7
    if "leader" not in old:
        for words in ("SET", b"\xff", 1), ("MOVE", LOOKALIKES[0], 1):
            with pytest.raises(redis.ResponseError, match=f"Upgrade and start {' and '.join(old)},"):
                cluster.redis("leader", *words)
    assert cluster.redis("leader", "SET", LOOKALIKES[1], "old")


def check_backup(cluster, file):
    """What the old release says of a backup."""
    file.write_bytes(cluster.request("leader", "GET", "/backup").body)
    code = "import sys, pathlib, retinue.backup.reading as r; r.check(pathlib.Path(sys.argv[1]))"
    with cluster.old_release():
        return subprocess.run([sys.executable, "-c", code, file], capture_output=True, text=True).stderr


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("order", ORDERS)
def test_databases_wait_for_the_last_member_and_old_keys_keep_their_meaning(order, tmp_path):
    def is_whole():
        return led(cluster) == "leader" and {each["state"] for each in status(cluster, "leader")["followers"]} == {
            "live"
        }

    settings = {"write_quorum": "1", "forward_writes": "true"}
    cluster, history = RecordedCluster(tmp_path / "cluster", free_ports(3), settings, release="323a153"), []
    try:
        with cluster.old_release():
            cluster.start()
        for key in LOOKALIKES:
            cluster.redis("leader", "SET", key, "old")
        with Load(cluster, history, "load") as load:
            for done, name in enumerate(order):
                check_refusals(cluster, order[done:])
                cluster.stop([name])
                load.wait_for_writes(50)
                cluster.start([name])
                wait_until(is_whole, "the configured leader has both followers")
                load.wait_for_writes(50)
            assert check_backup(cluster, tmp_path / "before") == ""
            with connect(cluster.ports[0]) as client:
                client.select(1)
                client.mset({"a": "one", b"\xff": bytes(5 << 20), **dict.fromkeys(range(20_000), "v")})
            cluster.stop(["leader"])
            load.wait_for_writes(50)
            with pytest.raises(ClusterError, match="has format 7"), cluster.old_release():
                cluster.start(["leader"])
            cluster.start(["leader"])
            wait_until(is_whole, "the configured leader has both followers")
        wait_until(lambda: agree(cluster), "all logs are equal")
        assert "has backup format 3" in check_backup(cluster, tmp_path / "after")
        for port in cluster.ports:
            with connect(port) as client:
                assert (sorted(client.keys("\x7f*")), client.mget(*LOOKALIKES, "a")) == (
                    LOOKALIKES,
                    [b"old"] * 4 + [None],
                )
                client.select(1)
                assert (client.get("a"), client.dbsize()) == (b"one", 20_002)
        verify(cluster, history)
    finally:
        cluster.stop()
