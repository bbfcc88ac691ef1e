"""pydocket with default settings, and its kinds of traffic. As a program, this is `docket worker`."""

import asyncio
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import cache

from docket import Docket, Execution, cli
from myapp import RESULT_TIMEOUT_S, large_text, work
from store import DATABASE, RECLAIM_S, SENTINELS, URL

if SENTINELS:
    URL = f"redis+sentinel://{','.join(f'{host}:{port}' for host, port in SENTINELS)}/mymaster/{DATABASE}"
wait = asyncio.Runner().run


async def task(name: str, payload: str) -> str:
    """The job."""
    return await asyncio.to_thread(work, name, payload)


@cache
def _docket() -> Docket:
    return wait(Docket(url=URL).__aenter__())


def enqueue(name: str, delay_s: int = 0, payload: str = "") -> Execution:
    """Add a job."""
    when = datetime.now(UTC) + timedelta(seconds=delay_s) if delay_s else None
    return wait(_docket().add(task, when)(name, payload))


def awaited(name: str) -> Iterator[str]:
    """A job, and its result."""
    execution = enqueue(name)
    yield name
    if (result := wait(execution.get_result(timeout=timedelta(seconds=RESULT_TIMEOUT_S)))) != name.upper():
        raise ValueError(f"The result of {name} is {result!r}.")


def plain(name: str) -> Iterator[str]:
    """A job whose result nobody reads."""
    enqueue(name)
    yield name


def delayed(name: str) -> Iterator[str]:
    """A job to run a second later."""
    enqueue(name, 1)
    yield name


def large(name: str) -> Iterator[str]:
    """A job with a large payload."""
    enqueue(name, payload=large_text(name))
    yield name


TASKS = [task]
TRAFFIC = {plain: 4.0, awaited: 2.0, delayed: 2.0}

if __name__ == "__main__":
    options = ["--redelivery-timeout", f"{RECLAIM_S}s"] if RECLAIM_S else []
    cli.app(["worker", "--tasks", "pydocket_app:TASKS", "--url", URL, *options])
