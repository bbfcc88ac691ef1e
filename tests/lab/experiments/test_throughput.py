"""The `throughput` experiment: on virtual time, on a real cluster over both protocols, and on given samples."""

import asyncio
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from retinue import LocalCluster
from retinue.client.redis_connection import RedisConnection
from retinue.errors import ClusterError
from retinue.lab.experiments.contract import Run
from retinue.lab.experiments.throughput import KEYS, MAX_VIRTUAL_REQUESTS, LoadSample, Throughput, ThroughputSettings
from retinue.lab.reports.figures import png
from retinue.lab.results import NO, YES
from retinue.lab.targets.contract import Target, Unsuitable
from retinue.lab.targets.opening import Where, open_target
from tests.lab.serving import rude_server
from tests.lab.simulating import answers_of, rows_of, run_simulated
from tests.waiting import in_loop

SETTINGS = ThroughputSettings(seed=1)


def measurement(**fields: object) -> LoadSample:
    known = {"mode": "closed", "kind": "write", "quorum": 3, "clients": 64, "duration_s": 2.0, "count": 4000}
    known |= {"mean_ms": 10.0, "p50_ms": 9.0, "p95_ms": 15.0, "p99_ms": 20.0, "max_ms": 30.0, "client_cpu": 0.3}
    return LoadSample(**(known | fields))  # type: ignore[arg-type]


SAMPLES = [
    measurement(quorum=1, clients=1, count=1000),
    measurement(quorum=1),
    measurement(quorum=5, count=3800, failures=2),
    measurement(kind="read", quorum=0, count=9000),
    measurement(quorum=1, door="resp", pipeline=16, value_bytes=1000),
    measurement(mode="open", clients=0, rate_per_s=975.0, count=1950),
    measurement(mode="open", clients=0, rate_per_s=2145.0, count=3000, p99_ms=900.0),
]


def small(**more: object) -> ThroughputSettings:
    chosen = {"seed": 1, "quorums": (1, 5), "clients": (1, 16), "duration_s": 0.1, "fractions": (0.5, 1.1)}
    return ThroughputSettings(**(chosen | more))  # type: ignore[arg-type]


def test_on_virtual_time_concurrency_meets_delay() -> None:
    samples = run_simulated(Throughput(), small())
    assert [(sample.mode, sample.name, sample.clients) for sample in samples] == [
        ("closed", "writes, quorum 1", 1),
        ("closed", "writes, quorum 1", 16),
        ("closed", "writes, quorum 5", 1),
        ("closed", "writes, quorum 5", 16),
        ("closed", "reads", 1),
        ("closed", "reads", 16),
        ("open", "writes, quorum 1", 0),
        ("open", "writes, quorum 1", 0),
    ]
    assert all(s.virtual and s.failures == 0 and 0 < s.count <= MAX_VIRTUAL_REQUESTS for s in samples)
    assert samples[1].count == MAX_VIRTUAL_REQUESTS, "fewer than the duration would allow"
    for sample in samples[:6]:
        in_flight = sample.per_second * sample.mean_ms / 1000
        assert in_flight == pytest.approx(sample.clients, rel=0.1), "Little's law"
    assert samples[3].mean_ms > samples[1].mean_ms, "a larger quorum waits longer"
    assert samples[7].p99_ms < 2 * samples[6].p99_ms, "nothing is ever busy, so there is no queue"


def test_on_virtual_time_delays_count_and_the_duration_is_a_bound() -> None:
    settings = small(
        quorums=(5,), clients=(10,), duration_s=1.0, fractions=(), distribution="fixed", max_delay_ms=100.0
    )
    [writes, reads] = run_simulated(Throughput(), settings)
    assert writes.mean_ms == pytest.approx(101, abs=2)
    assert writes.per_second == pytest.approx(10 / 0.101, rel=0.05)
    assert 1.0 <= writes.duration_s < 1.2
    assert reads.mean_ms < 1


async def measured(target: Target, settings: ThroughputSettings) -> list[LoadSample]:
    run: Run[LoadSample] = Run()
    await Throughput().measure(target, settings, run)
    return run.samples


def test_a_real_cluster_is_measured_over_both_protocols(tmp_path: Path) -> None:
    settings = small(
        followers=2,
        memory=True,
        quorums=(2,),
        clients=(8,),
        duration_s=0.2,
        fractions=(0.3,),
        door=("http", "resp"),
        pipeline=(1, 4),
    )

    async def main() -> list[LoadSample]:
        async with open_target(Where(data_parent=tmp_path), settings) as target:
            return await measured(target, settings)

    samples = asyncio.run(main())
    assert [sample.name for sample in samples] == [
        "writes, quorum 2",
        "reads",
        "writes, quorum 2, Redis protocol",
        "reads, Redis protocol",
        "writes, quorum 2, Redis protocol, pipeline 4",
        "reads, Redis protocol, pipeline 4",
        "writes, quorum 2",
    ]
    assert all(sample.count > 0 and sample.failures == 0 for sample in samples)
    assert all(0 < s.p50_ms <= s.p95_ms <= s.p99_ms <= s.max_ms for s in samples)
    assert samples[-1].rate_per_s == pytest.approx(0.3 * samples[0].per_second, rel=0.01)


def test_clients_whose_connection_breaks_are_counted() -> None:
    settings = small(quorums=(1,), clients=(3,), fractions=())

    async def main() -> list[LoadSample]:
        response = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}"
        where = {"dialect": "set", "write_quorum": 1}
        async with (
            rude_server(response) as follower,
            rude_server(*[response] * KEYS, None) as leader,  # It breaks while the keys are filled.
            open_target(Where(url=leader.url, followers=(follower.url,), **where), settings) as target,  # type: ignore[arg-type]
        ):
            return await measured(target, settings)

    writes = asyncio.run(main())[0]
    assert writes.failures >= 3, "the clients go on"
    summary = Throughput().report(settings, [writes]).summary
    assert "connection closed" in str(rows_of(summary, 1)[0]["first failure"])
    assert summary.verdicts["requests_answered"].answer == NO


def test_a_broken_redis_connection_fails_all_commands_in_flight() -> None:
    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readexactly(1)
        writer.close()

    async def main() -> list[object]:
        async with await asyncio.start_server(hang_up, "127.0.0.1", 0) as server:
            connection = await RedisConnection.dial("127.0.0.1", server.sockets[0].getsockname()[1])
            lost = await asyncio.gather(*(connection.execute("GET", "k") for _ in range(3)), return_exceptions=True)
            return [*lost, *await asyncio.gather(connection.execute("GET", "k"), return_exceptions=True)]

    assert [type(reply) for reply in asyncio.run(main())] == [ClusterError] * 4


@in_loop
async def test_a_connection_whose_token_is_refused_is_closed() -> None:
    closed = asyncio.Event()

    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readuntil(b"secret\r\n")
            writer.write(b"-WRONGPASS\r\n")
            await reader.read()
        closed.set()

    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as server:
        with pytest.raises(ClusterError, match="WRONGPASS"):
            await RedisConnection.dial("127.0.0.1", server.sockets[0].getsockname()[1], "secret")
        await asyncio.wait_for(closed.wait(), 20)


def test_the_simulator_does_not_speak_the_redis_protocol() -> None:
    with pytest.raises(Unsuitable, match="--door"):
        run_simulated(Throughput(), small(door=("resp",)))


def test_quick_is_one_client_against_many() -> None:
    quick = ThroughputSettings(quick=True)
    assert [case.name for case in quick.cases()] == ["writes, quorum 3"]
    assert quick.chosen_clients == (1, 64)


def test_the_summary_has_the_highest_rates_first() -> None:
    summary = Throughput().report(SETTINGS, SAMPLES).summary
    best = {row[0]: row[1] for row in summary.tables[0].rows}
    assert best == {
        "writes, quorum 1": 2000,
        "writes, quorum 5": 1900,
        "writes, quorum 1, Redis protocol, pipeline 16, 1,000 B": 2000,
        "reads": 4500,
    }
    answers = {name: verdict.answer for name, verdict in summary.verdicts.items()}
    assert answers == {"requests_answered": NO, "generator_had_reserves": YES}
    busy = Throughput().report(SETTINGS, [measurement(client_cpu=0.95)]).summary
    assert busy.verdicts["generator_had_reserves"].answer == NO
    loaded = Throughput().report(msgspec.structs.replace(SETTINGS, slowdown=12), [measurement(client_cpu=0.1)]).summary
    assert loaded.verdicts["generator_had_reserves"].answer == YES, "the experiment loads the machine on purpose"


def test_the_answers_have_the_highest_rates_and_the_failures() -> None:
    assert answers_of(Throughput().report(SETTINGS, SAMPLES).summary) == [
        (
            "The cluster handled up to 2,000 writes per second (quorum 1, 64 clients) and 4,500 reads per second "
            "(64 clients), but 2 of 26,752 requests failed"
        ),
        "The p99 latency of writes (quorum 1) was 20 ms with 1 client and 20 ms with 64 clients",
    ]
    assert answers_of(Throughput().report(SETTINGS, [measurement(virtual=True)]).summary)[0].startswith("The simulated")


def test_without_a_successful_request_there_is_no_rate_and_no_latency() -> None:
    summary = Throughput().report(SETTINGS, [measurement(count=0, failures=9, p50_ms=0.0, p99_ms=0.0)]).summary
    assert all(answer.startswith("No request succeeded") for answer in answers_of(summary))
    assert not any("p99 (ms)" in table.columns for table in summary.tables)


def test_plots_of_complete_and_partial_runs() -> None:
    names = [plot.name for plot in Throughput().report(SETTINGS, SAMPLES).plots]
    assert names == ["throughput-over-clients", "throughput-latency-over-clients", "throughput-over-rate"]
    assert list(Throughput().report(SETTINGS, [measurement(count=0, p50_ms=0.0, p99_ms=0.0)]).plots) == []
    for samples in (SAMPLES[:1], SAMPLES[-1:]):
        for plot in Throughput().report(SETTINGS, samples).plots:
            assert png(plot.figure).startswith(b"\x89PNG")


def test_the_redis_port_of_a_cluster_with_tls(monkeypatch: pytest.MonkeyPatch) -> None:
    async def write(where: Where) -> object:
        async with open_target(where, SETTINGS) as target:
            with closing(await target.redis()) as connection:
                return await connection.execute("SET", "a", "1")

    with LocalCluster(tls=True, require_token=True) as cluster:
        monkeypatch.setenv("RETINUE_CA", str(cluster.ca_file))
        assert asyncio.run(write(Where(url=cluster.urls[0], token=cluster.token))) == b"OK"
