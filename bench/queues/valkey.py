"""Valkey in the job benchmark: a primary, two replicas and three Sentinels. No fault hits a Sentinel."""

import asyncio
import shutil
import threading
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec
import redis
import uvloop
from redis.backoff import NoBackoff
from redis.retry import Retry

from bench.queues.faults import POLL_S, UNANSWERED_S, Store, require
from bench.systems.contract import HOST
from retinue.lab.targets.engines.programs import program
from retinue.lab.targets.engines.servers import Servers
from retinue.lab.targets.engines.valkey import SYNCED
from retinue.plumbing.ports import free_ports

PEER_HOST = "127.0.0.2"
"""The source address of Valkey's replicas and Sentinels, by which a proxy tells them from clients."""

SENTINEL_CONFIG = """bind {host}
port {port}
dir {folder}
logfile sentinel{port}.log
bind-source-addr {peer_host}
sentinel announce-ip {host}
sentinel monitor mymaster {host} {primary} 2
"""


class Tuning(msgspec.Struct, frozen=True):
    """The settings of the servers, the Sentinels and Celery, other than addresses and files."""

    servers: Mapping[str, str]
    sentinels: Mapping[str, str]
    celery: Mapping[str, object]


DEFAULTS = Tuning({}, {}, {})
LIKE_RETINUE = Tuning(
    SYNCED | {"min-replicas-to-write": "1", "min-replicas-max-lag": "1", "repl-diskless-sync-delay": "0"},
    {"down-after-milliseconds": "1500", "failover-timeout": "3000"},
    {"broker_channel_error_retry": True},
)
"""With `min-replicas-to-write`, a primary that is cut off replies `NOREPLICAS`. By default, Celery's worker shuts down
at such a reply. If it has sent only a part of a large job to a child process, the child then waits for the rest, and
the worker for the child. So the worker never exits, and is never restarted.
"""


def ask(port: int, *command: object) -> Any:
    """The reply of a server to one command, without retries."""
    options: dict[str, Any] = {"socket_timeout": 10, "retry": Retry(NoBackoff(), 0), "driver_info": None}
    with redis.Redis(HOST, port, protocol=2, decode_responses=True, **options) as server:
        return server.execute_command(*command)


class _Proxy:
    """The address at which everybody reaches one server.

    While it is cut, it drops the traffic of `PEER_HOST`. While it is mute, it drops the replies to all others.
    """

    def __init__(self, server_port: int) -> None:
        self.is_cut = self.is_mute = False
        self._server_port = server_port

    async def open(self) -> None:
        self.listener = await asyncio.start_server(self._serve, HOST, 0)
        self.port: int = self.listener.sockets[0].getsockname()[1]

    async def _serve(self, near_in: asyncio.StreamReader, near_out: asyncio.StreamWriter) -> None:
        is_peer = (near_out.get_extra_info("peername") or [""])[0] == PEER_HOST
        with closing(near_out), suppress(OSError):
            far_in, far_out = await asyncio.open_connection(HOST, self._server_port)
            await asyncio.gather(
                self._forward(near_in, far_out, lambda: is_peer and self.is_cut),
                self._forward(far_in, near_out, lambda: self.is_cut if is_peer else self.is_mute),
            )

    async def _forward(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, drops: Callable[[], bool]
    ) -> None:
        with closing(sink), suppress(OSError):
            while (chunk := await source.read(1 << 16)) and not drops() and not sink.is_closing():
                sink.write(chunk)
            while drops():  # noqa: ASYNC110 - the link stays silent, and closes when the fault ends
                await asyncio.sleep(POLL_S)


class _ValkeyServers(Servers):
    """A primary and two replicas, each behind a proxy, and three Sentinels."""

    def __init__(self, tuning: Tuning, parent: Path) -> None:
        super().__init__(2, parent=parent)
        self.tuning = tuning

    async def start(self) -> None:
        self._program = await program("valkey-server")
        self.fronts = [_Proxy(port) for port in self.ports]
        for number, front in enumerate(self.fronts):
            await front.open()
            self.launch_server(number, primary=0)
        self.sentinels = [(HOST, port) for port in free_ports(3)]

    def launch_server(self, number: int, primary: int) -> None:
        name = self.names[number]
        (self.folder / name).mkdir(exist_ok=True)
        options = {
            **self.tuning.servers,
            "bind": HOST,
            "port": self.ports[number],
            "dir": self.folder / name,
            "logfile": self.folder / f"{name}.log",
            "bind-source-addr": PEER_HOST,
            "replica-announce-ip": HOST,
            "replica-announce-port": self.fronts[number].port,
        }
        if number != primary:
            options["replicaof"] = f"{HOST} {self.fronts[primary].port}"
        words = [str(word) for option, value in options.items() for word in (f"--{option}", value)]
        self.launch(name, [self._program, *words])

    def launch_sentinels(self) -> None:
        shared = {"host": HOST, "peer_host": PEER_HOST, "folder": self.folder}
        tuned = "".join(f"sentinel {name} mymaster {value}\n" for name, value in self.tuning.sentinels.items())
        for _, port in self.sentinels:
            config = self.folder / f"sentinel{port}.conf"
            config.write_text(SENTINEL_CONFIG.format(port=port, primary=self.fronts[0].port, **shared) + tuned)
            self.launch(config.stem, [self._program, config, "--sentinel"])


class _Valkey:
    def __init__(self, servers: _ValkeyServers, run: Callable[[Coroutine[Any, Any, Any]], object]) -> None:
        self.sentinels = servers.sentinels
        self.celery_settings = servers.tuning.celery
        self._servers = servers
        self._run = run
        self._primary = 0
        require(self._is_replicating, "The first sync of Valkey")
        servers.launch_sentinels()
        require(self._is_healthy, "The start of the Sentinels")
        version = ask(servers.ports[0], "INFO")["valkey_version"]
        tuned = [" ".join(each) for each in (*servers.tuning.servers.items(), *servers.tuning.sentinels.items())]
        tuned += [f"Celery's {name}={value}" for name, value in self.celery_settings.items()]
        self.configuration = f"Valkey {version} with three Sentinels, {', '.join(tuned) or 'default settings'}"

    def url(self, database: int) -> str:
        return ";".join(f"sentinel://{host}:{port}/{database}" for host, port in self.sentinels)

    def connect(self, database: int) -> redis.Redis:
        self.prepare()
        return redis.Redis(HOST, self._servers.ports[self._primary], database)

    def prepare(self) -> None:
        require(self._is_healthy, "The recovery of Valkey")

    @contextmanager
    def kill(self, *, keeps_data: bool = True) -> Iterator[None]:
        old, name = self._primary, self._servers.names[self._primary]
        self._run(self._servers.kill(name))
        self._servers.fronts[old].is_mute = False
        yield
        require(self._has_failed_over, "A failover of Valkey")
        if not keeps_data:
            shutil.rmtree(self._servers.folder / name)
        self._servers.launch_server(old, self._primary)
        require(self._is_healthy, "The restart of a Valkey server")

    @contextmanager
    def lose_replies(self) -> Iterator[None]:
        self._servers.fronts[self._primary].is_mute = True
        time.sleep(UNANSWERED_S)
        with self.kill():
            yield

    @contextmanager
    def pause(self) -> Iterator[None]:
        old = self._primary
        process = self._servers.processes[self._servers.names[old]]
        process.suspend()
        yield
        require(self._has_failed_over, "A failover of Valkey")
        process.resume()
        self._demote(old)
        require(self._is_healthy, "The return of a paused Valkey server")

    @contextmanager
    def partition(self) -> Iterator[None]:
        old = self._primary
        self._servers.fronts[old].is_cut = True
        yield
        require(self._has_failed_over, "A failover of Valkey")
        self._demote(old)
        self._servers.fronts[old].is_cut = False
        require(self._is_healthy, "The return of a Valkey server")

    @contextmanager
    def transfer(self) -> Iterator[None]:
        def has_moved() -> bool:
            """Ask until it happens: a Sentinel refuses while it is at work, and gives up without a majority."""
            if self._has_failed_over():
                return True
            masters = [ask(port, "SENTINEL MASTER", "mymaster") for _, port in self.sentinels]
            if all((each["port"], each["flags"]) == (old_port, "master") for each in masters):
                ask(self.sentinels[0][1], "SENTINEL", "FAILOVER", "mymaster", "COORDINATED")
            return False

        old_port = self._servers.fronts[self._primary].port
        require(has_moved, "A planned failover of Valkey")
        yield
        require(self._is_healthy, "The end of a planned failover of Valkey")

    @contextmanager
    def replace(self) -> Iterator[None]:
        with self.kill(keeps_data=False):
            yield

    def _demote(self, number: int) -> None:
        """Do at once what a Sentinel would do 8 s later, while the old primary went on taking writes."""
        port = self._servers.ports[number]
        ask(port, "REPLICAOF", HOST, self._servers.fronts[self._primary].port)
        for kind in ("normal", "pubsub"):
            ask(port, "CLIENT", "KILL", "TYPE", kind)

    def _has_failed_over(self) -> bool:
        """Note the primary that all Sentinels name, and return whether it is a new one."""
        named = {ask(port, "SENTINEL MASTER", "mymaster")["port"] for _, port in self.sentinels}
        before = self._primary
        if len(named) == 1:
            self._primary = [front.port for front in self._servers.fronts].index(int(named.pop()))
        return self._primary != before

    def _is_replicating(self) -> bool:
        replicas = [ask(port, "INFO", "replication") for port in self._servers.ports]
        primary = replicas.pop(self._primary)
        are_linked = all(each.get("master_link_status") == "up" for each in replicas)
        return are_linked and primary["connected_slaves"] == primary.get("min_slaves_good_slaves", 2) == 2

    def _is_healthy(self) -> bool:
        """Whether both replicas are in sync, and each Sentinel could fail over to either."""
        self._has_failed_over()  # A stalled machine can cause one more.
        return self._is_replicating() and all(
            ask(port, "SENTINEL MASTER", "mymaster")["num-other-sentinels"] == 2
            and [each["flags"] for each in ask(port, "SENTINEL SLAVES", "mymaster")] == ["slave"] * 2
            for _, port in self.sentinels
        )


@contextmanager
def valkey(tuning: Tuning, folder: Path) -> Iterator[Store]:
    """Three servers and three Sentinels, until the block ends. The proxies run in a thread."""
    with closing(uvloop.new_event_loop()) as loop:
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()

        def run(work: Coroutine[Any, Any, Any]) -> object:
            return asyncio.run_coroutine_threadsafe(work, loop).result()

        servers = _ValkeyServers(tuning, folder)
        try:
            run(servers.__aenter__())
            try:
                yield _Valkey(servers, run)
            finally:
                run(_close(servers))
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()


async def _close(servers: _ValkeyServers) -> None:
    for front in servers.fronts:
        front.listener.close()
        front.is_cut = front.is_mute = False
    for log in servers.folder.glob("*.log"):  # Their folder ends with the servers.
        shutil.copy(log, servers.folder.parent)
    await servers.__aexit__(None, None, None)
    await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})  # Each connection ends with its server.
