"""The job of bench/full_store.py. The variable PLAN has its sizes, and the share of jobs that fail once."""

import json
import os
import random
import time
from base64 import b64encode
from pathlib import Path

from myapp import ERRORS, RUNS, WORK_S, note

URL, PLAN = os.environ["REDIS_URL"], json.loads(os.environ["PLAN"])
FOLDER = Path(__file__).parent


def text(size_bytes: int) -> str:
    """A random text, which RQ's compression shortens by only a quarter."""
    return b64encode(random.randbytes(size_bytes))[:size_bytes].decode()


def run(name: str, payload: str) -> str | None:
    """Log a failure in `ERRORS`, or a success in `RUNS`. The payload only takes room in the store."""
    time.sleep(WORK_S)
    failed = FOLDER / f"{name}.failed"
    if random.Random(name).random() < PLAN["failing"] and not failed.exists():
        failed.touch()
        note(ERRORS, name)
        raise RuntimeError(text(PLAN["error_bytes"]))
    note(RUNS, name)
    return f"result-of-{name} {text(PLAN['result_bytes'])}" if PLAN["result_bytes"] else None
