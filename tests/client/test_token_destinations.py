"""Where the clients and the lab send a token: never to an address that only a server has named."""

import asyncio
from contextlib import closing, contextmanager

import pytest

from retinue import AsyncClient, Client
from retinue.client.cluster_url import destination
from retinue.client.pool import Pools
from retinue.errors import ClusterError, NotLeader, SettingsError
from retinue.lab.targets.retinue_discovery import _advertised, find_cluster
from tests.lab.serving import responding, serving
from tests.waiting import in_loop, wait_until


@contextmanager
def unnamed_server():
    """Its URL, and the Authorization header of each request."""
    received = []

    def record(request, _):
        received.append(request.headers["Authorization"])
        return 200, {"Content-Type": "application/json"}, b'{"cluster_id": "another"}'

    with responding(record) as url:
        yield url, received


def test_neither_client_follows_a_follower_to_an_unnamed_leader(nodes):
    async def put():
        async with AsyncClient(nodes.url(1), token="token", retry=False) as client:
            await client.put("a", 1)

    nodes.start(1, 2, 0, failover_ms=0)
    wait_until(nodes.node(1).leader_url)
    with pytest.raises(NotLeader, match="only to addresses that you list"):
        asyncio.run(put())
    with Client(nodes.url(1), token="token", retry=False) as client, pytest.raises(NotLeader, match="that you list"):
        client.put("a", 1)


def test_the_token_of_the_environment_is_only_for_the_url_of_the_environment(monkeypatch):
    monkeypatch.setenv("RETINUE_URL", "127.0.0.1:1")
    monkeypatch.setenv("RETINUE_TOKEN", "token")
    assert (destination(None, "", None).token, destination("127.0.0.1:2", "", None).token) == ("token", "")


@in_loop
async def test_the_lab_refuses_members_that_were_not_named():
    with unnamed_server() as (other, received):
        status = {"cluster_id": "own", "node": "leader", "members": [{"name": "follower1", "url": other}]}
        with serving({"GET /status": lambda *_: (200, status)}) as url, closing(Pools("token", [url])) as servers:
            with pytest.raises(SettingsError, match="Your token goes only to addresses that you name"):
                await find_cluster(servers, url)
            assert received == []


@pytest.mark.parametrize("role", ["leader", "follower"])
@in_loop
async def test_the_lab_checks_an_advertised_address_only_without_a_token(role):
    with unnamed_server() as (url, received):
        reports = {"leader_url": url, "followers": [{"name": "follower1", "link": {"advertise_url": url}}]}
        status = {"cluster_id": "own"} | (reports if role == "follower" else {"leader_url": url})
        with closing(Pools()) as servers, pytest.raises(ClusterError, match="leads to another server"):
            await _advertised(servers, status, ["follower1"])
        with closing(Pools("token")) as servers:
            await _advertised(servers, status, ["follower1"])
        assert received == [None]
