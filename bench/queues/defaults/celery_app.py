"""Celery with default settings, and its kinds of traffic."""

import json
import os
from collections.abc import Iterator

from celery import Celery, chord
from myapp import RESULT_TIMEOUT_S, large_text, work
from store import SENTINELS, URL

app = Celery(broker=URL, backend=URL)
app.conf.update(json.loads(os.environ.get("CELERY_SETTINGS", "{}")))  # only the tuned Valkey has any
if SENTINELS:
    app.conf.broker_transport_options = app.conf.result_backend_transport_options = {"master_name": "mymaster"}
task = app.task(work, name="work")


@app.task(name="collect")
def collect(results: list[str], name: str) -> list[str]:
    """The body of a chord."""
    return [*results, work(name)]


def _expect(result: object, expected: object) -> None:
    if result != expected:
        raise ValueError(f"The result is {result!r}, not {expected!r}.")


def plain(name: str) -> Iterator[str]:
    """A job whose result nobody reads."""
    task.delay(name)
    yield name


def awaited(name: str) -> Iterator[str]:
    """A job, and `get()`."""
    result = task.delay(name)
    yield name
    _expect(result.get(RESULT_TIMEOUT_S), name.upper())


def chords(name: str) -> Iterator[str]:
    """A chord of three jobs and a body, and `get()`."""
    *header, body = names = [f"{name}{part}" for part in "abcd"]
    result = chord(task.s(each) for each in header)(collect.s(body))
    yield from names
    _expect(result.get(RESULT_TIMEOUT_S), [each.upper() for each in names])


def large(name: str) -> Iterator[str]:
    """A job with a large payload."""
    task.delay(name, large_text(name))
    yield name


TRAFFIC = {plain: 4.0, awaited: 8.0, chords: 1.5}
