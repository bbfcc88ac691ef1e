"""The interface of a system under test, with shared helpers for its directory, servers and the load generator."""

import asyncio
import itertools
import shutil
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import msgspec
import psutil

from bench.load.generator import WARM_UP_S, Load, LoadResult
from bench.load.generator import run as run_load
from retinue.errors import ClusterError
from retinue.lab.targets.engines.servers import Servers

HOST = "127.0.0.1"
KEYS, STATE_BYTES = 10_000, 100_000_000  # Large values get fewer keys: a dozen processes hold them all.
_numbers = itertools.count(1)


class Work(msgspec.Struct, frozen=True, kw_only=True):
    """The workload of one round, independent of the protocol."""

    what: str
    """`write`, `read`, `incr`, `zincrby`, `push-pop`, writes of a `list`, `hash` or `zset`; `celery` or `rq` jobs.

    Over HTTP, `write` is `PUT /kv/KEY`, and `post-set` is `POST /set`.
    """
    connections: int
    seconds: float
    pipeline: int = 1
    value_bytes: int = 100
    warm_up: float = WARM_UP_S
    route: str = ""
    """The way to the leader, if the system has several."""


def result_of(work: Work, taken_us: Sequence[float], number: int, errors: dict[str, int]) -> LoadResult:
    """The result of a system that generates its own load. `taken_us` excludes the warm-up; `number` includes it."""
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
    """Resources shared by all systems."""

    generator: Path
    """The compiled load generator."""
    packages: Path
    """A cache of installed packages."""
    data: Path
    """A directory for data, on a real disk."""


class System(ABC):
    """A system under test, started and stopped by this program.

    As a context manager it starts on entry, and stops on exit or after a partial start. `folder` is then removed.
    """

    name: str
    configuration: str
    """A description of every setting that affects the results."""
    write_quorum = 3
    """The replicas that the load generator's `WAIT` asks for."""

    def __init__(self, tools: Tools, name: str) -> None:
        self.name = name
        self.tools = tools
        self.folder = tools.data / f"{next(_numbers)}-{self.name.replace(' ', '-')}"
        self._filled = 0

    @abstractmethod
    def start(self) -> None:
        """Start the system empty, and wait until it accepts writes with its quorum.

        Raises `ProgramMissing` if it is unavailable, and `ClusterError` if it fails to start.
        """

    @abstractmethod
    def measure(self, work: Work) -> LoadResult:
        """Run one round. Callers use `work`, which wraps this."""

    @abstractmethod
    def process_ids(self) -> list[int]:
        """The ids of its current processes, not necessarily including their children."""

    def prepare(self, work: Work) -> None:  # noqa: B027 - most have nothing to prepare
        """Set up for a round. This is not measured."""

    def finish(self) -> None:  # noqa: B027
        """Stop anything that must not run while the other system is measured."""

    def work(self, work: Work) -> LoadResult:
        """Run one round, and add the CPU time of all processes per request to the result."""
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
        """Stop all its processes."""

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

    # --- helpers for subclasses ---

    def load(self, work: Work, mode: str, port: int) -> LoadResult:
        """Run the load generator in this mode."""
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
                replicas=self.write_quorum,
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


@contextmanager
def started[AnyServers: Servers](servers: AnyServers) -> Iterator[AnyServers]:
    """Run the laboratory's `Servers` for a block outside an event loop."""
    asyncio.run(servers.__aenter__())
    try:
        yield servers
    finally:
        asyncio.run(servers.__aexit__(None, None, None))


class Engine(System):
    """A system whose processes are managed by the laboratory's `Servers`."""

    def __init__(self, tools: Tools, name: str, servers: Servers) -> None:
        super().__init__(tools, name)
        self.servers = servers
        self._running = ExitStack()

    def start(self) -> None:
        """Start the servers."""
        self._running.enter_context(started(self.servers))

    def stop(self) -> None:
        """Stop the servers."""
        self._running.close()

    def process_ids(self) -> list[int]:
        """The process ids of the servers."""
        return [process.pid for process in self.servers.processes.values()]


def cpu_seconds(pid: int) -> float:
    """The user and system CPU time of a process and its children, including those that have exited."""
    try:
        process = psutil.Process(pid)
        own = process.cpu_times()
        children = [child.cpu_times() for child in process.children()]
    except psutil.NoSuchProcess:
        return 0.0
    return float(sum(own[:4]) + sum(child.user + child.system for child in children))
