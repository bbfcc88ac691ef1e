"""A client that has seen a recovered cluster leaves the earlier one, also with a watch that is open there."""

import asyncio
from contextlib import aclosing, closing

import pytest

from retinue import AsyncClient, Client
from retinue.core.entries import Configuration
from retinue.core.origin import successor_id
from retinue.node.storage.store import Store
from retinue.server.backup.seeding import seed
from tests.serving import wait_until


@pytest.fixture
def urls(nodes):
    """Two clusters of one node, out of each other's reach. `new` was recovered from `old`."""

    def start(name):
        nodes.start(name, role="leader", followers=(), write_quorum=0)
        wait_until(lambda: nodes[name]("PUT", "/kv/color", {"value": name}).status == 200)

    start("old")
    with closing(Store(nodes.directory("new"))) as store:
        seed(store, successor_id(nodes.node("old").replica.cluster_id, 1000, "f" * 32), Configuration(0), [], {})
    start("new")
    return [nodes.url("old"), nodes.url("new")]


def show_new(nodes, client):
    """Have the client learn of the recovery, and then write to the old cluster."""
    client._router.seen.learn(client._router.seen.state, nodes.node("new").replica.cluster_id, "")
    assert nodes["old"]("PUT", "/kv/color", {"value": "split"}).status == 200


def test_an_open_watch_moves_to_the_recovered_cluster(nodes, urls):
    with Client(urls) as client, closing(client.watch(timeout=60)) as changes:
        assert next(changes).value == "old"
        show_new(nodes, client)
        assert next(changes).value == "new"


def test_an_open_async_watch_does_too(nodes, urls):
    async def values():
        async with AsyncClient(urls) as client, aclosing(client.watch(timeout=60)) as changes:
            first = await anext(changes)
            show_new(nodes, client)
            return first.value, (await anext(changes)).value

    assert asyncio.run(values()) == ("old", "new")
