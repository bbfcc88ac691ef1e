"""A client that has seen a recovered cluster leaves the earlier one, also with a watch that is open there."""

import asyncio
from contextlib import aclosing, closing

import pytest

from retinue import AsyncClient, Client
from retinue.backup.seeding import seed
from retinue.cluster.ports import free_ports
from retinue.core.entries import Configuration
from retinue.core.origin import successor_id
from retinue.settings import Settings
from retinue.storage.store import Store
from tests.serving import Host, wait_until


class Clusters:
    """Two clusters of one node, out of each other's reach. `new` was recovered from `old`."""

    def __init__(self, host, folder):
        self.host, self.folder = host, folder
        self.urls = []
        self.old = self.start("old")
        with closing(Store(folder / "new")) as store:
            seed(store, successor_id(self.old.node.replica.cluster_id, 1000, "f" * 32), Configuration(0), [], {})
        self.new = self.start("new")

    def start(self, name):
        [port] = free_ports(1)
        self.urls.append(f"http://127.0.0.1:{port}")
        settings = Settings(port=port, followers=(), write_quorum=0, synchronous="OFF", data_dir=self.folder / name)
        served = self.host.start(settings)
        wait_until(lambda: served("PUT", "/kv/color", {"value": name}).status == 200)
        return served

    def show_new(self, client):
        """Have the client learn of the recovery, and then write to the old cluster."""
        client._router.seen.learn(client._router.seen.state, self.new.node.replica.cluster_id, "")
        assert self.old("PUT", "/kv/color", {"value": "split"}).status == 200


@pytest.fixture
def clusters(tmp_path):
    with closing(Host()) as host:
        yield Clusters(host, tmp_path)


def test_an_open_watch_moves_to_the_recovered_cluster(clusters):
    with Client(clusters.urls) as client, closing(client.watch(timeout=60)) as changes:
        assert next(changes).value == "old"
        clusters.show_new(client)
        assert next(changes).value == "new"


def test_an_open_async_watch_does_too(clusters):
    async def values():
        async with AsyncClient(clusters.urls) as client, aclosing(client.watch(timeout=60)) as changes:
            first = await anext(changes)
            clusters.show_new(client)
            return first.value, (await anext(changes)).value

    assert asyncio.run(values()) == ("old", "new")
