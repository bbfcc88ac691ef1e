"""The side of a row that repeats one call on one client."""

from collections.abc import Callable
from typing import Any

from bench.survey.data import Operation
from bench.survey.row import Work
from bench.survey.trial import Trial

Call = Callable[[Any, Operation], object]
"""It gets a client and the arguments of an operation, and returns the result."""

Connect = Callable[[Trial], Any]


def redis_py(trial: Trial) -> Any:
    """redis-py, connected to the shared server."""
    return trial.redis


def repeating(fill: Work, connect: Connect, call: Call, read: Call | None = None, *, refills: bool = False) -> Work:
    """The work that makes one call for each operation. With `refills`, each round begins with a fill.

    For a write, `read` gives the result instead of the call: it reads the last operation's value after the timed block.
    """

    def work(trial: Trial) -> None:
        fill(trial)
        client = connect(trial)
        for number, operations in enumerate(trial.rounds()):
            if refills and number:
                fill(trial)
            with trial.timed() as sample:
                sample.results = [call(client, operation) for operation in operations]
            if read is not None:
                sample.results = [read(client, operations[-1])]

    return work
