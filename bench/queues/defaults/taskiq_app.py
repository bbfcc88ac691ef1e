"""taskiq's stream broker and result backend with default settings, and their kinds of traffic."""

import asyncio
from collections.abc import Iterator
from functools import cache

import taskiq_redis
from myapp import RESULT_TIMEOUT_S, large_text, work
from store import DATABASE, RECLAIM_S, SENTINELS, URL
from taskiq import AsyncTaskiqTask

options = {"idle_timeout": 1000 * RECLAIM_S} if RECLAIM_S else {}
if SENTINELS:
    broker = taskiq_redis.RedisStreamSentinelBroker(SENTINELS, "mymaster", db=DATABASE, **options)
    broker.with_result_backend(taskiq_redis.RedisAsyncSentinelResultBackend(SENTINELS, "mymaster", db=DATABASE))
else:
    broker = taskiq_redis.RedisStreamBroker(URL, **options)
    broker.with_result_backend(taskiq_redis.RedisAsyncResultBackend(URL))
wait = asyncio.Runner().run


@broker.task
def task(name: str, payload: str) -> str:
    """The job."""
    return work(name, payload)


@cache
def _start() -> None:
    wait(broker.startup())


def enqueue(name: str, delay_s: int = 0, payload: str = "") -> AsyncTaskiqTask:
    """Add a job. The broker has no delays."""
    _start()
    return wait(task.kiq(name, payload))


def awaited(name: str) -> Iterator[str]:
    """A job, and its result."""
    job = enqueue(name)
    yield name
    if (result := wait(job.wait_result(timeout=RESULT_TIMEOUT_S)).return_value) != name.upper():
        raise ValueError(f"The result of {name} is {result!r}.")


def plain(name: str) -> Iterator[str]:
    """A job whose result nobody reads."""
    enqueue(name)
    yield name


def large(name: str) -> Iterator[str]:
    """A job with a large payload."""
    enqueue(name, payload=large_text(name))
    yield name


TRAFFIC = {plain: 6.0, awaited: 2.0}
