"""A producer that enqueues jobs as fast as it can, until the file `STOP` exists.

It creates the file `FULL` when the store refuses a job, and keeps trying. Any other error ends it.
"""

import importlib
import itertools
import sys
import time

from job import FOLDER, PLAN, text
from myapp import ACKNOWLEDGED, FULL, REFUSAL, STOP, note

PAUSE_S = 0.02

if __name__ == "__main__":
    enqueue = importlib.import_module(f"{sys.argv[1]}_app").enqueue
    numbers = itertools.count()
    while not (FOLDER / STOP).exists():
        name = f"job-{next(numbers)}-end"
        try:
            enqueue(name, text(PLAN["payload_bytes"]))
        except Exception as error:
            if REFUSAL not in str(error):
                raise
            (FOLDER / FULL).touch()
            time.sleep(PAUSE_S)
        else:
            note(ACKNOWLEDGED, name)
