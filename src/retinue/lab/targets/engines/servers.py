"""Temporary servers of another engine: a local primary and its replicas, for one measurement."""

import asyncio
import os
import shutil
import signal
import subprocess
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import ClassVar, Self

import psutil

from retinue.core.events import Outcome
from retinue.errors import ClusterError, RetinueError
from retinue.lab.histories.diagnosis import counted
from retinue.lab.histories.replicas import Cell
from retinue.lab.options import NetworkConditions
from retinue.lab.targets.contract import Seen, Target, Unsuitable, Written
from retinue.lab.targets.engines.proxies import DelayProxy
from retinue.node.links.network import Network
from retinue.plumbing import processes
from retinue.plumbing.polling import Polls
from retinue.plumbing.ports import free_ports

START_TIMEOUT_S = 60.0
TIMEOUT_MS = 30_000.0
"""The default write timeout."""

UNPRIVILEGED = "nobody"

INHERITED = ("PATH", "LD_LIBRARY_PATH")
"""The environment variables that servers inherit. Others may configure the user's own servers, like `ETCD_NAME`."""

_POLL_S = 0.05


class Servers(ABC):
    """An engine's server processes, which run for an `async with` block and leave nothing, however this program ends.

    `network`: if given, a proxy in front of each replica delays what the primary sends to it. `parent`: where their
    folder is created. `ports` has the primary's port, then the replicas'.
    """

    signal: ClassVar[str] = "KILL"
    """The signal that immediately ends a server and its children."""

    refuses_root: ClassVar[bool] = False
    """Whether the engine refuses to run as root; root then starts it as `UNPRIVILEGED`."""

    def __init__(self, replicas: int, *, network: Network | None = None, parent: Path | None = None) -> None:
        self.names = ("primary", *(f"replica{number}" for number in range(1, replicas + 1)))
        self.network = network
        self.proxies: list[DelayProxy] = []
        self._parent = parent
        self.processes: dict[str, psutil.Process] = {}

    async def __aenter__(self) -> Self:
        self.ports = free_ports(len(self.names))
        self.user = UNPRIVILEGED if self.refuses_root and os.geteuid() == 0 else ""
        self.folder = self._new_folder()
        self._keeper = processes.Keeper(self.folder, self.signal)
        try:
            await self.start()
        except BaseException:
            await self.__aexit__(None, None, None)
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for proxy in self.proxies:
            await proxy.close()
        await asyncio.to_thread(self._keeper.end)

    @abstractmethod
    async def start(self) -> None:
        """Start all servers, and wait until every replica acknowledges writes.

        Raises `ProgramMissing` if the engine is unavailable, and `ClusterError` if it does not start.
        """

    # --- for the engines ---

    async def near(self, replica: str) -> int:
        """The port at which a replica reaches the primary."""
        if self.network is None:
            return self.ports[0]
        proxy = DelayProxy(self.network, replica, self.ports[0])
        await proxy.open()
        self.proxies.append(proxy)
        return proxy.port

    def launch(self, name: str, command: Sequence[str | Path | int]) -> None:
        """Start a server. Its standard error goes to a log in the folder."""
        self.processes[name] = self._spawn(name, command)

    async def kill(self, name: str) -> None:
        """Kill a server, dropping everything in flight from it to its replicas."""
        process = self.processes.pop(name)
        processes.send([process], signal.Signals[f"SIG{self.signal}"])
        await asyncio.to_thread(process.wait)
        self._keeper.release(process)

    async def call(self, command: Sequence[str | Path | int]) -> None:
        """Run a program to completion. Raises `ClusterError` if it fails."""
        name = Path(str(command[0])).name
        process = self._spawn(name, command)
        code = await asyncio.to_thread(process.wait)
        self._keeper.release(process)
        if code:
            raise ClusterError(f"{name} failed: {self._last_log_line()}")

    def may_use(self, path: Path) -> bool:
        """Whether the user of the servers may enter this folder, or execute this program."""
        command_line = processes.as_user(self.user, ["/bin/sh", "-c", 'test -x "$1"', "sh", str(path)])
        return subprocess.run(command_line, check=False).returncode == 0

    async def until(self, ready: Callable[[], Awaitable[bool]], what: str) -> None:
        """Wait until `ready`. Raises `ClusterError` if a server exits, or on a timeout."""
        async for _ in Polls(_POLL_S, START_TIMEOUT_S):
            if await ready():
                return
            if self._keeper.ended:
                break
        raise ClusterError(f"{what} failed. Last log line of the servers: {self._last_log_line()}")

    def _spawn(self, name: str, command: Sequence[str | Path | int]) -> psutil.Process:
        argv = processes.as_user(self.user, [str(word) for word in command])
        environment = {variable: os.environ[variable] for variable in INHERITED if variable in os.environ}
        environment["LC_ALL"] = "C"  # Without a locale, PostgreSQL refuses to start on macOS.
        process = processes.spawn(argv, environment, self.folder / f"{name}.log")
        self._keeper.keep(process)
        return process

    def _new_folder(self) -> Path:
        """Create a folder in `parent`, or in /var/tmp if the servers' user cannot access that."""
        parent = (self._parent or Path(tempfile.gettempdir())).absolute()
        if self.user and not self.may_use(parent):
            parent = Path("/var/tmp")  # noqa: S108 - mkdtemp makes a folder that nobody else can enter
        folder = Path(tempfile.mkdtemp(prefix="retinue-engine-", dir=parent))
        if self.user:
            shutil.chown(folder, self.user)
        return folder

    def _last_log_line(self) -> str:
        logs = sorted(self.folder.glob("*.log"), key=lambda log: log.stat().st_mtime)
        lines = [line for log in logs for line in log.read_text(errors="replace").splitlines() if line.strip()]
        return lines[-1][-300:] if lines else "none."


class EngineTarget(Target):
    """The base class of targets that run on the servers of another engine than retinue.

    Each engine's subclass implements the writes and reads. `engine` is the engine's name and version.
    """

    deletes = True

    def __init__(self, servers: Servers, engine: str) -> None:
        replicas = counted(len(servers.names) - 1, "replica")
        self.engine = engine
        self.description = f"{engine}, local processes: a primary and {replicas}"
        self.nodes = servers.names
        self.quorums = range(len(servers.names))
        self.conditions = NetworkConditions(in_order_delivery=True)
        self.network = None if servers.network is None else self
        self._servers = servers

    @property
    def chunks(self) -> int | None:
        """The mean number of data chunks forwarded to a replica; `None` without proxies, which count them."""
        proxies = self._servers.proxies
        return sum(proxy.chunks for proxy in proxies) // len(proxies) if proxies else None

    async def simulate(self, conditions: NetworkConditions) -> None:
        """Let the proxies delay what the primary sends. Raises `Unsuitable` for what a proxy cannot do."""
        if not conditions.in_order_delivery or conditions.loss:
            raise Unsuitable("TCP delivers everything, and in order: this cannot be measured on another engine.")
        assert self._servers.network is not None
        self._servers.network.configure(conditions.patch(self.nodes[1:]), self.nodes)
        self.conditions = conditions

    def now_ms(self) -> float:
        """This machine's monotonic clock."""
        return time.perf_counter() * 1000

    async def write(
        self,
        key: str,
        value: str | None,
        quorum: int | None = None,
        timeout_ms: float | None = None,
        request_id: str = "",
    ) -> Written:
        """Put a value, or delete the key, at the primary."""
        begun_ms, outcome, detail = self.now_ms(), Outcome.COMMITTED, ""
        try:
            await self.send_write(key, value, quorum or 0, TIMEOUT_MS if timeout_ms is None else timeout_ms)
        except RetinueError as error:
            outcome, detail = Outcome.UNKNOWN, error.detail
        return Written(outcome=outcome, begun_ms=begun_ms, ended_ms=self.now_ms(), detail=detail)

    async def read(self, node: str, key: str, *, session: str = "", level: str = "") -> Seen:
        """Read locally at one server."""
        begun_ms = self.now_ms()
        try:
            value = await self.value_of(node, key)
        except RetinueError as error:
            return Seen(begun_ms=begun_ms, ended_ms=self.now_ms(), responded=False, detail=error.detail)
        cell = None if value is None else Cell(value, 0)
        return Seen(begun_ms=begun_ms, ended_ms=self.now_ms(), responded=True, cell=cell)

    async def kill(self, node: str) -> None:
        """Kill a server, dropping everything in flight from it to its replicas."""
        await self._servers.kill(node)

    @abstractmethod
    async def send_write(self, key: str, value: str | None, quorum: int, timeout_ms: float) -> None:
        """Write, and return once `quorum` replicas have it. Raises `ClusterError` on a timeout."""

    @abstractmethod
    async def value_of(self, node: str, key: str) -> str | None:
        """A key's value on one server; `None` if absent. Raises `ClusterError`."""


class PromotingTarget(EngineTarget):
    """An engine in which any replica can be promoted."""

    @abstractmethod
    async def promote(self, node: str) -> None:
        """Promote a replica with the data that it has."""
