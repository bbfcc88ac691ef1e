"""pydocket with default settings, and a task that is retried at once. As a program, this is `docket worker`."""

import asyncio
from functools import cache

from docket import Docket, Retry, cli
from job import URL, run

RETRY = Retry(attempts=2)
wait = asyncio.Runner().run


async def task(name: str, payload: str, retry: Retry = RETRY) -> str | None:
    """The job."""
    return await asyncio.to_thread(run, name, payload)


@cache
def _docket() -> Docket:
    docket = wait(Docket(url=URL).__aenter__())
    wait(docket.snapshot())  # This creates the group, as an earlier worker would have.
    return docket


def enqueue(name: str, payload: str) -> None:
    """Add a job."""
    wait(_docket().add(task)(name, payload))


TASKS = [task]

if __name__ == "__main__":
    cli.app(["worker", "--tasks", "pydocket_app:TASKS", "--url", URL])
