"""PostgreSQL: a commit waits for any k standbys, as `synchronous_standby_names` says.

Each write adds a row, and the newest row of a key has its value. Updates of one row would wait for each other's
standbys, because PostgreSQL keeps a row locked until enough standbys have confirmed the commit.
"""

from __future__ import annotations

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

from retinue.checking.replicas import Cell
from retinue.errors import ClusterError
from retinue.lab.options import ExperimentSettings
from retinue.lab.targets.programs import program
from retinue.lab.targets.proxies import HOST
from retinue.lab.targets.servers import PromotingTarget, Servers
from retinue.links.network import Network

USER = "lab"

OPTIONS = {
    "listen_addresses": HOST,
    "unix_socket_directories": "",
    "max_connections": "1000",
    "max_wal_size": "8GB",
    "wal_keep_size": "1GB",
    "checkpoint_timeout": "1h",
    "wal_retrieve_retry_interval": "50ms",  # A standby may be there before the primary.
    "wal_sender_timeout": "0",
    "autovacuum": "off",
    "jit": "off",
}

_COPY = 'for copy; do cp -Rp "$0" "$copy"; touch "$copy/standby.signal"; done'

_TABLE = """
CREATE TABLE kv (
  key text COLLATE "C", number bigint GENERATED ALWAYS AS IDENTITY, value text, PRIMARY KEY (key, number)
)
"""
_WRITE = "INSERT INTO kv (key, value) VALUES (%s, %s)"
_READ = "SELECT value, number FROM kv WHERE key = %s ORDER BY number DESC LIMIT 1"
_DUMP = "SELECT DISTINCT ON (key) key, value, number FROM kv ORDER BY key, number DESC"


async def connect(address: str, **options: Any) -> Any:
    """A connection that commits each statement. Raises `ClusterError`."""
    try:
        return await psycopg.AsyncConnection.connect(address, autocommit=True, client_encoding="utf8", **options)
    except psycopg.Error as error:
        raise ClusterError(f"PostgreSQL gives no connection: {_first_line(error)}") from None


async def ask(connection: Any, query: str, *values: object) -> list[Any]:
    """The rows that a statement gives. Raises `ClusterError`."""
    try:
        cursor = await connection.execute(query, values or None)
        return list(await cursor.fetchall()) if cursor.description else []
    except psycopg.Error as error:
        raise ClusterError(f"PostgreSQL refused: {_first_line(error)}") from None


def _first_line(error: psycopg.Error) -> str:
    return (str(error).strip().splitlines() or [type(error).__name__])[0]


class PostgresServers(Servers):
    """A primary and its standbys, one of which must confirm a write. `options`: of all servers, beside `OPTIONS`."""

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
        """Start all servers, and wait until the standbys are in step. They begin as copies of the empty primary."""
        for variable in [name for name in os.environ if name.startswith("PG")]:
            del os.environ[variable]  # Settings for the user's own PostgreSQL would change our connections.
        shelf = None if self.may_use(Path(sys.prefix)) else self.folder
        self.programs = (await program("postgres", shelf)).resolve().parent
        primary, *standbys = (self.folder / name for name in self.names)
        await self._make(primary)
        await self.call(["/bin/sh", "-ec", _COPY, primary, *standbys])
        for standby in standbys:
            way = self.address(port=await self.near(standby.name))
            _configure(standby, "primary_conninfo", f"{way}&application_name={standby.name}")
        for name, port in zip(self.names, self.ports, strict=True):
            options = self._options | {"port": str(port)}
            words = [word for option, value in options.items() for word in ("-c", f"{option}={value}")]
            self.launch(name, [self.programs / "postgres", "-D", self.folder / name, *words])
        await self.until(self._in_step, "The start of the standbys")

    def address(self, name: str = "primary", *, port: int = 0) -> str:
        """How clients reach a server. `port`: instead of the server's own."""
        port = port or self.ports[self.names.index(name)]
        return f"postgresql://{USER}:{self._password}@{HOST}:{port}/postgres?sslmode=disable&gssencmode=disable"

    def any_of(self, quorum: int) -> str:
        """The value of `synchronous_standby_names` with which a commit waits for this number of standbys."""
        return f"ANY {quorum} ({', '.join(self.names[1:])})"

    async def _make(self, primary: Path) -> None:
        """Make an empty database. It has a password, because its clients can run programs as the server's user."""
        secret = self.folder / "password"
        secret.write_text(self._password)
        if self.user:
            shutil.chown(secret, self.user)
        words: list[str | Path] = [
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
        await self.call([self.programs / "initdb", "-D", primary, *words])
        _configure(primary, "synchronous_standby_names", self.any_of(1))

    async def _in_step(self) -> bool:
        try:
            connection = await connect(self.address())
        except ClusterError:
            return False
        async with connection:
            found = await ask(connection, "SELECT count(*) FROM pg_stat_replication WHERE flush_lsn IS NOT NULL")
            return bool(found[0][0] == len(self.names) - 1)


def _configure(server: Path, setting: str, value: str) -> None:
    """Add a setting to the file of `ALTER SYSTEM`, which only the server's user can read."""
    with (server / "postgresql.auto.conf").open("a") as settings:
        settings.write(f"{setting} = '{value}'\n")


class PostgresTarget(PromotingTarget):
    """Each client has a connection, because a commit that waits holds up what follows it on the same one."""

    _servers: PostgresServers

    def __init__(self, servers: PostgresServers, engine: str) -> None:
        super().__init__(servers, engine)
        self.settings = self
        self.quorums = range(1, len(self.nodes))
        self._idle: defaultdict[str, list[Any]] = defaultdict(list)

    async def create_table(self) -> None:
        """Make the table, and wait until every standby shows it. The commit itself waits for one standby only."""

        async def shown() -> bool:
            try:
                for node in self.nodes:
                    await self.dump(node)
            except ClusterError:
                return False
            return True

        await self.ask(self.nodes[0], _TABLE)
        await self._servers.until(shown, "The copy of the table to the standbys")

    async def leader(self) -> str | None:
        """The primary, if it answers."""
        try:
            await self.ask(self.nodes[0], "SELECT 1")
        except ClusterError:
            return None
        return self.nodes[0]

    async def set_quorum(self, quorum: int) -> None:
        """Let commits wait for any `quorum` standbys, and return when this is in force.

        The process that sends to a standby reads the setting by itself. All that it shows of it is the priority of the
        standby, which is 1 in every quorum. So the standbys first get other priorities, for a moment.
        """
        others = f"FIRST 1 (other, {', '.join(self.nodes[1:])})"
        for setting, first in ((others, False), (self._servers.any_of(quorum), True)):
            await self.ask(self.nodes[0], f"ALTER SYSTEM SET synchronous_standby_names = '{setting}'")
            await self.ask(self.nodes[0], "SELECT pg_reload_conf()")

            async def in_force(first: bool = first) -> bool:
                found = await self.ask(self.nodes[0], "SELECT sync_priority = 1 FROM pg_stat_replication")
                return found == [(first,)] * (len(self.nodes) - 1)

            await self._servers.until(in_force, "The change of the write quorum")

    async def send_write(self, key: str, value: str | None, quorum: int, timeout_ms: float) -> None:
        """Add a row. The commit waits for as many standbys as `set_quorum` said."""
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                await self.ask(self.nodes[0], _WRITE, key, value)
        except TimeoutError:
            raise ClusterError("Too few standbys confirmed the write in time; the primary keeps it.") from None

    async def promote(self, node: str) -> None:
        """Make a standby a primary, and return when it is one."""
        await self.ask(node, "SELECT pg_promote()")

    async def value_of(self, node: str, key: str) -> str | None:
        """Read at one server."""
        found = await self.ask(node, _READ, key)
        return found[0][0] if found else None

    async def dump(self, node: str) -> dict[str, Cell]:
        """Everything one server has."""
        rows = await self.ask(node, _DUMP)
        return {key: Cell(value, number) for key, value, number in rows if value is not None}

    async def ask(self, node: str, query: str, *values: object) -> list[Any]:
        """Ask on a connection that no other request uses. One that failed, or was given up, is not used again."""
        idle = self._idle[node]
        connection = idle.pop() if idle else await connect(self._servers.address(node))
        try:
            rows = await ask(connection, query, *values)
        except BaseException:
            await connection.close()
            raise
        idle.append(connection)
        return rows

    async def close(self) -> None:
        """Hang up."""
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
