"""One run of the job benchmark: the applications of all libraries through a schedule of faults on one system."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor, as_completed
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from pathlib import Path

import msgspec

from bench.queues import valkey
from bench.queues.apps import DEFAULTS, App
from bench.queues.faults import POLL_S, Fault, Store, inject
from bench.queues.program import ACKNOWLEDGED, RESULT_TIMEOUT_S, RUNS, STOP
from bench.queues.retinue import retinue
from bench.queues.tally import Tally, count, missing_jobs
from retinue.errors import ClusterError

SYSTEMS: dict[str, Callable[[Path], AbstractContextManager[Store]]] = {
    "retinue": retinue,
    "valkey": partial(valkey.valkey, valkey.LIKE_RETINUE),
    "valkey-default": partial(valkey.valkey, valkey.DEFAULTS),
}
DATABASES = {"celery": 1, "rq": 2, "dramatiq": 0}

START_TIMEOUT_S, RESUME_TIMEOUT_S = 120.0, 30.0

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
    tallies: list[Tally]


def measure_all(
    plan: Mapping[str, Sequence[Fault]], folder: Path, settle_s: float, packages: Path | None = None
) -> list[Run]:
    """Measure these systems side by side, each with its faults. An error or an interrupt ends all of them.

    `packages` has other versions of the libraries.
    """
    aborted = threading.Event()

    def sleep(seconds: float) -> None:
        if aborted.wait(seconds):
            raise CancelledError

    with ThreadPoolExecutor() as threads:
        futures = [
            threads.submit(_measure, system, faults, folder / system, settle_s, packages, sleep)
            for system, faults in plan.items()
        ]
        try:
            for future in as_completed(futures):
                future.result()
        finally:
            aborted.set()
    return [future.result() for future in futures]


def _measure(
    system: str, faults: Sequence[Fault], folder: Path, settle_s: float, packages: Path | None, sleep: Sleep
) -> Run:
    begun_s, idle_faults = time.monotonic(), 0
    faults_s, tallies = [], []
    folder.mkdir()
    with ExitStack() as stack:
        store = stack.enter_context(SYSTEMS[system](folder))
        apps = [
            stack.enter_context(App(library, store.url(database), folder / library, packages, DEFAULTS))
            for library, database in DATABASES.items()
        ]
        for app in apps:
            app.start_worker()
        if not _resume(apps, START_TIMEOUT_S, sleep):
            logs = (app.log(process)[-300:] for app in apps if not app.runs() for process in ("producer", "worker"))
            raise ClusterError(f"A library runs no jobs on {system}: {' '.join(logs)}")
        is_active = True
        for number, fault in enumerate(faults, start=1):
            idle_faults += not is_active
            sleep(fault.pause_s)
            print(f"{time.strftime('%X')} {system}: {fault.kind}, fault {number} of {len(faults)}", file=sys.stderr)
            faults_s.append(time.time())
            inject(store, fault.kind, sleep)
            is_active = _resume(apps, RESUME_TIMEOUT_S, sleep)
        ended_s, load = time.time(), os.getloadavg()[1]
        _finish(apps, settle_s, sleep)
        for app in apps:
            with store.connect(DATABASES[app.library]) as client:
                tallies.append(count(system, app, client, faults_s, ended_s))
    return Run(
        system=system,
        configuration=store.configuration,
        seconds=round(time.monotonic() - begun_s),
        faults=len(faults),
        idle_faults=idle_faults,
        load=round(load, 1),
        tallies=tallies,
    )


def _wait(condition: Callable[[], bool], timeout_s: float, sleep: Sleep) -> bool:
    """Poll until `condition` is true, and return whether that was in time."""
    deadline_s = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline_s:
            return False
        sleep(POLL_S)
    return True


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
