"""`store.py` of docs/queues.md keeps all nodes when lookups overlap. Plain redis-py ends up with one, and hangs."""

import asyncio
import re
import runpy
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis.asyncio

from bench.jobs_apps import App

LOOKUPS = 8


def in_threads(sentinel):
    with sentinel, ThreadPoolExecutor(LOOKUPS) as threads:
        return list(threads.map(sentinel.discover_master, ["mymaster"] * LOOKUPS))


def in_tasks(sentinel):
    async def look_up():
        async with sentinel:
            return await asyncio.gather(*[sentinel.discover_master("mymaster") for _ in range(LOOKUPS)])

    return asyncio.run(look_up())


@pytest.mark.parametrize(("client", "look_up"), [(redis, in_threads), (redis.asyncio, in_tasks)])
def test_overlapping_lookups_past_a_silent_node_forget_no_node(retinue_cluster, tmp_path, monkeypatch, client, look_up):
    silent, leader = retinue_cluster.followers[0], retinue_cluster.leader
    nodes = dict(zip(retinue_cluster.nodes, retinue_cluster.sentinels, strict=True))
    listed = sorted(nodes.values(), key=lambda address: address != nodes[silent])
    code = App("dramatiq", listed, tmp_path / "app").folder / "store.py"
    code.write_text(re.sub(r"from redis(?=\.(retry|sentinel))", f"from {client.__name__}", code.read_text()))
    monkeypatch.setattr(client.Sentinel, "discover_master", client.Sentinel.discover_master)  # to undo the page's patch
    sentinel = runpy.run_path(code)["leader"].connection_pool.sentinel_manager

    silent.pause()
    assert look_up(sentinel) == [nodes[leader]] * LOOKUPS

    known = [node.connection_pool.connection_kwargs["port"] for node in sentinel.sentinels]
    assert sorted(known) == sorted(port for _, port in listed)
    assert known[0] != nodes[silent][1], "the next lookup does not wait for the silent node"
