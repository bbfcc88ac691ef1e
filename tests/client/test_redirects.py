"""A leader's address that leads to another cluster, as it does behind a tunnel, is used by none of our programs."""

import asyncio
import json
from contextlib import closing

import pytest

from retinue import AsyncClient, Client
from retinue.cli import main
from retinue.client.pool import Pools
from retinue.errors import ClusterError, NotLeader
from retinue.lab.targets.retinue_discovery import find_cluster
from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import Settings
from tests.server.proxy.process import ProxyProcess
from tests.waiting import wait_until

OTHER_CLUSTER = "leads to another cluster"


def start(nodes):
    nodes.start(1, 2, 0, failover_ms=0)
    nodes.put("blue")
    wait_until(lambda: nodes.node(1).leader_url() and nodes.node(2).leader_url())


def start_lone_leader(host, port):
    served = host.start(Settings(port=port, memory=True))
    wait_until(lambda: served("PUT", "/kv/k", {"value": "other"}).status < 300)
    return served


@pytest.fixture
def other(nodes, host):
    """The only node of another cluster. It has the address that the leader of `nodes` advertises."""
    [port] = free_ports(1)
    served = start_lone_leader(host, port)
    nodes.own = {0: {"advertise_url": f"http://127.0.0.1:{port}"}}
    start(nodes)
    version = served.last_version
    yield served
    assert served.last_version == version
    host.stop(served)


@pytest.mark.main
@pytest.mark.parametrize("is_listed", [False, True])
def test_no_write_or_read_follows_a_redirect_to_another_cluster(nodes, other, is_listed):
    urls = [nodes.url(1), *[other.http.url] * is_listed]
    with Client(urls, retry=False) as client:
        for call in (
            lambda: client.put("k", "own"),
            lambda: client.get("k", read="committed"),
            lambda: client.scan(read="strong"),
            lambda: client.request("PATCH", "/config", {"write_quorum": 0}, at_leader=True),
        ):
            with pytest.raises(NotLeader, match=OTHER_CLUSTER):
                call()


def test_neither_does_the_asyncio_client(nodes, other):
    async def put():
        async with AsyncClient(nodes.url(1), timeout_s=2) as client:
            await client.put("k", "own")

    with pytest.raises(NotLeader, match=OTHER_CLUSTER):
        asyncio.run(put())


def test_a_listed_address_of_the_leader_is_still_found(nodes, other):
    with Client([nodes.url(1), nodes.url(0)]) as client:
        client.put("k", "own")
        assert client.get("k", read="strong").value == "own"


def test_a_leader_from_an_earlier_redirect_is_left_when_another_cluster_takes_its_port(nodes, host):
    start(nodes)
    with Client(nodes.url(1), retry=False) as client:
        client.put("k", "own")
        nodes.stop(0)
        other = start_lone_leader(host, nodes.ports[0])
        for call in lambda: client.put("k", "own"), lambda: client.get("k", read="committed"):
            with pytest.raises(NotLeader, match=OTHER_CLUSTER):
                call()
    assert other("GET", "/kv/k").json_object["value"] == "other"
    host.stop(other)


def test_a_client_follows_a_redirect_into_its_recreated_cluster(nodes):
    start(nodes)
    with Client(nodes.url(1), retry=False) as client:
        client.put("k", "old")
        nodes.wipe(0, 1, 2)
        start(nodes)
        client.put("k", "new")
        assert client.get("k", read="strong").value == "new"


def test_the_lab_refuses_a_member_of_another_cluster(nodes, other):
    async def discover():
        with closing(Pools()) as servers:
            await find_cluster(servers, nodes.url(1))

    with pytest.raises(ClusterError, match=OTHER_CLUSTER):
        asyncio.run(discover())


def test_the_removal_of_a_leader_goes_to_no_other_cluster(nodes, other, capsys):
    assert main(["member", "remove", "leader", "--url", nodes.url(0)]) != 0
    assert OTHER_CLUSTER in capsys.readouterr().err


def test_the_doctor_examines_the_cluster_at_the_given_address(nodes, host, capsys):
    """Another cluster has the ports of both followers, and so the majority of the nodes that respond."""
    start(nodes)
    nodes.stop(0, 1, 2)
    follower = host.start(Settings(port=nodes.ports[2], memory=True, role="follower"))
    leader = host.start(Settings(port=nodes.ports[1], memory=True, followers=(nodes.url(2),)))
    wait_until(lambda: follower.node.leader_url() == nodes.url(1))
    nodes.start(0)
    main(["doctor", "--json", "--url", nodes.url(0)])
    members = json.loads(capsys.readouterr().out)["members"]
    assert [each["url"] for each in members if each["responds"]] == [nodes.url(0)]
    for served in leader, follower:
        host.stop(served)


def test_the_proxy_takes_no_leader_of_another_cluster(nodes, other):
    with ProxyProcess([nodes.url(1)]) as proxy:
        wait_until(lambda: OTHER_CLUSTER in proxy.log)
        assert "leads in epoch" not in proxy.log
