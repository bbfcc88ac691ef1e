"""The directories that each release's `LocalCluster` has left are opened by today's."""

import json

import pytest
import redis

from retinue import LocalCluster
from retinue.cluster.local.cluster import Cluster
from retinue.plumbing.ports import free_ports
from tests.releases.record_databases import observe_databases
from tests.releases.record_embedded import NODE_COUNTS
from tests.releases.recorded import releases_with, store_addresses, unpack
from tests.releases.workload import request


def move_to_ports(directory, ports, proxy_port):
    """Other programs may have the recorded ports, so the nodes must neither take them nor connect to them."""
    state = json.loads((directory / "cluster.json").read_text())
    for node, port in zip(state["nodes"], ports, strict=True):
        node["port"] = port
    proxy = json.loads((directory / "proxy.json").read_text()) | {"port": proxy_port}
    (directory / "cluster.json").write_text(json.dumps(state))
    (directory / "proxy.json").write_text(json.dumps(proxy))
    store_addresses(Cluster.load(directory))


@pytest.mark.parametrize("count", NODE_COUNTS)
@pytest.mark.parametrize("release", releases_with("embedded1.tar.xz"))
def test_a_directory_opens_with_its_nodes_ports_and_keys_and_takes_writes(release, count, tmp_path):
    expected = json.loads((unpack(release, f"embedded{count}", tmp_path) / "expected.json").read_text())
    *ports, proxy_port = free_ports(count + 1)
    move_to_ports(tmp_path, ports, proxy_port)
    with LocalCluster(directory=tmp_path) as cluster:
        assert cluster.urls == [f"http://127.0.0.1:{port}" for port in ports]
        assert cluster.proxy_url == f"redis://127.0.0.1:{proxy_port}/0"
        cluster.wait_for_replication()
        for port in ports:
            assert observe_databases(port) == expected
            status = request(port, "GET", "/status").json_object
            assert (status["voter"], status["quarantined"], status["healed"]) == (True, False, None)
        with redis.Redis("127.0.0.1", proxy_port, db=15) as client:
            assert client.rpush(b"old/\xff\0list", "later") == 3
        assert cluster.client().request("PUT", "/kv/new?w=all", {"value": 1})["acks"] == count - 1
