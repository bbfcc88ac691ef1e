"""One run of the job benchmark: jobs through a schedule of faults on one system, and what became of each."""

from __future__ import annotations

import itertools
import random
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor, as_completed
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import msgspec
import redis

from bench.jobs_apps import App
from bench.jobs_clusters import POLL_S, SYSTEMS, ask
from bench.jobs_program import RUNS
from retinue.errors import ClusterError

JOBS_PER_S = {"celery": 10.0, "rq": 3.0}
BACKLOG = 50
"""A producer that is so many jobs ahead of its worker, as on a busy machine, slows to one job a second."""

KILL_S, PARTITION_S = 1.0, 4.0
"""The least duration of each fault."""

RESUME_TIMEOUT_S = 30.0
RECOVERY_TIMEOUT_S, RECOVERY_POLL_S = 1200.0, 10.0
"""How long stored jobs get to run. A failover can leave RQ's maintenance locked for 15 minutes."""


class Fault(msgspec.Struct, frozen=True):
    """A `kill` or a `partition` of the leader, `pause_s` after the workers have resumed."""

    kind: str
    pause_s: float


class Tally(msgspec.Struct, frozen=True, kw_only=True):
    """What became of one library's jobs. A list has, for each job, the number of the last fault at its enqueue."""

    system: str
    library: str
    acknowledged: int
    refused: int
    """Enqueues that raised an error."""
    lost: list[int]
    """Acknowledged, never run, and not in the store."""
    stored: list[int]
    """Acknowledged, and in the store, but not run by the end."""
    repeated: list[int]
    """Run more than once."""
    longest_wait_s: float
    worker_exits: int


class Run(msgspec.Struct, frozen=True):
    """The result for one system."""

    configuration: str
    seconds: float
    idle_faults: int
    """Faults that began although a worker had not resumed."""
    tallies: list[Tally]


def schedule(kills: int, partitions: int, seed: int) -> list[Fault]:
    """The faults in a random order."""
    rng = random.Random(seed)
    kinds = rng.sample(["kill", "partition"], counts=[kills, partitions], k=kills + partitions)
    return [Fault(kind, round(rng.uniform(0.5, 2.0), 3)) for kind in kinds]


class Load(threading.Thread):
    """Enqueues one job after the other, at random intervals."""

    def __init__(self, app: App) -> None:
        super().__init__(daemon=True)
        self.app = app
        self.faults = 0
        self.ended = threading.Event()
        self._sent: dict[str, int] = {}
        self._acknowledged_s: dict[str, float] = {}
        self._last_acknowledged_s = 0.0

    def run(self) -> None:
        """Enqueue until `ended` is set."""
        rng, is_ahead = random.Random(0), False
        for number in itertools.count():
            if number % 10 == 0:
                is_ahead = number - max(int(name.split("-")[1]) for name in [*self.app.runs(), "job-0"]) > BACKLOG
            if self.ended.wait(rng.expovariate(1.0 if is_ahead else JOBS_PER_S[self.app.library])):
                return
            name = f"job-{number}-end"
            with suppress(ClusterError):
                self.app.enqueue(name)
                self._acknowledged_s[name] = self._last_acknowledged_s = time.time()
            self._sent[name] = self.faults

    def stop(self) -> None:
        """End after the enqueue in flight."""
        self.ended.set()
        self.join()

    def is_active_since(self, since_s: float) -> bool:
        """Whether a job was acknowledged after this time, and one has begun."""
        return min(self._last_acknowledged_s, (self.app.folder / RUNS).stat().st_mtime) > since_s

    def tally(self, system: str, sentinel_port: int) -> Tally:
        """The outcome so far."""
        address = ask(sentinel_port, "SENTINEL GET-MASTER-ADDR-BY-NAME", "mymaster")
        with redis.Redis(*address) as leader:
            payloads = b"".join(_payloads(self.app.library, leader))
        runs, acknowledged_s = self.app.runs(), self._acknowledged_s
        missing = acknowledged_s.keys() - runs.keys()
        stored = {name for name in missing if name.encode() in payloads}
        waits_s = [runs[name][0] - acknowledged_s[name] for name in acknowledged_s.keys() - missing]
        return Tally(
            system=system,
            library=self.app.library,
            acknowledged=len(acknowledged_s),
            refused=len(self._sent) - len(acknowledged_s),
            lost=sorted(self._sent[name] for name in missing - stored),
            stored=sorted(self._sent[name] for name in stored),
            repeated=sorted(self._sent[name] for name, begun in runs.items() if len(begun) > 1),
            longest_wait_s=round(max(waits_s, default=0), 1),
            worker_exits=self.app.worker_exits,
        )


def _payloads(library: str, leader: Any) -> list[bytes]:
    """Texts that include the argument of each job in the store."""
    if library == "celery":
        waiting, taken = leader.pipeline().lrange("celery", 0, -1).hvals("unacked").execute()
        return [*waiting, *taken]
    reads = leader.pipeline(transaction=False)
    for key in leader.scan_iter("rq:job:*", count=1000, _type="hash"):
        reads.hget(key, "description")
    return list(filter(None, reads.execute()))


def measure_all(systems: Sequence[str], faults: Sequence[Fault], folder: Path, settle_s: float) -> list[Run]:
    """Measure these systems side by side. An error or an interrupt ends all of them."""
    aborted = threading.Event()

    def sleep(seconds: float) -> None:
        if aborted.wait(seconds):
            raise CancelledError

    with ThreadPoolExecutor() as threads:
        futures = [threads.submit(_measure, system, faults, folder / system, settle_s, sleep) for system in systems]
        try:
            for future in as_completed(futures):
                future.result()
        finally:
            aborted.set()
    return [future.result() for future in futures]


def _measure(
    system: str, faults: Sequence[Fault], folder: Path, settle_s: float, sleep: Callable[[float], None]
) -> Run:
    """Run both libraries on one system through the faults, then for `settle_s`, and until no stored job is left."""
    begun_s, idle_faults = time.monotonic(), 0
    folder.mkdir()
    with ExitStack() as stack:
        store = stack.enter_context(SYSTEMS[system](folder))
        loads = [Load(stack.enter_context(App(name, store.sentinels, folder / name))) for name in JOBS_PER_S]
        for load in loads:
            load.app.start_worker()
            load.start()
            stack.callback(load.ended.set)
        for number, fault in enumerate(faults, start=1):
            idle_faults += not _resume(loads, sleep)
            sleep(fault.pause_s)
            print(f"{time.strftime('%X')} {system}: {fault.kind}, fault {number} of {len(faults)}", file=sys.stderr)
            for load in loads:
                load.faults = number
            with store.kill() if fault.kind == "kill" else store.partition():
                sleep(KILL_S if fault.kind == "kill" else PARTITION_S)
        _resume(loads, sleep)
        for load in loads:
            load.stop()
        sleep(settle_s)
        deadline_s = time.monotonic() + RECOVERY_TIMEOUT_S
        while True:
            tallies = [load.tally(system, store.sentinels[0][1]) for load in loads]
            if not any(tally.stored for tally in tallies) or time.monotonic() > deadline_s:
                break
            sleep(RECOVERY_POLL_S)
    return Run(store.configuration, round(time.monotonic() - begun_s), idle_faults, tallies)


def _resume(loads: Sequence[Load], sleep: Callable[[float], None]) -> bool:
    """Wait until each library has enqueued a job and run one, and return whether that was in time."""
    since_s = time.time()
    while not all(load.is_active_since(since_s) for load in loads):
        if time.time() > since_s + RESUME_TIMEOUT_S:
            return False
        sleep(POLL_S)
    return True
