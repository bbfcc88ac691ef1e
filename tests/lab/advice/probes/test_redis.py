"""`retinue lab advice` on a real Redis or Valkey: predictions against real writes, and no side effects."""

import asyncio
import functools
import time
from pathlib import Path

import pytest

from retinue import cli
from retinue.client.exchange import tls_context
from retinue.client.redis_connection import RedisConnection
from retinue.client.redis_connection import info as read_info
from retinue.errors import ClusterError, SettingsError, Unauthorized
from retinue.lab.advice.quorums import advise, summary_of
from retinue.lab.targets.engines.programs import program
from retinue.lab.targets.engines.valkey import ValkeyServers
from retinue.plumbing.ports import free_ports
from tests.lab.engines import NOISE_MS, at_distances, errors_ms, listens, started
from tests.waiting import in_loop, until

DISTANCES_MS = [(70, 80), (0, 2), (30, 40)]
"""The nearest replica is not the first, so that a mix-up of names and times would show."""

KEPT = ("connected_clients", "pubsub_channels", "rdb_changes_since_last_save", "number_of_cached_scripts")


async def command(port: int, *words: str) -> object:
    connection = await RedisConnection.dial("127.0.0.1", port)
    try:
        return await connection.execute(*words)
    finally:
        connection.close()


async def info(port: int) -> dict[str, str]:
    """The server's `INFO`, once it has noticed that all other clients have gone."""

    async def is_alone() -> bool:
        return (await read_info(connection, "clients"))["connected_clients"] == "1"

    connection = await RedisConnection.dial("127.0.0.1", port)
    try:
        await until(is_alone, "the other connections are closed")
        return await read_info(connection, "everything")
    finally:
        connection.close()


async def writes_ms(port: int, quorum: int, writes: int) -> list[float]:
    """The latencies of real writes that wait for `quorum` replicas."""
    connection = await RedisConnection.dial("127.0.0.1", port)
    taken_ms = []
    for _ in range(writes):
        begun_s = time.perf_counter()
        _, confirmed = await asyncio.gather(
            connection.execute("SET", "key", "value"), connection.execute("WAIT", str(quorum), "5000")
        )
        taken_ms.append((time.perf_counter() - begun_s) * 1000)
        assert isinstance(confirmed, int)
        assert confirmed >= quorum
        await asyncio.sleep(0.02)
    connection.close()
    return taken_ms


@in_loop
async def test_the_prediction_matches_real_writes_and_nothing_is_left(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with started(ValkeyServers(3, network=at_distances(DISTANCES_MS))) as servers:
        ports = servers.ports
        url = f"redis://127.0.0.1:{ports[0]}"
        settings, before = await command(ports[0], "CONFIG", "GET", "*"), await info(ports[0])
        advice = await advise(url, 5)
        assert await command(ports[0], "CONFIG", "GET", "*") == settings
        after = await info(ports[0])
        assert {name: after[name] for name in KEPT} == {name: before[name] for name in KEPT}
        assert "db0" not in after  # there is no key

        assert advice.replicas == [f"127.0.0.1:{ports[n]}" for n in (2, 3, 1)]
        assert [row.quorum for row in advice.quorums] == [0, 1, 2, 3]
        assert max(await errors_ms(url, [1, 2, 3], functools.partial(writes_ms, ports[0]))) <= NOISE_MS
        assert (
            await asyncio.to_thread(
                cli.main,
                ["lab", "advice", "--url", url, "--probes", "3", "--quorum", "1", "--out", str(tmp_path / "out")],
            )
            == 0
        )
        printed = capsys.readouterr().out.splitlines()
        assert len(printed) <= 10
        assert any(line.endswith("WAIT 1 1000") for line in printed)
        assert printed[-1].startswith(f"Report: {tmp_path / 'out'}")
        with pytest.raises(
            SettingsError, match="--quorum=4 is not allowed: this cluster has 3 replicas, and can have 1, 2, 3"
        ):
            await advise(url, 1, 4)
        with pytest.raises(ClusterError, match="give the address of its primary, redis:"):
            await advise(f"redis://127.0.0.1:{ports[1]}", 1)


@in_loop
async def test_a_server_that_cannot_be_probed_gives_the_reason() -> None:
    async with started(ValkeyServers(0)) as servers:
        (port,) = servers.ports
        await command(port, "CONFIG", "SET", "requirepass", "secret word")
        with pytest.raises(Unauthorized, match="set REDISCLI_AUTH"):
            await advise(f"redis://127.0.0.1:{port}", 1)
        with pytest.raises(Unauthorized, match="refuses the password"):
            await advise(f"redis://:wrong@127.0.0.1:{port}", 1)
        with pytest.raises(ClusterError, match="has no connected replica"):
            await advise(f"redis://:secret%20word@127.0.0.1:{port}", 1)


@in_loop
async def test_a_server_with_tls_is_probed_by_its_own_scheme(
    certificate: tuple[Path, object], monkeypatch: pytest.MonkeyPatch
) -> None:
    file = certificate[0]
    (tls_port,) = free_ports(1)
    async with started(ValkeyServers(0)) as servers:
        (port,) = servers.ports
        files = [
            "tls-cert-file",
            str(file),
            "tls-key-file",
            str(file.with_name("key.pem")),
            "tls-ca-cert-file",
            str(file),
        ]
        try:
            await command(port, "CONFIG", "SET", *files, "tls-auth-clients", "no", "tls-port", str(tls_port))
        except ClusterError as error:
            pytest.skip(f"this server has no TLS: {error.detail}")
        tls_context.cache_clear()
        with pytest.raises(ClusterError, match="certificate verify failed"):
            await advise(f"rediss://127.0.0.1:{tls_port}", 1)
        monkeypatch.setenv("SSL_CERT_FILE", str(file))
        tls_context.cache_clear()
        with pytest.raises(ClusterError, match="has no connected replica"):
            await advise(f"rediss://127.0.0.1:{tls_port}", 1)
        tls_context.cache_clear()


@in_loop
async def test_replicas_behind_one_address_all_count() -> None:
    async with started(ValkeyServers(2, options={"replica-announce-port": "6379"})) as servers:
        advice = await advise(f"redis://127.0.0.1:{servers.ports[0]}", 1)
    assert [row.goes_on_without for row in advice.quorums] == [2, 1, 0]


@pytest.mark.parametrize("server", ["redis-server", "valkey-server"])
@in_loop
async def test_the_disk_limits_rights_and_sentinels_are_explained(server):
    async with started(ValkeyServers(2, server=server)) as servers:
        port = servers.ports[0]
        url, as_app = f"redis://127.0.0.1:{port}", f"redis://app:pw@127.0.0.1:{port}"
        assert not (await advise(url, 1)).cautions

        await command(port, "CONFIG", "SET", "appendonly", "yes", "appendfsync", "always")
        printed = summary_of(await advise(url, 1))
        assert printed[0].startswith("What a write would take at least")
        assert any("With appendfsync always, every real write also waits for an fsync" in line for line in printed)

        await command(port, "CONFIG", "SET", "min-replicas-to-write", "2")
        advice = await advise(url, 1)
        assert advice.settings[1].line == "CONFIG SET min-replicas-to-write 2"
        assert [row.goes_on_without for row in advice.quorums] == [0, 0, 0]

        await command(port, "ACL", "SETUSER", "app", "on", ">pw", "resetchannels", "+info", "+publish", "+wait")
        with pytest.raises(Unauthorized, match=r"needs the ACL rules \+info \+publish \+wait &retinue-lab-advice:"):
            await advise(as_app, 1)
        await command(port, "ACL", "SETUSER", "app", "&retinue-lab-advice")
        advice = await advise(as_app, 1)
        assert [setting.line for setting in advice.settings] == ["WAIT 1 1000"]
        assert "cannot read it with CONFIG GET" in advice.withheld
        assert "If appendfsync is always" in advice.warnings[0]

        (sentinel,) = free_ports(1)
        configuration = servers.folder / "sentinel.conf"
        configuration.write_text(f"bind 127.0.0.1\nport {sentinel}\nsentinel monitor main 127.0.0.1 {port} 1\n")
        servers.launch("sentinel", [await program(server), configuration, "--sentinel"])
        await until(lambda: listens(sentinel), "the Sentinel listens")
        with pytest.raises(ClusterError, match=f"is a Sentinel: give the address of a primary, {url}"):
            await advise(f"redis://127.0.0.1:{sentinel}", 1)


@in_loop
async def test_a_password_that_the_server_echoes_is_not_shown():
    async with started(ValkeyServers(0)) as servers:
        (port,) = free_ports(1)
        options = ["--bind", "127.0.0.1", "--port", port, "--rename-command", "AUTH", "LOGIN"]
        servers.launch("renamed", [await program("valkey-server"), *options, "--dir", servers.folder])
        await until(lambda: listens(port), "the server listens")
        with pytest.raises(Unauthorized, match="unknown command") as refused:
            await advise(f"redis://:{'SECRET' * 40}@127.0.0.1:{port}", 1)
    assert "SECRET" not in refused.value.detail
