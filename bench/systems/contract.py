"""What a system under test can do, and what all of them use: a folder, processes, the load generator."""

from __future__ import annotations

import asyncio
import itertools
import shutil
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import msgspec
import psutil

from bench.generator import WARM_UP_S, Load, LoadResult
from bench.generator import run as run_load
from retinue.errors import ClusterError
from retinue.lab.targets.servers import Servers

HOST = "127.0.0.1"
KEYS, STATE_BYTES = 10_000, 100_000_000  # Large values get fewer keys: a dozen processes hold them all.
_numbers = itertools.count(1)


class Work(msgspec.Struct, frozen=True, kw_only=True):
    """What a system shall do in one round, whatever protocol it speaks; `what` is `write`, `read` or `incr`."""

    what: str
    connections: int
    seconds: float
    pipeline: int = 1
    value_bytes: int = 100
    warm_up: float = WARM_UP_S


def result_of(work: Work, taken_us: Sequence[float], number: int, errors: dict[str, int]) -> LoadResult:
    """The result of a system that writes by itself: `taken_us` without the warm-up, `number` with it."""
    taken = sorted(map(float, taken_us)) or [0.0]
    p50, p95, p99 = (taken[min(int(p * len(taken)), len(taken) - 1)] for p in (0.5, 0.95, 0.99))
    return LoadResult(
        connections=work.connections,
        count=len(taken_us),
        all=number,
        seconds=work.seconds,
        per_second=len(taken_us) / work.seconds,
        mean_us=sum(taken) / len(taken),
        p50_us=p50,
        p95_us=p95,
        p99_us=p99,
        max_us=taken[-1],
        errors=errors,
    )


class Tools(msgspec.Struct, frozen=True):
    """What systems need from outside: the built generator, a cache of packages, a folder for data on a real disk."""

    generator: Path
    packages: Path
    data: Path


class System(ABC):
    """One system, started and stopped by this program. `name` is short; `configuration` says all that matters.

    Its data lie in `folder`, which goes at the end. As a context manager it starts on entry and stops on exit, and also
    stops when it comes up only in part.
    """

    name: str
    configuration: str

    def __init__(self, tools: Tools, name: str) -> None:
        self.name = name
        self.tools = tools
        self.folder = tools.data / f"{next(_numbers)}-{self.name.replace(' ', '-')}"
        self._filled = 0

    @abstractmethod
    def start(self) -> None:
        """Start it, empty, and wait until it takes writes with its quorum.

        Raises `ProgramMissing` when it cannot be had here, and `ClusterError` when it does not come up.
        """

    @abstractmethod
    def measure(self, work: Work) -> LoadResult:
        """Do one round of work; `work` is for callers."""

    @abstractmethod
    def process_ids(self) -> list[int]:
        """The processes that belong to it now; those that they started need not be among them."""

    def prepare(self, work: Work) -> None:  # noqa: B027 - most have nothing to prepare
        """What has to be there before this work, and does not count."""

    def finish(self) -> None:  # noqa: B027
        """What shall be gone while the other system works."""

    def work(self, work: Work) -> LoadResult:
        """Do one round of work, and tell what CPU all processes took for a request together."""
        self.prepare(work)
        try:
            before_s = sum(cpu_seconds(pid) for pid in self.process_ids())
            result = self.measure(work)
            used_s = sum(cpu_seconds(pid) for pid in self.process_ids()) - before_s
        finally:
            self.finish()
        return msgspec.structs.replace(
            result, servers_cpu_us=max(0.0, used_s / result.all * 1e6) if result.all else 0.0
        )

    @abstractmethod
    def stop(self) -> None:
        """End every process that was started."""

    def __enter__(self) -> System:
        try:
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        shutil.rmtree(self.folder, ignore_errors=True)

    # --- for the systems ---

    def load(self, work: Work, mode: str, port: int) -> LoadResult:
        """Let the generator do this work in this mode."""
        return run_load(
            self.tools.generator,
            Load(
                mode=mode,
                port=port,
                connections=work.connections,
                seconds=work.seconds,
                pipeline=work.pipeline,
                value_bytes=work.value_bytes,
                keys=min(KEYS, max(1, STATE_BYTES // work.value_bytes)),
                warm_up=work.warm_up,
            ),
        )

    def fill(self, mode: str, port: int, keys: int = KEYS) -> None:
        """Write each key once, so that reads find them; only the first call does anything."""
        if keys == self._filled:
            return
        load = Load(mode=mode, port=port, connections=4, seconds=300, keys=keys, pipeline=16, fill=True)
        result = run_load(self.tools.generator, load)
        if result.errors:
            raise ClusterError(f"{self.name} could not be filled with {keys} keys: {result.errors}")
        self._filled = keys


class Engine(System):
    """A system whose servers the laboratory starts."""

    def __init__(self, tools: Tools, name: str, servers: Servers) -> None:
        super().__init__(tools, name)
        self.servers = servers
        self._running = ExitStack()

    def start(self) -> None:
        """Start the servers."""
        asyncio.run(self.servers.__aenter__())
        self._running.callback(lambda: asyncio.run(self.servers.__aexit__(None, None, None)))

    def stop(self) -> None:
        """Stop the servers."""
        self._running.close()

    def process_ids(self) -> list[int]:
        """The servers."""
        return [process.pid for process in self.servers.processes.values()]


def cpu_seconds(pid: int) -> float:
    """The CPU time of a process and of its children, also of those that have ended, user and system."""
    try:
        process = psutil.Process(pid)
        own = process.cpu_times()
        children = [child.cpu_times() for child in process.children()]
    except psutil.NoSuchProcess:
        return 0.0
    return float(sum(own[:4]) + sum(child.user + child.system for child in children))
