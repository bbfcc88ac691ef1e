"""Celery with default settings, and a task that is retried at once."""

from celery import Celery
from job import URL, run

app = Celery(broker=URL, backend=URL)
enqueue = app.task(run, autoretry_for=[RuntimeError], default_retry_delay=0).delay
