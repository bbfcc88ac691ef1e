"""The directories that each release's `LocalCluster` has left are opened by today's, also while they run."""

import json
import shutil
import time
from contextlib import suppress

import pytest
import redis

from retinue import LocalCluster, __version__
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.lifetime import WATCH_POLL_S
from retinue.cluster.local.proxy import PROXY
from retinue.plumbing.ports import free_ports
from tests.cluster.embedded.programs import HOLDER, PACKAGE, install, program
from tests.releases.record_databases import observe_databases
from tests.releases.record_embedded import NODE_COUNTS
from tests.releases.recorded import PREVIOUS, releases_with, source_of, store_addresses, unpack
from tests.releases.workload import request
from tests.waiting import wait_until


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


def test_a_program_of_the_previous_release_leaves_todays_nodes_running(tmp_path):
    """It restarts on its own code the nodes whose installation it takes for deleted."""
    python = install(tmp_path / "release", source_of(PREVIOUS) / "retinue")
    with LocalCluster(directory=tmp_path / "store") as store:
        pid = store.nodes[0].pid
        with program(tmp_path / "store", python=python, env={}) as old:
            assert old.stdout.readline()
            time.sleep(3 * WATCH_POLL_S)
            assert store.nodes[0].pid == pid


def test_a_running_store_restarts_its_processes_after_an_upgrade_in_place(tmp_path):
    python, directory = install(tmp_path / "release", source_of(PREVIOUS) / "retinue"), tmp_path / "store"
    with program(directory, HOLDER.replace("redis_url", "proxy_url"), python, env={}) as old:
        url, cluster = old.stdout.readline().strip(), Cluster.load(directory)
        with redis.from_url(url) as client:
            client.set("key", "value")
        (package,) = tmp_path.glob("release/lib/*/site-packages/retinue")
        shutil.rmtree(package)
        shutil.copytree(PACKAGE, package)
        for process in (cluster.find_process("leader"), PROXY.process(directory)):
            process.kill()

        def read():
            with suppress(redis.ConnectionError), redis.from_url(url) as client:
                return client.get("key")

        wait_until(lambda: read() == b"value", "the node and the proxy run again")
        assert request(cluster.ports[0], "GET", "/status").json_object["release"] == __version__
