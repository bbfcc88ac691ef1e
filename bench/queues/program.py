"""The application behind the recipes in examples/queues and bench/queues, which import it as `myapp`.

It has one job, and a producer. The job's argument is its name, whose beginning says what it does. Each run is logged
beside this file.
"""

import faulthandler
import importlib
import random
import sys
import time
from base64 import b64encode
from pathlib import Path
from typing import Any

RUNS, ACKNOWLEDGED, ERRORS = LOGS = "runs.log", "acknowledged.log", "errors.log"
RELEASE, STOP, FULL = "release", "stop", "full"
REFUSAL = "max_data_bytes"
"""The word that marks the error of a full store, however a library wraps that error."""

LARGE = "large"
"""The beginning of a large job's name, and the file that requests such a job. The producer then deletes the file."""

LARGE_BYTES = 3 << 20
WORK_S = 0.02
RESULT_TIMEOUT_S = 60

_FOLDER = Path(__file__).parent


def note(log: str, name: str) -> None:
    """Append a name and the time to one of the `LOGS`."""
    with (_FOLDER / log).open("a") as file:
        file.write(f"{name} {time.time()}\n")


def noted(file: Path) -> dict[str, list[float]]:
    """The times in one of the `LOGS`, by name."""
    found: dict[str, list[float]] = {}
    for line in file.read_text().split("\n")[:-1]:
        name, at_s = line.split()
        found.setdefault(name, []).append(float(at_s))
    return found


def large_bytes(name: str) -> bytes:
    """The payload of a large job. It is random, so that compression does not shorten it."""
    return random.Random(name).randbytes(LARGE_BYTES)


def large_text(name: str) -> str:
    """The payload of a large job, for a library that stores uncompressed JSON."""
    return b64encode(large_bytes(name))[:LARGE_BYTES].decode()


def work(name: str, payload: bytes | str = b"") -> str:
    """The job. `flaky...` fails in its first run, and `held...` lasts until the file `RELEASE` exists.

    `large...` logs an error unless its payload has arrived unchanged.
    """
    note(RUNS, name)
    if name.startswith(LARGE) and payload != (large_text if isinstance(payload, str) else large_bytes)(name):
        note(ERRORS, "WrongPayload")
    if name.startswith("flaky") and len(noted(_FOLDER / RUNS)[name]) == 1:
        raise RuntimeError("the first run fails")
    time.sleep(WORK_S)
    while name.startswith("held") and not (_FOLDER / RELEASE).exists():
        time.sleep(WORK_S)
    return name.upper()


def _result(library: str, job: Any) -> object:
    if library == "celery":
        return job.get(RESULT_TIMEOUT_S)
    if library == "rq":
        return job.latest_result(RESULT_TIMEOUT_S).return_value
    return job.get_result(block=True, timeout=RESULT_TIMEOUT_S * 1000)


def _produce(library: str) -> None:
    """Reply with one line to each line `enqueue NAME DELAY_S` or `call NAME DELAY_S`, which awaits the result."""
    enqueue = importlib.import_module(f"{library}_app").enqueue
    for request in sys.stdin:
        verb, name, delay_s = request.split()
        faulthandler.dump_traceback_later(RESULT_TIMEOUT_S + 10)  # The log then shows where a library hangs.
        try:
            job = enqueue(name, int(delay_s))
            print("ok", _result(library, job) if verb == "call" else "", flush=True)
        except Exception as error:
            print("error", ascii(error), flush=True)
        faulthandler.cancel_dump_traceback_later()


if __name__ == "__main__":
    _produce(sys.argv[1])
