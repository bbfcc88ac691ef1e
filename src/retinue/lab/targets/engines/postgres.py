"""PostgreSQL target: a commit waits for any k standbys, as set in `synchronous_standby_names`.

Each write inserts a row, and a key's newest row holds its value. Updates of one row would wait for each other's
standbys, because PostgreSQL keeps a row locked until enough standbys have confirmed the commit.
"""

import asyncio
import os
import secrets
import shutil
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import psycopg

from retinue.errors import ClusterError
from retinue.lab.histories.replicas import Cell
from retinue.lab.options import ExperimentSettings
from retinue.lab.targets.engines.programs import program
from retinue.lab.targets.engines.proxies import HOST
from retinue.lab.targets.engines.servers import PromotingTarget, Servers
from retinue.node.links.network import Network

USER = "lab"

OPTIONS = {
    "listen_addresses": HOST,
    "unix_socket_directories": "",
    "max_connections": "1000",
    "max_wal_size": "8GB",
    "wal_keep_size": "1GB",
    "checkpoint_timeout": "1h",
    "wal_retrieve_retry_interval": "50ms",  # A standby may start before the primary.
    "wal_sender_timeout": "0",
    "autovacuum": "off",
    "jit": "off",
}

_CLONE = 'for copy; do cp -Rp "$0" "$copy"; touch "$copy/standby.signal"; done'

_TABLE = """
CREATE TABLE kv (
  key text COLLATE "C", number bigint GENERATED ALWAYS AS IDENTITY, value text, PRIMARY KEY (key, number)
)
"""
_WRITE = "INSERT INTO kv (key, value) VALUES (%s, %s)"
_READ = "SELECT value, number FROM kv WHERE key = %s ORDER BY number DESC LIMIT 1"
_DUMP = "SELECT DISTINCT ON (key) key, value, number FROM kv ORDER BY key, number DESC"


async def connect(address: str, **options: Any) -> Any:
    """Open an autocommit connection. Raises `ClusterError`."""
    try:
        return await psycopg.AsyncConnection.connect(address, autocommit=True, client_encoding="utf8", **options)
    except psycopg.Error as error:
        raise ClusterError(f"Cannot connect to PostgreSQL: {_first_line(error)}") from None


async def execute(connection: Any, query: str, *values: object) -> list[Any]:
    """Run a statement and return its rows. Raises `ClusterError`."""
    try:
        cursor = await connection.execute(query, values or None)
        return list(await cursor.fetchall()) if cursor.description else []
    except psycopg.Error as error:
        raise ClusterError(f"PostgreSQL refused: {_first_line(error)}") from None


def _first_line(error: psycopg.Error) -> str:
    return (str(error).strip().splitlines() or [type(error).__name__])[0]


class PostgresServers(Servers):
    """A primary and its standbys, one of which must confirm a write. `options` extend `OPTIONS` on all servers."""

    signal = "QUIT"  # A killed server would leave shared memory behind.
    refuses_root = True

    def __init__(
        self,
        replicas: int,
        *,
        options: Mapping[str, str] | None = None,
        network: Network | None = None,
        parent: Path | None = None,
    ) -> None:
        super().__init__(replicas, network=network, parent=parent)
        self._options = OPTIONS | {"max_wal_senders": str(replicas + 10)} | dict(options or {})
        self._password = secrets.token_hex(16)

    async def start(self) -> None:
        """Start all servers, and wait until the standbys stream. They are cloned from the empty primary."""
        for variable in [name for name in os.environ if name.startswith("PG")]:
            del os.environ[variable]  # Settings for the user's own PostgreSQL would change our connections.
        download_dir = None if self.may_use(Path(sys.prefix)) else self.folder
        self.programs = (await program("postgres", download_dir)).resolve().parent
        primary, *standbys = (self.folder / name for name in self.names)
        await self._initdb(primary)
        await self.call(["/bin/sh", "-ec", _CLONE, primary, *standbys])
        for standby in standbys:
            conninfo = self.address(port=await self.near(standby.name))
            _configure(standby, "primary_conninfo", f"{conninfo}&application_name={standby.name}")
        for name, port in zip(self.names, self.ports, strict=True):
            options = self._options | {"port": str(port)}
            argv = [word for option, value in options.items() for word in ("-c", f"{option}={value}")]
            self.launch(name, [self.programs / "postgres", "-D", self.folder / name, *argv])
        await self.until(self._streaming, "The start of the standbys")

    def address(self, name: str = "primary", *, port: int = 0) -> str:
        """A server's connection URL. `port` overrides the server's own."""
        port = port or self.ports[self.names.index(name)]
        return f"postgresql://{USER}:{self._password}@{HOST}:{port}/postgres?sslmode=disable&gssencmode=disable"

    def any_of(self, quorum: int) -> str:
        """The value of `synchronous_standby_names` with which a commit waits for this number of standbys."""
        return f"ANY {quorum} ({', '.join(self.names[1:])})"

    async def _initdb(self, primary: Path) -> None:
        """Create an empty database. It has a password, because its clients can run programs as the server's user."""
        secret = self.folder / "password"
        secret.write_text(self._password)
        if self.user:
            shutil.chown(secret, self.user)
        argv: list[str | Path] = [
            "-U",
            USER,
            "-A",
            "password",
            "--pwfile",
            secret,
            "-E",
            "UTF8",
            "--locale",
            "C",
            "--no-sync",
        ]
        await self.call([self.programs / "initdb", "-D", primary, *argv])
        _configure(primary, "synchronous_standby_names", self.any_of(1))

    async def _streaming(self) -> bool:
        try:
            connection = await connect(self.address())
        except ClusterError:
            return False
        async with connection:
            rows = await execute(connection, "SELECT count(*) FROM pg_stat_replication WHERE flush_lsn IS NOT NULL")
            return bool(rows[0][0] == len(self.names) - 1)


def _configure(server: Path, setting: str, value: str) -> None:
    """Add a setting to a server's `postgresql.auto.conf`, the file of `ALTER SYSTEM`.

    Only the user that runs the server can read that file.
    """
    with (server / "postgresql.auto.conf").open("a") as settings:
        settings.write(f"{setting} = '{value}'\n")


class PostgresTarget(PromotingTarget):
    """The target for PostgreSQL. Each client has its own connection, because a waiting commit blocks a connection."""

    _servers: PostgresServers

    def __init__(self, servers: PostgresServers, engine: str) -> None:
        super().__init__(servers, engine)
        self.settings = self
        self.quorums = range(1, len(self.nodes))
        self._idle: defaultdict[str, list[Any]] = defaultdict(list)

    async def create_table(self) -> None:
        """Create the table, and wait until it is visible on every standby. The commit waits for only one."""

        async def visible() -> bool:
            try:
                for node in self.nodes:
                    await self.dump(node)
            except ClusterError:
                return False
            return True

        await self.execute(self.nodes[0], _TABLE)
        await self._servers.until(visible, "Replicating the table to the standbys")

    async def leader(self) -> str | None:
        """The primary, if it responds."""
        try:
            await self.execute(self.nodes[0], "SELECT 1")
        except ClusterError:
            return None
        return self.nodes[0]

    async def set_quorum(self, quorum: int) -> None:
        """Make commits wait for any `quorum` standbys, and return once that is in effect.

        Each WAL sender reloads the setting on its own, and exposes only its standby's priority, which is 1 in every
        quorum. To detect the reload, the standbys briefly get other priorities first.
        """
        others = f"FIRST 1 (other, {', '.join(self.nodes[1:])})"
        for setting, first in ((others, False), (self._servers.any_of(quorum), True)):
            await self.execute(self.nodes[0], f"ALTER SYSTEM SET synchronous_standby_names = '{setting}'")
            await self.execute(self.nodes[0], "SELECT pg_reload_conf()")

            async def in_effect(first: bool = first) -> bool:
                rows = await self.execute(self.nodes[0], "SELECT sync_priority = 1 FROM pg_stat_replication")
                return rows == [(first,)] * (len(self.nodes) - 1)

            await self._servers.until(in_effect, "The change of the write quorum")

    async def send_write(self, key: str, value: str | None, quorum: int, timeout_ms: float) -> None:
        """Insert a row. The commit waits for the number of standbys set by `set_quorum`."""
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                await self.execute(self.nodes[0], _WRITE, key, value)
        except TimeoutError:
            raise ClusterError("Too few standbys confirmed the write in time; the primary keeps it.") from None

    async def promote(self, node: str) -> None:
        """Promote a standby, and wait until it is a primary."""
        await self.execute(node, "SELECT pg_promote()")

    async def value_of(self, node: str, key: str) -> str | None:
        """A key's value on one server; `None` if the key is absent."""
        rows = await self.execute(node, _READ, key)
        return rows[0][0] if rows else None

    async def dump(self, node: str) -> dict[str, Cell]:
        """All keys of one server."""
        rows = await self.execute(node, _DUMP)
        return {key: Cell(value, number) for key, value, number in rows if value is not None}

    async def execute(self, node: str, query: str, *values: object) -> list[Any]:
        """Run a statement on an idle connection. A connection that failed or was cancelled is not reused."""
        idle = self._idle[node]
        connection = idle.pop() if idle else await connect(self._servers.address(node))
        try:
            rows = await execute(connection, query, *values)
        except BaseException:
            await connection.close()
            raise
        idle.append(connection)
        return rows

    async def close(self) -> None:
        """Close the connections."""
        for connection in (connection for idle in self._idle.values() for connection in idle):
            await connection.close()


@asynccontextmanager
async def cluster(settings: ExperimentSettings, parent: Path) -> AsyncIterator[PostgresTarget]:
    """A primary and `settings.followers` standbys, until the block ends."""
    network = Network(seed=settings.seed) if settings.conditions.delayed else None
    options = {"fsync": "off"} if settings.memory else {}
    async with PostgresServers(settings.followers, options=options, network=network, parent=parent) as servers:
        async with await connect(servers.address()) as connection:
            version = connection.info.server_version // 10000
        target = PostgresTarget(servers, f"PostgreSQL {version}")
        try:
            await target.create_table()
            yield target
        finally:
            await target.close()
