"""No client of a local cluster accepts a node of another directory, which has taken one of its ports."""

import asyncio
import json
import pickle
import shutil
import subprocess
from contextlib import closing

import pytest
import redis

from retinue import Client, LocalCluster
from retinue.cli import main
from retinue.client.exchange import parse_address
from retinue.client.pool import Pools
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.proxy import PROXY, start_proxy
from retinue.dashboard.nodes import PolledNodes
from retinue.errors import Unreachable
from retinue.plumbing.files import directory_id
from retinue.plumbing.ports import free_ports
from retinue.plumbing.processes import RETINUE
from retinue.server.http.routes import ROUTES
from tests.serving import lone_leader, wait_until

REASON = "a node of another directory has this port"


@pytest.fixture
def other(host, tmp_path):
    served = lone_leader(host, memory=False, data_dir=tmp_path / "other" / "leader")
    version = served("PUT", "/kv/k", {"value": "foreign"}).json()["version"]
    yield served
    assert served.last_version == version
    host.stop(served)


@pytest.fixture
def misled(other, tmp_path):
    """A running cluster whose state file has the port of the other node."""
    with Cluster(tmp_path / "own", free_ports(1), {"write_quorum": "0"}) as cluster:
        file = cluster.data_dir / "cluster.json"
        state = json.loads(file.read_text())
        state["nodes"][0]["port"] = other.http.port
        file.write_text(json.dumps(state))
        yield Cluster.load(cluster.data_dir)


def test_every_route_refuses_another_directory(other, tmp_path):
    for route in ROUTES:
        path, body = route.path.replace("{", "").replace("}", ""), '{"value": 1}' if route.writes else ""
        head = f"{route.method} {path} HTTP/1.1\r\nHost: localhost\r\nRetinue-Directory: {directory_id(tmp_path)}"
        request = f"{head}\r\nConnection: close\r\nContent-Length: {len(body)}\r\n\r\n{body}"
        response = other.client.send_raw(request.encode())
        assert response.startswith(b"HTTP/1.1 421"), path
        assert b'"outcome":"not_written"' in response


def test_a_node_belongs_to_the_directory_that_has_its_link(nodes, tmp_path):
    (disk := tmp_path / "disk" / "data").mkdir(parents=True)
    nodes.directory(1).symlink_to(disk)
    nodes.start(1)
    assert nodes[1]("GET", "/livez", headers={"Retinue-Directory": directory_id(tmp_path)}).status == 200


def test_a_member_elsewhere_may_lead(nodes, other, tmp_path):
    nodes.start(1, 2, forward_writes=True)
    nodes.start(0, data_dir=tmp_path / "elsewhere" / "leader")
    nodes.wait_for(2)
    headers = {"Retinue-Directory": directory_id(tmp_path)}
    wait_until(lambda: nodes[1]("PUT", "/kv/k", {"value": "forwarded"}, headers).status == 200)
    urls = [other.http.url, nodes.url(1)]
    with Client(urls, _directories=dict.fromkeys(map(parse_address, urls), directory_id(tmp_path))) as client:
        client.put("k", "own")
        assert client.get("k").value == "own"


def test_clients_that_outlive_their_store_spare_its_copy(nodes, tmp_path):
    with LocalCluster(directory=tmp_path / "own") as store:
        store.client().put("k", "v")
        pickled = pickle.dumps([store.client(retry=False), store.leader.client(retry=False)])
        async_client, nodes.ports[0] = store.async_client(retry=False), parse_address(store.urls[0]).port
    shutil.copytree(tmp_path / "own", tmp_path / "copy")
    nodes.start(0, data_dir=tmp_path / "copy" / "leader", followers=(), write_quorum=0)
    nodes.wait_for(0)

    async def delete():
        async with async_client:
            await async_client.delete("k")

    with pytest.raises(Unreachable, match=REASON):
        asyncio.run(delete())
    for client in pickle.loads(pickled):
        with pytest.raises(Unreachable, match=REASON):
            client.delete("k")
        with pytest.raises(Unreachable, match=REASON):
            next(client.watch())
    assert nodes[0]("GET", "/kv/k").json()["value"] == "v"


def test_subcommands_treat_the_node_as_down(misled, monkeypatch, tmp_path, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DATA_DIR", str(misled.data_dir))
    for line in ("get k", "put k v", "delete k", "scan", "status", "config", "verify", "doctor"):
        assert main(line.split()) != 0, line
        assert REASON in " ".join("".join(capsys.readouterr()).split()), line
    assert main(["get", "k", "--url", misled.url("leader")]) == 0


def test_the_launcher_and_the_sidecars_treat_the_node_as_down(misled):
    async def poll():
        with closing(Pools()) as pools:
            polled = PolledNodes(pools, {"leader": misled.url("leader")}, misled)
            await polled.poll()
            return polled.newest

    assert REASON in misled.health.why_not_listening("leader")
    assert asyncio.run(poll()) is None
    start_proxy(misled)
    try:
        wait_until(lambda: "does not respond" in (misled.data_dir / PROXY.log_name).read_text())
    finally:
        PROXY.stop(misled.data_dir)


def test_the_subcommand_proxy_follows_a_directory_that_was_replaced(tmp_path, monkeypatch):
    arguments = tmp_path / "data", free_ports(1), {"write_quorum": "0"}
    monkeypatch.setenv("DATA_DIR", str(tmp_path / "data"))
    with (
        Cluster(*arguments) as first,
        subprocess.Popen([*RETINUE, "proxy", "--port=0"], stdout=subprocess.PIPE) as proxy,
    ):
        try:
            url = proxy.stdout.readline().split()[-1].decode()
            first.stop()
            first.data_dir.rename(tmp_path / "former")
            with Cluster(*arguments), redis.from_url(url, socket_timeout=30) as client:
                assert client.set("k", "v")
        finally:
            proxy.terminate()
