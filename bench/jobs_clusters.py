"""The two systems of the job benchmark, and their faults. Both have three servers that sync each write."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Protocol

import redis
import uvloop
from redis.backoff import NoBackoff
from redis.retry import Retry

from bench.systems.contract import HOST
from retinue import LocalCluster, __version__
from retinue.cluster.ports import free_ports
from retinue.errors import ClusterError
from retinue.lab.targets.engines.programs import program
from retinue.lab.targets.engines.servers import Servers
from retinue.lab.targets.engines.valkey import OPTIONS, SYNCED

FAILOVER_MS = 1500
TIMEOUT_S = 90.0
POLL_S = 0.1

PEER_HOST = "127.0.0.2"
"""The source address of Valkey's replicas and Sentinels, by which a proxy tells them from clients."""

VALKEY_OPTIONS = OPTIONS | SYNCED | {"min-replicas-to-write": "1", "min-replicas-max-lag": "1"}
SENTINEL_CONFIG = """bind {host}
port {port}
dir {folder}
bind-source-addr {peer_host}
sentinel announce-ip {host}
sentinel monitor mymaster {host} {primary} 2
sentinel down-after-milliseconds mymaster {failover_ms}
sentinel failover-timeout mymaster 3000
"""


class Store(Protocol):
    """A running system. A fault lasts for its block and until there is a new leader; then all servers are in sync."""

    sentinels: list[tuple[str, int]]
    configuration: str

    def kill(self) -> AbstractContextManager[None]:
        """Kill the leader with SIGKILL, and restart it afterwards."""

    def partition(self) -> AbstractContextManager[None]:
        """Drop all traffic between the leader and the other servers. Clients still reach it."""


def ask(port: int, *command: object) -> Any:
    """The reply of a server to one command, without retries."""
    options: dict[str, Any] = {"socket_timeout": 10, "retry": Retry(NoBackoff(), 0), "driver_info": None}
    with redis.Redis(HOST, port, protocol=2, decode_responses=True, **options) as server:
        return server.execute_command(*command)


def _require(condition: Callable[[], object], what: str) -> None:
    """Poll until `condition` is true and raises no Redis error. Raises `ClusterError` on a timeout."""
    deadline_s = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline_s:
        with suppress(redis.RedisError):
            if condition():
                return
        time.sleep(POLL_S)
    raise ClusterError(f"{what} took more than {TIMEOUT_S:g} s: run this on an idle machine.")


# --- retinue ---


class _Retinue:
    def __init__(self, cluster: LocalCluster) -> None:
        self.sentinels = cluster.sentinels
        self.configuration = f"retinue {__version__}, write_quorum majority, failover_ms {FAILOVER_MS}"
        self._cluster = cluster

    @contextmanager
    def kill(self) -> Iterator[None]:
        leader = self._cluster.leader
        leader.kill()
        yield
        self._cluster.wait_for_leader()
        leader.start()

    @contextmanager
    def partition(self) -> Iterator[None]:
        leader = self._cluster.leader
        self._cluster.isolate(leader)
        yield
        _require(lambda: self._cluster.leader is not leader, "A failover of retinue")
        self._cluster.heal()


@contextmanager
def retinue(folder: Path) -> Iterator[Store]:
    """Three nodes, until the block ends."""
    with LocalCluster(3, directory=folder / "nodes", failover_ms=FAILOVER_MS) as cluster:
        yield _Retinue(cluster)


# --- Valkey ---


class _Proxy:
    """The address at which everybody reaches one server. While it is cut, it drops the traffic of `PEER_HOST`."""

    def __init__(self, server_port: int) -> None:
        self.is_cut = False
        self._server_port = server_port

    async def open(self) -> None:
        self.listener = await asyncio.start_server(self._serve, HOST, 0)
        self.port: int = self.listener.sockets[0].getsockname()[1]

    async def _serve(self, near_in: asyncio.StreamReader, near_out: asyncio.StreamWriter) -> None:
        is_peer = (near_out.get_extra_info("peername") or [""])[0] == PEER_HOST
        with closing(near_out), suppress(OSError):
            far_in, far_out = await asyncio.open_connection(HOST, self._server_port)
            await asyncio.gather(self._forward(near_in, far_out, is_peer), self._forward(far_in, near_out, is_peer))

    async def _forward(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, is_peer: bool) -> None:
        with closing(sink), suppress(OSError):
            while (chunk := await source.read(1 << 16)) and not (is_peer and self.is_cut) and not sink.is_closing():
                sink.write(chunk)
            while is_peer and self.is_cut:  # noqa: ASYNC110 - the link stays silent, and closes when the cut ends
                await asyncio.sleep(POLL_S)


class _ValkeyServers(Servers):
    """A primary and two replicas, each behind a proxy, and three Sentinels."""

    async def start(self) -> None:
        self._program = await program("valkey-server")
        self.fronts = [_Proxy(port) for port in self.ports]
        for number, front in enumerate(self.fronts):
            await front.open()
            self.launch_server(number, primary=0)
        self.sentinels = [(HOST, port) for port in free_ports(3)]

    def launch_server(self, number: int, primary: int) -> None:
        name = self.names[number]
        options = VALKEY_OPTIONS | {
            "port": self.ports[number],
            "dir": self.folder,
            "dbfilename": f"{name}.rdb",
            "appenddirname": f"{name}.aof",
            "bind-source-addr": PEER_HOST,
            "replica-announce-ip": HOST,
            "replica-announce-port": self.fronts[number].port,
        }
        if number != primary:
            options["replicaof"] = f"{HOST} {self.fronts[primary].port}"
        words = [str(word) for option, value in options.items() for word in (f"--{option}", value)]
        self.launch(name, [self._program, *words])

    def launch_sentinels(self) -> None:
        shared = {"host": HOST, "peer_host": PEER_HOST, "folder": self.folder, "failover_ms": FAILOVER_MS}
        for _, port in self.sentinels:
            config = self.folder / f"sentinel{port}.conf"
            config.write_text(SENTINEL_CONFIG.format(port=port, primary=self.fronts[0].port, **shared))
            self.launch(config.stem, [self._program, config, "--sentinel"])


class _Valkey:
    def __init__(self, servers: _ValkeyServers, run: Callable[[Coroutine[Any, Any, Any]], object]) -> None:
        self.sentinels = servers.sentinels
        self._servers = servers
        self._run = run
        self._primary = 0
        _require(self._is_replicating, "The first sync of Valkey")
        servers.launch_sentinels()
        _require(self._is_healthy, "The start of the Sentinels")
        version = ask(servers.ports[0], "INFO")["valkey_version"]
        self.configuration = (
            f"Valkey {version}, appendfsync always, min-replicas-to-write 1, min-replicas-max-lag 1, "
            f"three Sentinels with down-after-milliseconds {FAILOVER_MS}"
        )

    @contextmanager
    def kill(self) -> Iterator[None]:
        old = self._primary
        self._run(self._servers.kill(self._servers.names[old]))
        yield
        _require(self._has_failed_over, "A failover of Valkey")
        self._servers.launch_server(old, self._primary)
        _require(self._is_healthy, "The restart of a Valkey server")

    @contextmanager
    def partition(self) -> Iterator[None]:
        front, port = self._servers.fronts[self._primary], self._servers.ports[self._primary]
        front.is_cut = True
        yield
        _require(self._has_failed_over, "A failover of Valkey")
        # What a Sentinel would do 8 s later.
        ask(port, "REPLICAOF", HOST, self._servers.fronts[self._primary].port)
        for kind in ("normal", "pubsub"):
            ask(port, "CLIENT", "KILL", "TYPE", kind)
        front.is_cut = False
        _require(self._is_healthy, "The return of a Valkey server")

    def _has_failed_over(self) -> bool:
        """Note the primary that all Sentinels name, and return whether it is a new one."""
        named = {ask(port, "SENTINEL MASTER", "mymaster")["port"] for _, port in self.sentinels}
        before = self._primary
        if len(named) == 1:
            self._primary = [front.port for front in self._servers.fronts].index(int(named.pop()))
        return self._primary != before

    def _is_replicating(self) -> bool:
        return bool(ask(self._servers.ports[self._primary], "INFO", "replication").get("min_slaves_good_slaves") == 2)

    def _is_healthy(self) -> bool:
        """Whether both replicas are in sync, and each Sentinel could fail over to either."""
        self._has_failed_over()  # A stalled machine can cause one more.
        return self._is_replicating() and all(
            ask(port, "SENTINEL MASTER", "mymaster")["num-other-sentinels"] == 2
            and [each["flags"] for each in ask(port, "SENTINEL SLAVES", "mymaster")] == ["slave"] * 2
            for _, port in self.sentinels
        )


@contextmanager
def valkey(folder: Path) -> Iterator[Store]:
    """Three servers and three Sentinels, until the block ends. The proxies run in a thread."""
    with closing(uvloop.new_event_loop()) as loop:
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()

        def run(work: Coroutine[Any, Any, Any]) -> object:
            return asyncio.run_coroutine_threadsafe(work, loop).result()

        servers = _ValkeyServers(2, parent=folder)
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
        front.is_cut = False
    await servers.__aexit__(None, None, None)
    await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})  # Each connection ends with its server.


SYSTEMS: dict[str, Callable[[Path], AbstractContextManager[Store]]] = {"retinue": retinue, "valkey": valkey}
