"""A stream subscriber of FastStream with a group and default settings, and its kinds of traffic."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from functools import cache

from faststream import FastStream
from faststream.redis import RedisBroker, RedisSentinelBroker, StreamSub
from myapp import large_text, work
from redis import ResponseError
from store import DATABASE, RECLAIM_S, SENTINELS, URL

if SENTINELS:
    broker = RedisSentinelBroker(sentinels=SENTINELS, sentinel_master_name="mymaster", db=DATABASE)
else:
    broker = RedisBroker(URL)
app = FastStream(broker)
wait = asyncio.Runner().run


@broker.subscriber(stream=StreamSub("jobs", group="workers", consumer="worker"))
def task(name: str, payload: str) -> None:
    """The job."""
    work(name, payload)


if RECLAIM_S:  # A subscriber with this option reads no new entries.
    broker.subscriber(stream=StreamSub("jobs", group="workers", consumer="spare", min_idle_time=1000 * RECLAIM_S))(task)


@cache
def _start() -> None:
    """Create the group if the worker has not: it would skip the jobs that are older than its group."""
    client = wait(broker.connect())
    with suppress(ResponseError):
        wait(client.xgroup_create("jobs", "workers", mkstream=True))


def enqueue(name: str, delay_s: int = 0, payload: str = "") -> None:
    """Add a job. FastStream has no delays."""
    _start()
    wait(broker.publish({"name": name, "payload": payload}, stream="jobs"))


def plain(name: str) -> Iterator[str]:
    """A job."""
    enqueue(name)
    yield name


def large(name: str) -> Iterator[str]:
    """A job with a large payload."""
    enqueue(name, payload=large_text(name))
    yield name


TRAFFIC = {plain: 8.0}
