"""Celery through the proxy in REDIS_URL, with settings for workers that die. See docs/reference/queues.md."""

import os

from celery import Celery
from celery.result import AsyncResult
from myapp import work

URL = os.environ["REDIS_URL"]
app = Celery(broker=URL, backend=URL)
app.conf.update(
    task_acks_late=True,  # a job stays in the store until it has run
    task_reject_on_worker_lost=True,  # also if its process is killed
    broker_transport_options={
        "visibility_timeout": 60,  # then an unacknowledged job runs again
        "unacked_restore_throttle": 1,  # look for such jobs every 10 s, not 100 s
    },
)
task = app.task(work, name="work", autoretry_for=(Exception,), default_retry_delay=1)


def enqueue(argument: object, delay_s: int = 0) -> AsyncResult:
    """Enqueue a job, to run now or after a delay."""
    return task.apply_async([argument], countdown=delay_s or None)
