"""RQ with default settings, and a job that is retried at once."""

from functools import partial

from job import URL, run
from redis import Redis
from rq import Queue, Retry

REDIS_URL = URL  # The worker reads this name.
enqueue = partial(Queue(connection=Redis.from_url(URL)).enqueue, run, retry=Retry(3))
