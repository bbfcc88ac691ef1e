"""`lab advice` on a real PostgreSQL: it is harmless, and prints no unsafe setting."""

import asyncio
import os
import shutil
import signal
import subprocess
from contextlib import asynccontextmanager

import pytest

from retinue.errors import ClusterError
from retinue.lab.advice.probes import postgresql
from retinue.lab.advice.quorums import advise, summary_of
from retinue.lab.targets.engines.postgres import PostgresServers, connect, execute
from retinue.lab.targets.engines.programs import ProgramMissing
from retinue.plumbing.ports import free_ports
from tests.lab.engines import listens
from tests.waiting import in_loop, until

ALL = "ANY 1 (replica1, replica2)"


@pytest.fixture(scope="module")
def servers():
    running = PostgresServers(2, options={"fsync": "off", "wal_level": "logical", "shared_buffers": "16MB"})
    try:
        asyncio.run(running.__aenter__())
    except ProgramMissing as error:
        pytest.skip(error.detail)
    yield running
    asyncio.run(running.__aexit__(None, None, None))


async def sql(address, query, *values):
    async with await connect(address) as connection:
        return await execute(connection, query, *values)


async def configure(address, name, value):
    quoted = value.replace("'", "''")
    await sql(address, f"ALTER SYSTEM SET {name} = '{quoted}'")
    await sql(address, "SELECT pg_reload_conf()")
    await shows(address, f"SHOW {name}", value)


async def shows(address, query, value):
    async def shown():
        return await sql(address, query) == [(value,)]

    await until(shown, f"{query} gives {value}")


async def streams(servers, name, count=1):
    where = f"application_name = $n${name}$n$ AND state = 'streaming' AND write_lsn IS NOT NULL"
    await shows(servers.address(), f"SELECT count(*) FROM pg_stat_replication WHERE {where}", count)


async def advice_with(servers, setting):
    await configure(servers.address(), "synchronous_standby_names", setting)
    return await advise(servers.address(), 1)


@asynccontextmanager
async def renamed(servers, name, count=1):
    """Let the second standby have this name for a while."""
    standby = servers.address("replica2")
    ((before,),) = await sql(standby, "SHOW primary_conninfo")
    encoded = "".join(f"%{byte:02x}" for byte in name.encode())
    await configure(standby, "primary_conninfo", before.removesuffix("replica2") + encoded)
    await streams(servers, "replica2", 0)
    await streams(servers, name, count)
    try:
        yield
    finally:
        await configure(standby, "primary_conninfo", before)
        await streams(servers, "replica2")
        await streams(servers, name, count - 1)


@in_loop
async def test_the_clients_of_a_pooler_inherit_nothing(servers):
    pgbouncer = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")
    if pgbouncer is None:
        pytest.skip("pgbouncer is not installed here")
    (port,) = free_ports(1)
    (servers.folder / "users").write_text(f'"lab" "{(servers.folder / "password").read_text()}"\n')
    (servers.folder / "pool.ini").write_text(
        f"[databases]\npostgres = host=127.0.0.1 port={servers.ports[0]}\n"
        f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = plain\n"
        f"auth_file = {servers.folder / 'users'}\npool_mode = transaction\ndefault_pool_size = 1\n"
    )
    servers.launch("pgbouncer", [pgbouncer, servers.folder / "pool.ini"])
    await until(lambda: listens(port), "PgBouncer listens")
    pooled = servers.address(port=port)
    session = "SELECT pg_backend_pid(), array_agg(name || setting), (SELECT count(*) FROM pg_prepared_statements)"
    before = await sql(pooled, f"{session} FROM pg_settings")
    for _ in range(2):
        assert (await advise(pooled, 8)).probes == 8
    assert await sql(pooled, f"{session} FROM pg_settings") == before
    assert await sql(pooled, "SHOW synchronous_commit") == [("on",)]
    await servers.kill("pgbouncer")


@pytest.mark.parametrize(
    ("setting", "now", "message"),
    [
        ("", 0, """ = 'ANY 1 ("replica1", "replica2")';"""),
        ('any 2(REPLICA2,"Replica1")', 2, """ = 'ANY 2 ("replica1", "replica2")';"""),
        ("ANY 2 (replica1, replica2, gone)", 2, "but no standby streams as gone"),
        ("ANY 3 (replica1, replica2, gone)", 3, "Commits hang now: they need 3, and only 2 can confirm."),
        ("ANY 1 (replica1)", None, "without replica2"),
        ("ANY 1 (*)", 1, "would drop standbys that are down now"),
        ("FIRST 1 (replica1, replica2)", None, "by priority"),
        ("replica2, replica1", None, "by priority"),
        ("2 (replica2, replica1)", 2, "by priority"),
    ],
)
@in_loop
async def test_a_line_changes_nothing_but_the_number(servers, setting, now, message):
    advice = await advice_with(servers, setting)
    printed = "\n".join(summary_of(advice))
    assert message in printed
    assert advice.write_quorum == now
    assert ("ALTER SYSTEM" in printed) == message.endswith(";") != bool(advice.withheld)


@pytest.mark.parametrize(("level", "now"), [("local", 0), ("remote_apply", 1)])
@in_loop
async def test_no_line_where_commits_wait_for_something_else(servers, level, now):
    await configure(servers.address(), "synchronous_standby_names", ALL)
    own = await advise(f"{servers.address()}&options=-csynchronous_commit%3D{level}", 1)
    assert (own.settings, own.write_quorum) == ([], None), (
        "the level of one connection does not reveal that of the others"
    )
    await configure(servers.address(), "synchronous_commit", level)
    try:
        advice = await advise(servers.address(), 1)
    finally:
        await configure(servers.address(), "synchronous_commit", "on")
    assert (advice.settings, advice.write_quorum) == ([], now)
    assert level in advice.withheld


@in_loop
async def test_roles_that_do_not_wait_are_mentioned(servers):
    await configure(servers.address(), "synchronous_standby_names", ALL)
    await sql(servers.address(), "CREATE ROLE batch; ALTER ROLE batch SET synchronous_commit = off")
    advice = await advise(servers.address(), 1)
    await sql(servers.address(), "DROP ROLE batch")
    assert "Some roles or databases set synchronous_commit" in advice.warnings[0]


@in_loop
async def test_standbys_that_share_a_name_get_no_line(servers):
    async with renamed(servers, "replica1", 2):
        advice = await advice_with(servers, "")
    assert not advice.settings
    assert "Give each standby its own application_name" in advice.withheld


@in_loop
async def test_psql_takes_the_lines_whatever_the_names_are(servers):
    async with renamed(servers, """$a_$b {quorum} "it's", \\n"""):
        await configure(servers.address(), "synchronous_standby_names", "")
        for setting in (await advise(servers.address(), 1, 2)).settings:
            psql = [servers.programs / "psql", "-X", servers.address(), "-c", setting.line]
            await asyncio.to_thread(subprocess.run, psql, check=True)
        await shows(servers.address(), "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'", 2)
        await shows(servers.address(), "SELECT current_setting('synchronous_standby_names') LIKE 'ANY 2%'", True)
        advice = await advise(servers.address(), 1)
    assert (advice.write_quorum, advice.withheld) == (2, "")


@pytest.mark.parametrize(
    ("program", "slot", "message"),
    [
        ("pg_receivewal", "pg_create_physical_replication_slot('other', true)", "replays no WAL"),
        ("pg_recvlogical", "pg_create_logical_replication_slot('other', 'test_decoding')", "a logical consumer"),
    ],
)
@in_loop
async def test_other_receivers_of_the_log_are_no_standbys(servers, program, slot, message):
    primary = servers.address()
    await sql(primary, f"SELECT {slot}")
    target = ["--synchronous", "-D", servers.folder] if program == "pg_receivewal" else ["--start", "-f", "-", "-s1"]
    servers.launch(program, [servers.programs / program, "-d", primary, "--slot=other", *target])
    try:
        await streams(servers, program)
        advice = await advice_with(servers, ALL)
        assert sorted(advice.replicas) == ["replica1", "replica2"]
        assert program not in advice.settings[0].line
        assert f"The table does not count {program} ({message}" in advice.warnings[0]
        advice = await advice_with(servers, "ANY 1 (*)")
        assert (advice.settings, advice.write_quorum) == ([], None)
        assert any(f"can be confirmed by {program}" in warning for warning in advice.warnings)
    finally:
        servers.processes[program].kill()
        await shows(primary, "SELECT active FROM pg_replication_slots", False)
        await sql(primary, "SELECT pg_drop_replication_slot('other')")
        await streams(servers, program, 0)


@in_loop
async def test_a_backend_that_stops_responding_ends_the_probes(servers, monkeypatch):
    probing = asyncio.create_task(advise(f"{servers.address()}&application_name=probing", 10_000))
    find = "SELECT pid FROM pg_stat_activity WHERE application_name = 'probing' AND query ~ 'flush_lsn >='"
    found = []

    async def begun():
        found.extend(await sql(servers.address(), find))
        return bool(found)

    await until(begun, "the probes have begun")
    monkeypatch.setattr(postgresql, "RESPONSE_TIMEOUT_S", 0.5)
    os.kill(found[0][0], signal.SIGSTOP)
    try:
        with pytest.raises(ClusterError, match="PostgreSQL did not respond within"):
            await probing
    finally:
        os.kill(found[0][0], signal.SIGCONT)
