"""The producers of a library, until the file `STOP` exists: a process for each entry of its `TRAFFIC`.

Such an entry is a function and its calls a second. The function gets a new name, yields the name of each job once it is
acknowledged, and may then wait for a result.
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

from myapp import ACKNOWLEDGED, ERRORS, RUNS, STOP, note

BACKLOG = 50
"""A producer that is so many calls ahead of the worker, as on a busy machine, slows to one call a second."""

FOLDER = Path(__file__).parent


def produce(send: Callable[[str], Iterator[str]], per_s: float) -> None:
    """Call `send` at random intervals, and log what comes of it. An error is not retried."""
    kind, newest_run = send.__name__, 0
    rng = random.Random(kind)
    with (FOLDER / RUNS).open() as runs:
        for number in itertools.count():
            newest_run = max([newest_run, *(int(line.split("-")[1]) for line in runs if line.startswith(f"{kind}-"))])
            time.sleep(min(rng.expovariate(per_s), 1) if number - newest_run < BACKLOG else 1)
            if (FOLDER / STOP).exists():
                return
            try:
                for name in send(f"{kind}-{number}-end"):
                    note(ACKNOWLEDGED, name)
            except Exception as error:
                note(ERRORS, type(error).__name__)
                print(time.strftime("%X"), kind, number, traceback.format_exc(), file=sys.stderr, flush=True)


if __name__ == "__main__":
    for entry in importlib.import_module(f"{sys.argv[1]}_app").TRAFFIC.items():
        multiprocessing.get_context("fork").Process(target=produce, args=entry).start()
