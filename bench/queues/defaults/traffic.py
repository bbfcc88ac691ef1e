"""The producers of a library, until the file `STOP` exists: a process for each entry of its `TRAFFIC`.

Such an entry is a function and its calls a second. The function gets a new name, yields the name of each job once it is
acknowledged, and may then wait for a result. The function `large` is called only on request, by the main process.
"""

import importlib
import itertools
import multiprocessing
import random
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path

from myapp import ACKNOWLEDGED, ERRORS, LARGE, RUNS, STOP, note

BACKLOG = 50
"""A producer that is so many calls ahead of the worker, as on a busy machine, slows to one call a second."""

POLL_S = 0.02
FOLDER = Path(__file__).parent


def call(send: Callable[[str], Iterator[str]], number: int) -> None:
    """Call `send`, and log what comes of it. An error is not retried."""
    try:
        for name in send(f"{send.__name__}-{number}-end"):
            note(ACKNOWLEDGED, name)
    except Exception as error:
        note(ERRORS, type(error).__name__)
        print(time.strftime("%X"), send.__name__, number, traceback.format_exc(), file=sys.stderr, flush=True)


def produce(send: Callable[[str], Iterator[str]], per_s: float) -> None:
    """Call `send` at random intervals."""
    kind, newest_run = send.__name__, 0
    rng = random.Random(kind)
    with (FOLDER / RUNS).open() as runs:
        for number in itertools.count():
            newest_run = max([newest_run, *(int(line.split("-")[1]) for line in runs if line.startswith(f"{kind}-"))])
            time.sleep(min(rng.expovariate(per_s), 1) if number - newest_run < BACKLOG else 1)
            if (FOLDER / STOP).exists():
                return
            call(send, number)


def produce_on_request(send: Callable[[str], Iterator[str]]) -> None:
    """Call `send` whenever the file `LARGE` appears, and delete the file afterwards."""
    numbers = itertools.count()
    while not (FOLDER / STOP).exists():
        if (FOLDER / LARGE).exists():
            call(send, next(numbers))
            (FOLDER / LARGE).unlink()
        time.sleep(POLL_S)


if __name__ == "__main__":
    application = importlib.import_module(f"{sys.argv[1]}_app")
    for entry in application.TRAFFIC.items():
        multiprocessing.get_context("fork").Process(target=produce, args=entry).start()
    produce_on_request(application.large)
