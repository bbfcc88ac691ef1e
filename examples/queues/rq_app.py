"""RQ through Sentinel, with settings that keep jobs through a failover. See docs/reference/queues.md."""

from datetime import timedelta

from myapp import work
from rq import Queue, Retry
from rq.job import Job
from store import COMMANDS, LOOKUP, NODES, leader

SENTINEL = {"INSTANCES": NODES, "SENTINEL_KWARGS": LOOKUP, "CONNECTION_KWARGS": COMMANDS}  # for the worker
queue = Queue(connection=leader)
retry = Retry(max=5)  # without it, an interrupted job counts as failed


def enqueue(argument: object, delay_s: int = 0) -> Job:
    """Enqueue a job, to run now or after a delay."""
    if delay_s:
        return queue.enqueue_in(timedelta(seconds=delay_s), work, argument, retry=retry)
    return queue.enqueue(work, argument, retry=retry)
