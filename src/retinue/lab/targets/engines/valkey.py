"""Valkey target: each write is sent as `SET` and `WAIT k` in one packet.

`WAIT` returns once k replicas have the write.
"""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, closing
from pathlib import Path

from retinue.client.redis_connection import RedisConnection, info
from retinue.errors import ClusterError
from retinue.lab.histories.replicas import Cell
from retinue.lab.options import ExperimentSettings
from retinue.lab.targets.engines.programs import program
from retinue.lab.targets.engines.proxies import HOST
from retinue.lab.targets.engines.servers import PromotingTarget, Servers
from retinue.node.links.network import Network

SCANNED_KEYS = 10_000

CONFIRM_MS = 100
"""The `WAIT` timeout of each readiness poll during startup."""

OPTIONS = {
    "bind": HOST,
    "save": "",
    "loglevel": "warning",
    "repl-diskless-sync": "yes",
    "repl-diskless-sync-delay": "0",
    "repl-backlog-size": "64mb",
    "client-output-buffer-limit": "replica 0 0 0",
}
SYNCED = {"appendonly": "yes", "appendfsync": "always", "auto-aof-rewrite-percentage": "0"}
"""The options with which each server syncs a write before it confirms it."""


class ValkeyServers(Servers):
    """A primary and its replicas. `options` extend `OPTIONS` on all servers. `server`: the program to run."""

    def __init__(
        self,
        replicas: int,
        *,
        options: Mapping[str, str] | None = None,
        server: str = "valkey-server",
        network: Network | None = None,
        parent: Path | None = None,
    ) -> None:
        super().__init__(replicas, network=network, parent=parent)
        self._options = OPTIONS | dict(options or {})
        self._server = server

    async def start(self) -> None:
        """Start all servers, and wait until the replicas are in sync."""
        path = await program(self._server)
        for name, port in zip(self.names, self.ports, strict=True):
            options = {"port": str(port), "dir": str(self.folder), "logfile": f"{name}.log"} | self._options
            options |= {"dbfilename": f"{name}.rdb", "appenddirname": f"{name}.aof"}
            if port != self.ports[0]:
                options["replicaof"] = f"{HOST} {await self.near(name)}"
            words = [word for option, value in options.items() for word in (f"--{option}", value)]
            self.launch(name, [path, *words])
        await self.until(self._all_confirm, "The initial sync of the replicas")

    async def primary_info(self) -> Mapping[str, str]:
        """The primary's `INFO`. Raises `ClusterError`."""
        connection = await RedisConnection.dial(HOST, self.ports[0])
        try:
            return await info(connection)
        finally:
            connection.close()

    async def _all_confirm(self) -> bool:
        """Whether every replica receives the command stream, which may start a second after it is "online"."""
        replicas = len(self.ports) - 1
        try:
            connection = await RedisConnection.dial(HOST, self.ports[0])
            with closing(connection):
                message, wait = ("PUBLISH", "retinue-lab", ""), ("WAIT", str(replicas), str(CONFIRM_MS))
                # The first message may be covered by a replica's snapshot. Only the stream can deliver the second.
                for _ in range(2):
                    if (await connection.execute_many(message, wait))[1] != replicas:
                        return False
                return True
        except ClusterError:
            return False


class ValkeyTarget(PromotingTarget):
    """The target for Valkey. Each client has its own connection, because `WAIT` blocks a connection."""

    def __init__(self, servers: ValkeyServers, engine: str) -> None:
        super().__init__(servers, engine)
        self._idle: list[RedisConnection] = []
        self._readers: dict[str, RedisConnection] = {}

    async def connect(self) -> None:
        """Open a read connection to each server."""
        for name, port in zip(self.nodes, self._servers.ports, strict=True):
            self._readers[name] = await RedisConnection.dial(HOST, port)

    def close(self) -> None:
        """Close the connections."""
        for connection in (*self._idle, *self._readers.values()):
            connection.close()

    async def leader(self) -> str | None:
        """The primary, if it responds."""
        try:
            await self._readers[self.nodes[0]].execute("PING")
        except ClusterError:
            return None
        return self.nodes[0]

    async def send_write(self, key: str, value: str | None, quorum: int, timeout_ms: float) -> None:
        """Pipeline the write and its `WAIT`."""
        connection = self._idle.pop() if self._idle else await RedisConnection.dial(HOST, self._servers.ports[0])
        words = ("DEL", key) if value is None else ("SET", key, value)
        try:
            _, confirmed = await connection.execute_many(words, ("WAIT", str(quorum), str(max(1, round(timeout_ms)))))
        except BaseException:
            connection.close()
            raise
        self._idle.append(connection)
        if not isinstance(confirmed, int) or confirmed < quorum:
            raise ClusterError(f"{confirmed} of {quorum} replicas confirmed the write in time; the primary keeps it.")

    async def promote(self, node: str) -> None:
        """Make a replica a primary."""
        await self._readers[node].execute("REPLICAOF", "NO", "ONE")

    async def value_of(self, node: str, key: str) -> str | None:
        """A key's value on one server; `None` if the key is absent."""
        return _text(await self._readers[node].execute("GET", key))

    async def dump(self, node: str) -> dict[str, Cell]:
        """All keys of one server."""
        reader, cells, cursor = self._readers[node], dict[str, Cell](), "0"
        while True:
            reply = await reader.execute("SCAN", cursor, "COUNT", str(SCANNED_KEYS))
            assert isinstance(reply, list)
            keys = [str(_text(key)) for key in reply[1]]
            values = await reader.execute("MGET", *keys) if keys else []
            assert isinstance(values, list)
            found = zip(keys, map(_text, values), strict=True)
            cells |= {key: Cell(value, 0) for key, value in found if value is not None}
            if (cursor := str(_text(reply[0]))) == "0":
                return cells


def _text(reply: object) -> str | None:
    return reply.decode(errors="replace") if isinstance(reply, bytes) else None


@asynccontextmanager
async def cluster(settings: ExperimentSettings, parent: Path) -> AsyncIterator[ValkeyTarget]:
    """A primary and `settings.followers` replicas, until the block ends."""
    network = Network(seed=settings.seed) if settings.conditions.delayed else None
    options = {} if settings.memory else SYNCED
    async with ValkeyServers(settings.followers, options=options, network=network, parent=parent) as servers:
        fields = await servers.primary_info()
        target = ValkeyTarget(servers, f"Valkey {fields.get('valkey_version', '')}")
        try:
            await target.connect()
            yield target
        finally:
            target.close()
