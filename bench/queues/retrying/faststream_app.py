"""A stream subscriber of FastStream with a group and default settings. It never retries a job."""

import asyncio
from functools import cache

from faststream import FastStream
from faststream.redis import RedisBroker, StreamSub
from job import URL, run

broker = RedisBroker(URL)
app = FastStream(broker)
broker.subscriber(stream=StreamSub("jobs", group="workers", consumer="worker"))(run)
wait = asyncio.Runner().run


@cache
def _start() -> None:
    """Create the group, as an earlier worker would have: a worker skips the jobs that are older than its group."""
    wait(wait(broker.connect()).xgroup_create("jobs", "workers", mkstream=True))


def enqueue(name: str, payload: str) -> None:
    """Add a job."""
    _start()
    wait(broker.publish({"name": name, "payload": payload}, stream="jobs"))
