"""A load of jobs: one producer and one worker of Celery or RQ, with default settings.

The producer enqueues a burst of jobs that add two numbers, waits for their results, and begins the next burst. `run`
starts both as processes of this module.
"""

import importlib
import operator
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from bench.load.generator import LoadResult
from bench.systems.contract import HOST, Work, result_of
from retinue.errors import ClusterError
from retinue.plumbing import processes

LIBRARIES = ("celery", "rq")
BURST, WARM_UP_JOBS = 100, 10
TIMEOUT_S = 60


def run(work: Work, port: int, folder: Path) -> LoadResult:
    """Measure jobs of the library `work.what`. The latency is that of a burst. Raises `ClusterError`."""
    program = [sys.executable, "-Pm", __name__, work.what, f"redis://{HOST}:{port}"]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "C_FORCE_ROOT": "1"}
    worker = processes.spawn([*program, "work"], environment, folder / "worker.log")
    try:
        producer = [*program, "produce", str(work.seconds)]
        done = subprocess.run(producer, env=environment, capture_output=True, text=True, check=False)
    finally:
        family = [worker, *worker.children(recursive=True)] if processes.alive(worker) else []
        processes.send(family, signal.SIGKILL)
        processes.wait(family, TIMEOUT_S)
    if done.returncode:
        raise ClusterError(f"The producer of {work.what} failed: {done.stderr.strip()[-300:]}")
    bursts_s = [float(line) for line in done.stdout.split()]
    taken_us = [seconds * 1e6 for seconds in bursts_s] * BURST
    return result_of(msgspec.structs.replace(work, seconds=sum(bursts_s)), taken_us, len(taken_us) + WARM_UP_JOBS, {})


class _Celery:
    """A worker with one child process, and results in the same server."""

    def __init__(self, url: str) -> None:
        def add(first: int, second: int) -> int:
            return first + second

        self._app = importlib.import_module("celery").Celery(broker=url, backend=url)
        self._add = self._app.task(add, name="add")

    def work(self) -> None:
        self._app.worker_main(["worker", "--concurrency=1"])

    def burst(self, jobs: int) -> bool:
        results = [self._add.delay(number, 1) for number in range(jobs)]
        return [result.get(TIMEOUT_S) for result in results] == list(range(1, jobs + 1))


class _Rq:
    """A `SimpleWorker`, which does not fork. It runs jobs in order, so the producer waits only for the last."""

    def __init__(self, url: str) -> None:
        self._rq: Any = importlib.import_module("rq")
        self._queue = self._rq.Queue(connection=importlib.import_module("redis").from_url(url))

    def work(self) -> None:
        self._rq.SimpleWorker([self._queue], connection=self._queue.connection).work()

    def burst(self, jobs: int) -> bool:
        *_, last = [self._queue.enqueue(operator.add, number, 1) for number in range(jobs)]
        # A longer wait would exceed the socket timeout of redis-py.
        result = next(filter(None, (last.latest_result(timeout=1) for _ in range(TIMEOUT_S))), None)
        return result is not None and result.return_value == jobs and not self._queue.failed_job_registry.count


def _time_s(burst: Callable[[int], bool], jobs: int) -> float:
    begun_s = time.perf_counter()
    if not burst(jobs):
        sys.exit("A job has no result, or a wrong one.")
    return time.perf_counter() - begun_s


def _main(library: str, url: str, role: str, seconds: str = "0") -> None:
    """Be the worker, or the producer, which prints the seconds of each burst."""
    queue = _Celery(url) if library == "celery" else _Rq(url)
    if role == "work":
        queue.work()
        return
    _time_s(queue.burst, WARM_UP_JOBS)
    ends_s = time.monotonic() + float(seconds)
    while time.monotonic() < ends_s:
        print(_time_s(queue.burst, BURST))


if __name__ == "__main__":
    _main(*sys.argv[1:])
