"""One run of `bench/full_store.py`: the worker of one library drains a full store."""

import re
import threading
import time
from base64 import b64decode
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from bench.queues.apps import DEFAULTS, App
from bench.queues.faults import POLL_S, inject
from bench.queues.program import ACKNOWLEDGED, FULL, LOGS, REFUSAL, RUNS, STOP, noted
from bench.queues.retinue import RetinueStore, retinue
from bench.queues.tally import stored_payloads
from retinue.errors import ClusterError

LIBRARIES = ("celery", "rq", "dramatiq", "huey", "huey_expire")
RETRYING = msgspec.structs.replace(DEFAULTS, folder=Path(__file__).with_name("retrying"), producer="producer")
PAUSED_S = 5.0
"""While the store hands out no jobs, a phase ends after so long without progress."""

SAMPLE_S = 0.05
BALLAST_VALUE_BYTES = 256 << 10
SMALLEST_JOB_BYTES = 100
OVERRUN = 10
"""The producer stops after so many fills. A store that refuses no job, or loses all, would keep it busy for ever."""

_JOB_NAME = re.compile(rb"job-\d+-end")
_RESULT = re.compile(rb"result-of-(job-\d+-end)")


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The options of a run, as `bench/full_store.py --help` describes them."""

    limit_bytes: int = 2 << 20
    ballast: float = 0.0
    payload_bytes: int = 10_000
    failing: float = 0.25
    error_bytes: int = 100
    result_bytes: int = 0
    failover: bool = True
    stall_s: float = 30.0
    settle_s: float = 15.0
    """A pop receipt that nobody claims gives its job back after 10 s."""


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """What became of one library's jobs. Each accepted job is done, lost or stuck."""

    library: str
    first_fill: int
    """The jobs that were accepted before the worker started."""
    accepted: int
    waiting: int
    """The jobs that were not done until the limit was lifted, because the store had no room for results."""
    done: int
    repeated: int
    """The jobs that succeeded more than once."""
    lost: int
    """The jobs that never succeeded, and are not in the store."""
    lost_results: int
    """The jobs that succeeded with a result, which is not in the store."""
    stuck: int
    """The jobs that never succeeded, and are still in the store, perhaps as failed jobs."""
    exits: int
    refusals: int
    """The lines of the worker's log that have the error of a full store. One refusal can cause several lines."""
    peak_bytes: int
    """The largest size of the leader's data under the limit, of samples that are `SAMPLE_S` apart."""


class _Progress:
    """The names in the logs of an application. A job that only repeats itself makes no progress."""

    def __init__(self, store: RetinueStore, app: App, stall_s: float) -> None:
        self._store, self._folder, self._stall_s = store, app.folder, stall_s
        self._offsets = dict.fromkeys(LOGS, 0)
        self._names: dict[str, set[bytes]] = {log: set() for log in LOGS}
        self.accepted, self.done = self._names[ACKNOWLEDGED], self._names[RUNS]

    def wait(self, condition: Callable[[], bool]) -> bool:
        """Poll until `condition` is true or the progress stalls, and return whether it is true."""
        count, progressed_s = self._read(), time.monotonic()
        while not condition() and time.monotonic() - progressed_s < self._stall_s:
            time.sleep(POLL_S)
            if (new_count := self._read()) > count:
                count, progressed_s = new_count, time.monotonic()
            elif time.monotonic() - progressed_s > PAUSED_S and self._store.are_jobs_paused():
                break
        self._read()
        return condition()

    def _read(self) -> int:
        """Read the new lines, and return the number of names."""
        for log, names in self._names.items():
            with (self._folder / log).open("rb") as file:
                file.seek(self._offsets[log])
                lines, _, _ = file.read().rpartition(b"\n")
            self._offsets[log] += len(lines)
            names.update(_JOB_NAME.findall(lines))
        return sum(map(len, self._names.values()))


def measure(library: str, plan: Plan, folder: Path) -> Outcome:
    """Fill and drain a new cluster in `folder`. Raises `ClusterError`."""
    folder.mkdir(exist_ok=True)
    with retinue(folder, max_data_bytes=plan.limit_bytes) as store, store.connect(0) as client:
        _add_ballast(client, int(plan.ballast * plan.limit_bytes))
        app = App(library, store.url(0), folder / "app", recipes=RETRYING)
        app.environment["PLAN"] = msgspec.json.encode(plan).decode()
        with app:
            progress = _Progress(store, app, plan.stall_s)
            with _sampled_sizes(client) as sizes:
                first_fill = _fill_and_drain(store, app, plan, progress)
            waiting = len(progress.accepted - progress.done) if store.are_jobs_paused() else 0
            if waiting:
                store.restart_with({"max_data_bytes": 0})
                progress.wait(lambda: progress.accepted <= progress.done)
            time.sleep(max(plan.settle_s, 1))  # A worker logs a success before it stores the result.
            results = _stored_results(client) if plan.result_bytes else set(app.runs())
            texts = stored_payloads(library, client)
            accepted, runs = noted(app.folder / ACKNOWLEDGED), app.runs()
    stored = {name.decode() for text in texts for name in _JOB_NAME.findall(text)}
    missing = accepted.keys() - runs.keys()
    return Outcome(
        library=library,
        first_fill=first_fill,
        accepted=len(accepted),
        waiting=waiting,
        done=len(runs),
        repeated=sum(len(times_s) > 1 for times_s in runs.values()),
        lost=len(missing - stored),
        lost_results=len(runs.keys() - results),
        stuck=len(missing & stored),
        exits=len(app.exits_s),
        refusals=sum(REFUSAL in line for line in app.log("worker").splitlines()),
        peak_bytes=max(sizes),
    )


def _fill_and_drain(store: RetinueStore, app: App, plan: Plan, progress: _Progress) -> int:
    """Return the number of jobs in the first fill, once the worker has finished or stalled."""
    accepted, done, full = progress.accepted, progress.done, app.folder / FULL
    too_many = OVERRUN * plan.limit_bytes / max(plan.payload_bytes, SMALLEST_JOB_BYTES)
    progress.wait(lambda: full.exists() or not app.is_producing() or len(accepted) > too_many)
    if not full.exists():
        raise ClusterError(f"The producer of {app.library} was never refused: {app.log('producer')[-1000:]}")
    if not (first_fill := len(accepted)):
        raise ClusterError(f"No job of {app.library} fits: raise the limit, or lower the ballast or the payload.")

    def has_done(share: float) -> bool:
        return len(done) >= share * first_fill or len(accepted) >= (1 + OVERRUN * share) * first_fill

    app.start_worker()
    if plan.failover:
        progress.wait(lambda: has_done(0.5) or len(done) * plan.result_bytes > plan.limit_bytes)
        inject(store, "kill")
    progress.wait(lambda: has_done(1))
    if not app.is_producing():
        raise ClusterError(f"The producer of {app.library} failed: {app.log('producer')[-1000:]}")
    (app.folder / STOP).touch()
    progress.wait(lambda: not app.is_producing())
    progress.wait(lambda: accepted <= done)
    return first_fill


def _stored_results(client: Any) -> set[str]:
    """The jobs whose results are in the store, in whichever type their library keeps them."""
    readers: dict[str, Callable[[bytes], Iterable[bytes]]] = {
        "string": lambda key: [client.get(key) or b""],
        "list": lambda key: client.lrange(key, 0, -1),
        "hash": lambda key: (value for _, value in client.hscan_iter(key)),
        "stream": lambda key: (b64decode(fields.get(b"return_value", b"")) for _, fields in client.xrange(key)),
    }
    names = set()
    for type_, read in readers.items():
        for key in client.scan_iter(count=1000, _type=type_):
            names |= {found[1].decode() for found in map(_RESULT.search, read(key)) if found}
    return names


def _data_bytes(client: Any) -> int:
    return int(client.info("memory")["used_memory_dataset"])


def _add_ballast(client: Any, size_bytes: int) -> None:
    while (left_bytes := size_bytes - _data_bytes(client)) > 0:
        client.set(f"ballast:{left_bytes}", bytes(min(left_bytes, BALLAST_VALUE_BYTES)))


@contextmanager
def _sampled_sizes(client: Any) -> Iterator[list[int]]:
    """The sizes of the data while the block lasts."""
    sizes, ended = [_data_bytes(client)], threading.Event()

    def sample() -> None:
        while not ended.wait(SAMPLE_S):
            sizes.append(_data_bytes(client))

    with ThreadPoolExecutor() as threads:
        sampling = threads.submit(sample)
        try:
            yield sizes
        finally:
            ended.set()
        sampling.result()
