"""examples/queues/store.py keeps all nodes when lookups overlap. Plain redis-py ends up with one, and hangs."""

import asyncio
import re
import runpy
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis.asyncio

from bench.queues.apps import App
from tests.manual import code_blocks, marked_part
from tests.plumbing.tls.encrypted import application_url


def ports(sentinel):
    return [node.connection_pool.connection_kwargs["port"] for node in sentinel.sentinels]


def in_threads(sentinel, delays_s):
    def look_up(delay_s):
        time.sleep(delay_s)
        return sentinel.discover_master(service_name="mymaster"), ports(sentinel)

    with sentinel, ThreadPoolExecutor(len(delays_s)) as threads:
        return list(threads.map(look_up, delays_s))


def in_tasks(sentinel, delays_s):
    async def look_up(delay_s):
        await asyncio.sleep(delay_s)
        return await sentinel.discover_master(service_name="mymaster"), ports(sentinel)

    async def look_up_all():
        async with sentinel:
            return await asyncio.gather(*map(look_up, delays_s))

    return asyncio.run(look_up_all())


def for_asyncio(code):
    """The changes that docs/reference/redis.md names, without the two classes that only serve threads."""
    code = code.replace("TimedRetry(ConstantBackoff", "Retry(ConstantBackoff").replace(", redis_class=Leader", "")
    code = re.sub(r"from redis(?=\.(retry|sentinel))", "from redis.asyncio", code)
    code = code.replace("def discover_master", "async def discover_master")
    return code.replace("= unpatched(", "= await unpatched(")


@pytest.mark.parametrize(("client", "look_up"), [(redis, in_threads), (redis.asyncio, in_tasks)])
def test_overlapping_lookups_past_a_silent_node_forget_no_node(retinue_cluster, tmp_path, monkeypatch, client, look_up):
    addresses = dict(zip(retinue_cluster.nodes, retinue_cluster.sentinels, strict=True))
    silent, leader = retinue_cluster.followers[0], retinue_cluster.leader
    listed = sorted(addresses.values(), key=lambda address: address != addresses[silent])
    code = App("dramatiq", listed, tmp_path / "app").folder / "store.py"
    if client is redis.asyncio:
        code.write_text(for_asyncio(code.read_text()))
    monkeypatch.setattr(client.Sentinel, "discover_master", client.Sentinel.discover_master)  # to undo the patch
    monkeypatch.setenv("RETINUE_URL", retinue_cluster.url)  # or the recipe would leave its default there
    sentinel = runpy.run_path(code)["leader"].connection_pool.sentinel_manager

    silent.pause()
    for address, known in look_up(sentinel, [0] * 8 + [0.5]):  # The last still waits when the others end.
        assert address == addresses[leader]
        assert sorted(known) == sorted(port for _, port in listed)
        assert known[0] != addresses[silent][1], "the next lookup does not wait for the silent node"


@pytest.mark.retinue(tls=True, require_token=True)
def test_the_sentinel_recipe_of_the_manual_writes_and_forgets_no_node(retinue_cluster, monkeypatch):
    (code,) = code_blocks(marked_part("docs/reference/redis.md", "sentinel"), "python")
    monkeypatch.setattr(redis.Sentinel, "discover_master", redis.Sentinel.discover_master)  # to undo the patch
    monkeypatch.setenv("RETINUE_URL", application_url(retinue_cluster).with_token())
    names = {}
    exec(code, names)
    with names["leader"] as leader:
        assert leader.get("color") == b"blue"

    sentinel, silent = leader.connection_pool.sentinel_manager, retinue_cluster.followers[0]
    sentinel.sentinels.insert(0, sentinel.sentinels.pop(ports(sentinel).index(silent.redis_address[1])))
    silent.pause()
    for _, known in in_threads(sentinel, [0] * 8 + [0.5]):
        assert sorted(known) == sorted(port for _, port in retinue_cluster.sentinels)
