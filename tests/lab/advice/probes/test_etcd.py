"""`retinue lab advice` on a real etcd: predictions against real writes, and no side effects."""

import asyncio
import time
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from retinue import cli
from retinue.client.exchange import parse_address, tls_context
from retinue.errors import ClusterError, SettingsError, Unauthorized
from retinue.lab.advice.quorums import advise, table_of
from retinue.lab.targets.engines import etcd
from retinue.lab.targets.engines.etcd import EtcdServers, Gateway, in_base64
from retinue.lab.targets.engines.programs import program
from retinue.plumbing.ports import free_ports
from tests.lab.engines import NOISE_MS, at_distances, errors_ms, listens, started
from tests.waiting import in_loop, until

DISTANCES_MS = [(80, 90), (0, 2), (90, 95), (40, 50)]
"""The majority of five is complete with the second nearest follower."""


async def writes_ms(leader: Gateway, writes: int) -> list[float]:
    """The latencies of real writes."""
    taken_ms = []
    for _ in range(writes):
        begun_s = time.perf_counter()
        await leader.request("/v3/kv/put", {"key": in_base64("key"), "value": in_base64("value")})
        taken_ms.append((time.perf_counter() - begun_s) * 1000)
        await asyncio.sleep(0.02)
    return taken_ms


async def content(leader: Gateway) -> list[object]:
    """All keys, the revision, the size of the data, and the members."""
    everything = await leader.request("/v3/kv/range", {"key": "AA==", "range_end": "AA=="})
    status = await leader.request("/v3/maintenance/status", {})
    members = await leader.request("/v3/cluster/member/list", {})
    return [everything["header"]["revision"], everything.get("kvs"), status["dbSize"], members["members"]]


async def enable_users(leader):
    await leader.request("/v3/auth/user/add", {"name": "root", "password": "secret word"})
    await leader.request("/v3/auth/role/add", {"name": "root"})
    await leader.request("/v3/auth/user/grant", {"user": "root", "role": "root"})
    await leader.request("/v3/auth/enable", {})


def connections(url: str) -> int:
    """How many clients the member at this address has."""
    here = ("127.0.0.1", parse_address(url).port)
    found = psutil.net_connections("tcp")
    return sum(connection.status == "ESTABLISHED" and (*connection.laddr,) == here for connection in found)


@pytest.mark.slow
@in_loop
async def test_the_prediction_matches_real_writes_and_nothing_is_left(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd, "FEWEST_ROUND_TRIPS", 1)  # more take minutes
    patient = {"election-timeout": "10000"}  # so that a busy machine causes no election
    async with started(EtcdServers(4, options=patient, network=at_distances(DISTANCES_MS))) as servers:
        urls = [*map(servers.url, servers.names)]
        with closing(Gateway(urls[0])) as leader:

            async def measured() -> bool:
                return len(await leader.round_trips_ms()) == len(DISTANCES_MS)

            await until(measured, "the leader has measured all distances")
            before, clients = await content(leader), connections(urls[0])
            advice = await advise(urls[0], 5)
            assert await content(leader) == before
            await until(lambda: connections(urls[0]) == clients, "the connection of the probes has gone")
            assert [(row.nodes, row.survives_losses, row.goes_on_without) for row in advice.quorums] == [
                (3, 1, 1),
                (5, 2, 2),
                (7, 3, 3),
            ]
            assert sorted(advice.replicas) == ["replica1", "replica2", "replica3", "replica4"]
            distances_ms = [distance_ms for distance_ms in advice.distances_ms if distance_ms]
            assert distances_ms == sorted(distances_ms)
            assert len(distances_ms) == 4
            assert [row.p50_ms is None for row in advice.quorums] == [True, False, True]
            (error_ms,) = await errors_ms(urls[0], [2], lambda _, writes: writes_ms(leader, writes))
        assert error_ms <= NOISE_MS
        rows = table_of(advice).rows
        assert rows[1][0] == "5 (now)"
        assert str(rows[1][-1]).startswith(f"... and {advice.replicas[1]} (round trip ")

        assert (
            await asyncio.to_thread(
                cli.main, ["lab", "advice", "--url", urls[0], "--probes", "3", "--out", str(tmp_path / "out")]
            )
            == 0
        )
        printed = capsys.readouterr().out.splitlines()
        assert len(printed) <= 10
        assert any("member add NAME --learner" in line for line in printed)
        monkeypatch.undo()
        assert (await advise(urls[0], 1)).distances_ms == [None] * 4
        with pytest.raises(
            SettingsError, match="--quorum=1 is not allowed: this cluster has 4 replicas, and can have 2"
        ):
            await advise(urls[0], 1, 1)
        with pytest.raises(ClusterError, match=f"does not lead: give the address of the leader, {urls[0]}"):
            await advise(urls[1], 1)


@pytest.mark.slow
@in_loop
async def test_a_member_that_wants_a_certificate_gets_that_of_etcdctl(
    certificate: tuple[Path, object], monkeypatch: pytest.MonkeyPatch
) -> None:
    file, key = str(certificate[0]), str(certificate[0].with_name("key.pem"))
    async with started(EtcdServers(0)) as servers:
        client, peer = free_ports(2)
        url, peer_url = f"https://127.0.0.1:{client}", f"https://127.0.0.1:{peer}"
        options = {"listen-client-urls": url, "advertise-client-urls": url, "data-dir": str(servers.folder / "tls")}
        options |= {"listen-peer-urls": peer_url, "initial-advertise-peer-urls": peer_url}
        options |= {"initial-cluster": f"default={peer_url}", "client-cert-auth": "true", "peer-auto-tls": "true"}
        options |= {"cert-file": file, "key-file": key, "trusted-ca-file": file}
        servers.launch("tls", [await program("etcd"), *(f"--{name}={value}" for name, value in options.items())])
        await until(lambda: listens(client), "the member listens")

        monkeypatch.setenv("ETCDCTL_CACERT", file)
        tls_context.cache_clear()
        with pytest.raises(ClusterError, match=r"certificate required|bad certificate"):
            await advise(url, 1)
        monkeypatch.setenv("ETCDCTL_CERT", file)
        with pytest.raises(SettingsError, match="ETCDCTL_KEY cannot be used"):
            await advise(url, 1)
        monkeypatch.setenv("ETCDCTL_KEY", key)
        advice = await advise(url, 1)
        assert advice.quorums[0].p50_ms is not None
        assert advice.settings[0].line.endswith("--peer-urls=https://HOST:2380")

        with closing(Gateway(url)) as leader:
            await enable_users(leader)
        with pytest.raises(Unauthorized, match=r"refuses client certificates that have a common name \(CN\)"):
            await advise(url.replace("//", "//root:secret%20word@"), 1)
        tls_context.cache_clear()


@pytest.mark.slow
@in_loop
async def test_a_single_member_with_authentication_is_probed_as_a_user() -> None:
    async with started(EtcdServers(0)) as servers:
        url = servers.url("primary")
        with closing(Gateway(url)) as leader:
            await leader.request("/v3/auth/user/add", {"name": "app", "password": "pw"})
            await enable_users(leader)
        with pytest.raises(Unauthorized, match=r"permission denied.* --prefix=true write retinue-lab-advice-$"):
            await advise(url.replace("//", "//app:pw@"), 1)
        with pytest.raises(Unauthorized, match="give it as http://USER:PASSWORD@HOST:PORT"):
            await advise(url, 1)
        with pytest.raises(ClusterError, match="authentication failed"):
            await advise(url.replace("//", "//root:wrong@"), 1)
        advice = await advise(url.replace("//", "//root:secret%20word@"), 1)
        assert [(row.nodes, row.p50_ms is None) for row in advice.quorums] == [
            (1, False),
            (3, True),
            (5, True),
            (7, True),
        ]
        assert table_of(advice).rows[1][-1] == "a new member"


@in_loop
async def test_a_dead_member_and_an_alarm_are_not_overlooked():
    async with started(EtcdServers(2)) as servers:
        url = servers.url("primary")
        await servers.kill("replica1")

        async def noticed():
            return not (await advise(url, 1)).settings

        await until(noticed, "the leader has lost its connection")
        advice = await advise(url, 1)
        assert "no connection to replica1" in advice.withheld
        assert [(row.nodes, row.goes_on_without) for row in advice.quorums] == [(3, 0), (5, 1), (7, 2)]
        assert advice.replicas == ["replica2", "replica1"]

        with closing(Gateway(url)) as leader:
            member = (await leader.status())["leader"]
            await leader.request(
                "/v3/maintenance/alarm", {"action": "ACTIVATE", "memberID": member, "alarm": "NOSPACE"}
            )
            with pytest.raises(ClusterError, match="database space exceeded"):
                await writes_ms(leader, 1)
        with pytest.raises(ClusterError, match="refuses writes because of the alarm NOSPACE"):
            await advise(url, 1)
