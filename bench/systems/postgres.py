"""PostgreSQL: a primary and three standbys, a commit waits for any two of them (`ANY 2`), loaded with pgbench.

Each transaction is one prepared upsert by key. The table has free space on its pages, so that an update stays on its
page and touches no index.
"""

import asyncio
import math
import os
import re
import subprocess

import msgspec

from bench.load.generator import LoadResult
from bench.systems.contract import Engine, Tools, Work, result_of
from retinue.errors import ClusterError
from retinue.lab.targets.engines.postgres import PostgresServers, PostgresTarget

STANDBYS = 3
QUORUM = 2
OPTIONS = {"max_connections": "300", "shared_buffers": "256MB", "autovacuum": "on"}
_CONNECT_S = 0.04
_PREPARE = (
    "CREATE TABLE kv (key text PRIMARY KEY, value text NOT NULL) WITH (fillfactor = 50)",
    "INSERT INTO kv SELECT 'key:' || lpad(n::text, 12, '0'), repeat('x', 100) FROM generate_series(0, 9999) AS n",
    "VACUUM ANALYZE kv",
)
_UPSERT = """\\set n random(0, 9999)
INSERT INTO kv VALUES ('key:' || lpad((:n)::text, 12, '0'), lpad((:n)::text, {value_bytes}, 'v'))
ON CONFLICT (key) DO UPDATE SET value = EXCLUDED.value;
"""


class Postgres(Engine):
    """The newest PostgreSQL of this machine, or that of conda-forge."""

    configuration = (
        "primary and 3 standbys, synchronous_standby_names 'ANY 2 (...)', synchronous_commit on, fsync on, "
        "shared_buffers 256MB, max_wal_size 8GB, no checkpoint during a run, autovacuum on, table with fillfactor 50; "
        "pgbench -M prepared, one upsert by key a transaction, over TCP"
    )
    servers: PostgresServers

    def __init__(self, tools: Tools) -> None:
        servers = PostgresServers(STANDBYS, options=OPTIONS, parent=tools.data)
        super().__init__(tools, "PostgreSQL ANY 2", servers)

    def start(self) -> None:
        """Start the servers, and fill the table."""
        super().start()
        asyncio.run(self._prepare())

    async def _prepare(self) -> None:
        target = PostgresTarget(self.servers, self.name)
        await target.set_quorum(QUORUM)
        for statement in _PREPARE:
            await target.execute(target.nodes[0], statement)
        await target.close()

    def measure(self, work: Work) -> LoadResult:
        """Upsert with pgbench, and take the latencies from its transaction log."""
        self.folder.mkdir(parents=True, exist_ok=True)
        script = self.folder / f"upsert-{work.value_bytes}.sql"
        script.write_text(_UPSERT.format(value_bytes=work.value_bytes))
        for old in self.folder.glob("transactions.*"):
            old.unlink()
        # pgbench's duration includes connecting.
        whole_s = math.ceil(work.warm_up + work.seconds + _CONNECT_S * work.connections)
        before = os.times()
        output = self._pgbench(
            *("-n", "-M", "prepared", "-f", str(script), "-T", str(whole_s), "-c", str(work.connections)),
            *("-j", "1", "-l", "--log-prefix", str(self.folder / "transactions")),
        )
        after = os.times()
        failed = re.search(r"number of failed transactions: (\d+)", output)
        errors = {"failed": int(failed[1])} if failed and int(failed[1]) else {}
        cpu_s = after.children_user + after.children_system - before.children_user - before.children_system
        return self._result(work, errors, cpu_s * work.seconds / whole_s)

    def _result(self, work: Work, errors: dict[str, int], cpu_s: float) -> LoadResult:
        """Summarize the `work.seconds` after the warm-up, which starts at the first transaction."""
        ended: list[tuple[float, int]] = []
        for log in self.folder.glob("transactions.*"):
            for line in log.read_text(encoding="ascii").splitlines():
                taken_us, _, seconds, microseconds = line.split()[2:6]
                ended.append((int(seconds) + int(microseconds) / 1e6, int(taken_us)))
        begin_s = min((at_s for at_s, _ in ended), default=0.0) + work.warm_up
        end_s = begin_s + work.seconds
        if max((at_s for at_s, _ in ended), default=0.0) < end_s - 0.1:
            raise ClusterError("pgbench took so long to connect that too little was measured: try again.")
        taken = [taken_us for at_s, taken_us in ended if begin_s < at_s <= end_s]
        return msgspec.structs.replace(result_of(work, taken, len(ended), errors), generator_cpu_s=cpu_s)

    def _pgbench(self, *argv: str) -> str:
        """Run pgbench and return its output. Raises `ClusterError` with its last error line."""
        command = [str(self.servers.programs / "pgbench"), *argv]
        environment = {**os.environ, "LC_ALL": "C", "PGDATABASE": self.servers.address()}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        if done.returncode:
            raise ClusterError(f"pgbench failed: {(done.stderr.strip() or 'no reason given').splitlines()[-1]}")
        return done.stdout
