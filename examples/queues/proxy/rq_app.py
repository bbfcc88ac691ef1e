"""RQ through the proxy in REDIS_URL, with settings for workers that die. See docs/reference/queues.md."""

import os
from datetime import timedelta

from myapp import work
from redis import BlockingConnectionPool, Redis
from rq import Queue, Retry
from rq.job import Job

REDIS_URL = URL = os.environ["REDIS_URL"]  # `rq worker --config` reads REDIS_URL.
# A result may take more than the default 5 s, and each wait for one occupies a connection.
pool = BlockingConnectionPool.from_url(URL, socket_timeout=None, timeout=None, max_connections=100)
queue = Queue(connection=Redis.from_pool(pool))
retry = Retry(max=5)  # without it, an interrupted job counts as failed


def enqueue(argument: object, delay_s: int = 0) -> Job:
    """Enqueue a job, to run now or after a delay."""
    if delay_s:
        return queue.enqueue_in(timedelta(seconds=delay_s), work, argument, retry=retry)
    return queue.enqueue(work, argument, retry=retry)
