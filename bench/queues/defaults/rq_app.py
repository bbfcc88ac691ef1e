"""RQ with default settings, and its kinds of traffic."""

from collections.abc import Iterator
from datetime import timedelta

from myapp import large_bytes, work
from rq import Queue
from store import DATABASE, SENTINELS, URL, connect

if SENTINELS:  # The worker reads one of these two names.
    SENTINEL = {"INSTANCES": SENTINELS, "DB": DATABASE}
else:
    REDIS_URL = URL
queue = Queue(connection=connect())


def plain(name: str) -> Iterator[str]:
    """A job to run now."""
    queue.enqueue(work, name)
    yield name


def scheduled(name: str) -> Iterator[str]:
    """A job that the scheduler enqueues a second later."""
    queue.enqueue_in(timedelta(seconds=1), work, name)
    yield name


def large(name: str) -> Iterator[str]:
    """A job with a large payload."""
    queue.enqueue(work, name, large_bytes(name))
    yield name


TRAFFIC = {plain: 2.0, scheduled: 1.0}
