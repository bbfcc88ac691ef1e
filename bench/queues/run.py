"""One run of the job benchmark: the applications of some libraries through a schedule of faults on one system."""

import json
import math
import os
import sys
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor, as_completed
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from pathlib import Path

import msgspec
import psutil

from bench.queues import valkey
from bench.queues.apps import DEFAULTS, App
from bench.queues.faults import POLL_S, Fault, Store, inject
from bench.queues.program import ACKNOWLEDGED, LARGE, RESULT_TIMEOUT_S, RUNS, STOP
from bench.queues.retinue import retinue
from bench.queues.tally import Tally, count, missing_jobs
from retinue.errors import ClusterError

SYSTEMS: dict[str, Callable[[Path], AbstractContextManager[Store]]] = {
    "retinue": retinue,
    "valkey": partial(valkey.valkey, valkey.LIKE_RETINUE),
    "valkey-default": partial(valkey.valkey, valkey.DEFAULTS),
}
DATABASES = {"celery": 1, "rq": 2, "dramatiq": 0}
"""The libraries of a run that names none."""

ALL_DATABASES = DATABASES | {"pydocket": 3, "taskiq": 4, "faststream": 5}

START_TIMEOUT_S, RESUME_TIMEOUT_S = 120.0, 30.0
LARGE_TIMEOUT_S, LARGE_POLL_S = 10.0, 0.005

Sleep = Callable[[float], None]


class Run(msgspec.Struct, frozen=True, kw_only=True):
    """The result for one system."""

    system: str
    configuration: str
    seconds: float
    faults: int
    idle_faults: int
    """Faults that began although a worker had not resumed."""
    load: float
    """The machine's load average over the five minutes before the producers stopped."""
    cpu_percent: float | None = None
    """How busy all cores of the machine were during the faults. Files of earlier releases lack it."""
    tallies: list[Tally]


class Pace:
    """Keeps the systems that have the same faults in step, so that each fault meets the same load of the machine."""

    def __init__(self, plan: Mapping[str, Sequence[Fault]]) -> None:
        self.aborted = threading.Event()
        self._plan = plan
        self._steps = dict.fromkeys(plan, 0)

    def sleep(self, seconds: float) -> None:
        """Raises `CancelledError` when the run is aborted."""
        if self.aborted.wait(seconds):
            raise CancelledError

    def step(self, system: str) -> None:
        """Wait until each system with the same faults has come as far. Raises `CancelledError`."""
        self._steps[system] += 1
        peers = [name for name, faults in self._plan.items() if faults == self._plan[system]]
        _wait(lambda: all(self._steps[name] >= self._steps[system] for name in peers), math.inf, self.sleep)


def measure_all(
    plan: Mapping[str, Sequence[Fault]],
    folder: Path,
    settle_s: float,
    packages: Path | None = None,
    *,
    large_jobs: bool = True,
    libraries: Collection[str] = tuple(DATABASES),
) -> list[Run]:
    """Measure these systems side by side, each with its faults. An error or an interrupt ends all of them.

    `packages` has other versions of the libraries. With `large_jobs`, each fault follows a large job.
    """
    pace = Pace(plan)
    measure = partial(_measure, large_jobs=large_jobs, libraries=libraries)
    with ThreadPoolExecutor() as threads:
        futures = [
            threads.submit(measure, system, faults, folder / system, settle_s, packages, pace)
            for system, faults in plan.items()
        ]
        try:
            for future in as_completed(futures):
                future.result()
        finally:
            pace.aborted.set()
    return [future.result() for future in futures]


def new_app(library: str, store: Store, folder: Path, packages: Path | None = None) -> App:
    """The application of a library, with default settings apart from those that the store needs."""
    app = App(library, store.url(ALL_DATABASES[library]), folder, packages, DEFAULTS)
    app.environment["CELERY_SETTINGS"] = json.dumps(store.celery_settings)
    return app


def _measure(
    system: str,
    faults: Sequence[Fault],
    folder: Path,
    settle_s: float,
    packages: Path | None,
    pace: Pace,
    *,
    large_jobs: bool,
    libraries: Collection[str],
) -> Run:
    begun_s, idle_faults, sleep = time.monotonic(), 0, pace.sleep
    faults_s: list[float] = []
    tallies = []

    def begin_fault(app: App) -> None:
        if large_jobs:
            _enqueue_large_job(app, sleep)
        faults_s.append(time.time())

    folder.mkdir()
    with ExitStack() as stack:
        store = stack.enter_context(SYSTEMS[system](folder))
        apps = [stack.enter_context(new_app(library, store, folder / library, packages)) for library in libraries]
        for app in apps:
            app.start_worker()
        if not _resume(apps, START_TIMEOUT_S, sleep):
            logs = (app.log(process)[-300:] for app in apps if not app.runs() for process in ("producer", "worker"))
            raise ClusterError(f"A library runs no jobs on {system}: {' '.join(logs)}")
        is_active = True
        pace.step(system)
        psutil.cpu_percent()  # The next call in this thread covers the time from here.
        for number, fault in enumerate(faults, start=1):
            idle_faults += not is_active
            sleep(fault.pause_s)
            print(f"{time.strftime('%X')} {system}: {fault.kind}, fault {number} of {len(faults)}", file=sys.stderr)
            inject(store, fault.kind, sleep, partial(begin_fault, apps[number % len(apps)]))
            is_active = _resume(apps, RESUME_TIMEOUT_S, sleep)
            pace.step(system)
        ended_s, load, cpu_percent = time.time(), os.getloadavg()[1], psutil.cpu_percent()
        _finish(apps, settle_s, sleep)
        for app in apps:
            with store.connect(ALL_DATABASES[app.library]) as client:
                tallies.append(count(system, app, client, faults_s, ended_s))
    return Run(
        system=system,
        configuration=store.configuration,
        seconds=round(time.monotonic() - begun_s),
        faults=len(faults),
        idle_faults=idle_faults,
        load=round(load, 1),
        cpu_percent=cpu_percent,
        tallies=tallies,
    )


def _wait(condition: Callable[[], bool], timeout_s: float, sleep: Sleep, poll_s: float = POLL_S) -> bool:
    """Poll until `condition` is true, and return whether that was in time."""
    deadline_s = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline_s:
            return False
        sleep(poll_s)
    return True


def _enqueue_large_job(app: App, sleep: Sleep) -> None:
    """Request a large job, and return as soon as its enqueue has ended."""
    (request := app.folder / LARGE).touch()
    _wait(lambda: not request.exists(), LARGE_TIMEOUT_S, sleep, LARGE_POLL_S)


def _resume(apps: Sequence[App], timeout_s: float, sleep: Sleep) -> bool:
    """Wait until each library has enqueued a further job and begun one, and return whether that was in time."""
    sizes = {app.folder / log: (app.folder / log).stat().st_size for app in apps for log in (ACKNOWLEDGED, RUNS)}
    return _wait(lambda: all(log.stat().st_size > size for log, size in sizes.items()), timeout_s, sleep)


def _finish(apps: Sequence[App], settle_s: float, sleep: Sleep) -> None:
    """Stop the producers. Then wait for `settle_s`, and for as long as the workers catch up."""

    def backlog() -> int:
        return sum(len(missing_jobs(app)) for app in apps)

    for app in apps:
        (app.folder / STOP).touch()
    _wait(lambda: not any(app.is_producing() for app in apps), RESULT_TIMEOUT_S + RESUME_TIMEOUT_S, sleep)
    sleep(settle_s)
    while (left := backlog()) and _wait(lambda: backlog() < left, RESUME_TIMEOUT_S, sleep):
        pass
