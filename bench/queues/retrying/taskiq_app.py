"""taskiq's stream broker and result backend with default settings, and a task that is retried at once."""

import asyncio
from functools import cache

from job import URL, run
from taskiq import SimpleRetryMiddleware
from taskiq.exceptions import SendTaskError
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

broker = RedisStreamBroker(URL).with_result_backend(RedisAsyncResultBackend(URL))
broker.add_middlewares(SimpleRetryMiddleware())
task = broker.task("task", retry_on_error=True)(run)
wait = asyncio.Runner().run


@cache
def _start() -> None:
    wait(broker.startup())


def enqueue(name: str, payload: str) -> None:
    """Add a job. Raises the store's error, which taskiq's own does not name."""
    _start()
    try:
        wait(task.kiq(name, payload))
    except SendTaskError as error:
        raise error.__cause__ from None
