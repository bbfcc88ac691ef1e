"""`retinue lab advice` on a real PostgreSQL: predictions against real writes, and no side effects."""

import asyncio
import re
import time
from pathlib import Path
from typing import Any

import pytest

from retinue.errors import ClusterError
from retinue.lab.advice.quorums import advise
from retinue.lab.targets.engines.postgres import PostgresServers, connect, execute
from tests.lab.engines import NOISE_MS, at_distances, errors_ms, started
from tests.waiting import in_loop, until

DISTANCES_MS = [(80, 90), (30, 35)]

SETTINGS = "SELECT name, setting FROM pg_settings WHERE name <> 'application_name' ORDER BY name"
OTHERS = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
TABLES = "SELECT count(*), sum(pg_relation_size(oid)) FROM pg_class"


async def sql(address: str, query: str) -> list[Any]:
    """The rows that one statement gives."""
    async with await connect(address) as connection:
        return await execute(connection, query)


async def writes_ms(address: str, writes: int) -> list[float]:
    """The latencies of real writes with the current settings."""
    taken_ms = []
    async with await connect(address) as connection:
        for number in range(writes):
            begun_s = time.perf_counter()
            await connection.execute("INSERT INTO probe VALUES (%s)", (number,))
            taken_ms.append((time.perf_counter() - begun_s) * 1000)
            await asyncio.sleep(0.02)
    return taken_ms


@in_loop
async def test_the_prediction_matches_real_writes_and_nothing_is_left(tmp_path: Path) -> None:
    servers = PostgresServers(2, options={"fsync": "off"}, network=at_distances(DISTANCES_MS), parent=tmp_path)
    async with started(servers):
        primary, standby = servers.address(), servers.address("replica1")
        before = [await sql(primary, query) for query in (SETTINGS, TABLES)]
        advice = await advise(primary, 5)
        assert [await sql(primary, query) for query in (SETTINGS, TABLES)] == before

        async def alone() -> bool:
            return not await sql(primary, OTHERS)

        await until(alone, "the connection of the probes has gone")
        assert advice.replicas == ["replica2", "replica1"]
        assert advice.write_quorum == 1

        await sql(primary, "CREATE TABLE probe (number int)")
        for row in advice.quorums[1:]:
            change, reload = (setting.line for setting in (await advise(primary, 1, row.quorum)).settings)
            await sql(primary, change)
            await sql(primary, reload)

            async def in_force(setting: str = f"ANY {row.quorum}") -> bool:
                return setting in (await sql(primary, "SHOW synchronous_standby_names"))[0][0]

            await until(in_force, "the new setting is in force")
            (error_ms,) = await errors_ms(primary, [row.quorum], lambda _, writes: writes_ms(primary, writes))
            assert error_ms <= NOISE_MS, f"quorum {row.quorum}"
        assert (await advise(primary, 1)).write_quorum == 2
        with pytest.raises(ClusterError, match="is a standby: give the address of its primary"):
            await advise(standby, 1)
        await sql(primary, """CREATE ROLE "app-ro" LOGIN PASSWORD 'a@b'""")
        guest = re.sub("//.*@", "//app-ro:a@b@", primary)
        with pytest.raises(ClusterError, match="run GRANT pg_monitor TO") as refused:
            await advise(guest, 1)
        await sql(primary, refused.value.detail.partition("or run ")[2].removesuffix("."))
        assert (await advise(guest, 1)).write_quorum == 2
        for level in ("on", "local"):  # Either hides the level of the server, by which the application commits.
            await sql(primary, f'ALTER ROLE "app-ro" SET synchronous_commit = {level}')
            unsure = await advise(guest, 1)
            assert (unsure.write_quorum, list(unsure.settings)) == (None, [])
            assert "sets its own synchronous_commit" in unsure.withheld
        several = primary.replace("@", f"@127.0.0.1:{servers.ports[1]},").replace("postgresql:", "postgresql+psycopg:")
        assert (await advise(several, 1)).cluster.endswith(f":{servers.ports[0]}")
        with pytest.raises(ClusterError, match='password authentication failed for user "unknown"'):
            await advise(re.sub("//.*@", "//unknown:guest@", primary), 1)
        await sql(standby, "SELECT pg_promote()")
        with pytest.raises(ClusterError, match="has no connected standby"):
            await advise(standby, 1)
