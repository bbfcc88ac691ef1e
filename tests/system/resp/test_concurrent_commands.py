"""The redis-py recipes for the proxy, when a fault holds up more commands than redis-py's default pool allows."""

import asyncio
import json
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import dramatiq
import pytest

from tests.manual import code_blocks, marked_part, read_page

pytestmark = pytest.mark.retinue(failover_ms=400)
CALLERS = 150


@pytest.fixture
def recipe(retinue_cluster, monkeypatch):
    """A function that runs a recipe of docs/redis.md, with the imports from `package`, and returns its names."""
    monkeypatch.setenv("PROXY_URL", retinue_cluster.proxy_url.removesuffix("/0"))
    monkeypatch.setattr(dramatiq.broker, "global_broker", None)  # to undo the recipe's set_broker

    def run(name, package="redis"):
        code, names = code_blocks(marked_part("docs/redis.md", name), "python")[0], {"__name__": "jobs"}
        exec(code.replace("from redis import", f"from {package} import"), names)
        return names

    return run


def call_during_a_failover(cluster, function):
    cluster.leader.pause()
    with ThreadPoolExecutor(CALLERS) as pool:
        return list(pool.map(lambda _: function(), range(CALLERS)))


def test_threads_notice_only_a_pause(retinue_cluster, recipe):
    with recipe("redis-py")["client"] as client:
        counts = call_during_a_failover(retinue_cluster, lambda: client.incr("visits"))
    assert sorted(counts) == list(range(1, CALLERS + 1))


@pytest.mark.parametrize("tasks", [CALLERS, pytest.param(5000, marks=pytest.mark.slow)])
def test_tasks_notice_only_a_pause(retinue_cluster, recipe, tasks):
    async def count():
        async with recipe("redis-py", "redis.asyncio")["client"] as client:
            retinue_cluster.leader.pause()
            return await asyncio.gather(*(client.incr("visits") for _ in range(tasks)))

    assert sorted(asyncio.run(count())) == list(range(1, tasks + 1))


@pytest.mark.slow
def test_each_command_counts_once_through_an_outage_beyond_the_default_timeouts(retinue_cluster, recipe):
    """By default, redis-py waits 5 s for a reply, and 20 s for a free connection."""
    followers = retinue_cluster.followers
    with recipe("redis-py")["client"] as client, ThreadPoolExecutor(CALLERS) as pool:
        client.set("visits", 0)
        for follower in followers:
            follower.pause()
        counts = pool.map(client.incr, ["visits"] * CALLERS)
        time.sleep(22)
        for follower in followers:
            follower.resume()
        assert sorted(counts) == list(range(1, CALLERS + 1))


@pytest.mark.slow
def test_rq_enqueues_from_many_threads(retinue_cluster, recipe):
    queue = recipe("rq")["queue"]
    with queue.connection:
        call_during_a_failover(retinue_cluster, lambda: queue.enqueue("jobs.greet", "Ada"))
        assert queue.count == CALLERS


@pytest.mark.slow
def test_dramatiq_enqueues_from_many_threads(retinue_cluster, recipe):
    names = recipe("dramatiq")
    with names["jobs"] as jobs:
        call_during_a_failover(retinue_cluster, lambda: names["greet"].send("Ada"))
        assert jobs.llen("dramatiq:default") == CALLERS


DJANGO_REDIS = """
import json, os, signal, sys
from concurrent.futures import ThreadPoolExecutor
from django.conf import settings
from django.core.cache import cache

url, options, leader, callers = json.loads(sys.argv[1])
default = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": url, "OPTIONS": options}
settings.configure(CACHES={"default": default})
cache.set("visits", 0)
os.kill(leader, signal.SIGSTOP)
with ThreadPoolExecutor(callers) as pool:
    print(max(pool.map(lambda _: cache.incr("visits"), range(callers))))
"""


@pytest.mark.slow
def test_django_redis_counts_in_many_threads_with_the_setting_of_the_manual(retinue_cluster):
    options = dict(re.findall(r'"(CONNECTION_POOL_CLASS)": "(.*?)"', read_page("docs/reference/redis.md")))
    arguments = json.dumps([retinue_cluster.proxy_url, options, retinue_cluster.leader.pid, CALLERS])
    assert int(subprocess.check_output([sys.executable, "-c", DJANGO_REDIS, arguments], timeout=60)) == CALLERS
