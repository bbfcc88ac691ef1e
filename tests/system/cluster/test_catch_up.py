"""Catch-up of absent followers, by log ranges or a snapshot, with bounded memory on the leader."""

import asyncio
import time
from collections.abc import Awaitable, Callable

import psutil
import pytest

from retinue import AsyncClient, LocalCluster
from retinue.client.blocking import call
from retinue.cluster.local.cluster import Cluster
from tests.clusters import RecordedCluster, StartCluster
from tests.system.cluster.verification import follower, status, wait_for_agreement
from tests.waiting import wait_until

MIB = 1 << 20


def resident_mib(cluster: Cluster, name: str) -> float:
    return psutil.Process(cluster.pid(name)).memory_info().rss / MIB


def write_concurrently(url: str, clients: int, write: Callable[[AsyncClient, int], Awaitable[None]]) -> None:
    """Run `write` concurrently in `clients` tasks that share one client."""

    async def run() -> None:
        async with AsyncClient(url, retry=False) as client:
            await asyncio.gather(*(write(client, number) for number in range(clients)))

    asyncio.run(run())


def write_many(url: str, count: int, value_bytes: int = 100) -> None:
    """Write this many times, 32 at a time."""
    numbers = iter(range(count))

    async def write(client: AsyncClient, _: int) -> None:
        for number in numbers:
            await client.put(f"key{number % 1000}", "x" * value_bytes)

    write_concurrently(url, 32, write)


@pytest.mark.main
@pytest.mark.slow(unless=["killed"])
@pytest.mark.parametrize("fault", ["killed", "cut off"])
def test_a_follower_catches_up_by_ranges(retinue_cluster: LocalCluster, fault: str) -> None:
    cluster, absent = retinue_cluster, retinue_cluster.followers[-1]
    if fault == "killed":
        absent.kill()
    else:
        cluster.isolate(absent)
    write_many(cluster.url, 3000)
    assert cluster.leader.client().status()["floor"] == 0
    if fault == "killed":
        absent.start()
    else:
        cluster.heal()
    statuses = [node.client().status() for node in cluster.nodes]
    assert len({(each["last_version"], each["trusted"], each["chain"]) for each in statuses}) == 1
    assert statuses[0]["last_version"] == statuses[0]["trusted"]
    assert len({call(url, "GET", "/dump").checked().body for url in cluster.urls}) == 1


def write_large(cluster: Cluster, clients: int, until: Callable[[int], bool]) -> None:
    """Write values of 900 kB until `until`, given the number of writes so far, returns true."""
    written = 0

    async def write(client: AsyncClient, number: int) -> None:
        nonlocal written
        while not await asyncio.to_thread(until, written):
            await client.put(f"large{number}", "x" * 900_000, timeout_ms=20_000)
            written += 1

    write_concurrently(cluster.url("leader"), clients, write)


@pytest.mark.slow
def test_a_follower_catches_up_on_large_values_while_more_are_written(cluster: RecordedCluster) -> None:
    """Ranges are limited in bytes: the next must not wait for a timer, or the writers outrun the follower."""
    cluster.kill("follower5")
    write_large(cluster, 4, lambda written: written >= 60)
    cluster.launch(["follower5"])
    write_large(cluster, 2, lambda written: follower(cluster, "follower5")["lag_versions"] < 10 or written >= 600)
    assert follower(cluster, "follower5")["lag_versions"] < 20


def check_absent_follower(cluster: Cluster, writes: int, value_bytes: int, max_mib: float) -> None:
    """Partition a follower, write a lot, and heal: the leader's memory stays bounded, and the follower catches up."""
    write_many(cluster.url("leader"), 2000, value_bytes)
    before_mib = resident_mib(cluster, "leader")
    cluster.isolate(cluster.names[-1])
    missing = status(cluster, "leader")["trusted"]
    write_many(cluster.url("leader"), writes, value_bytes)
    grown_mib = resident_mib(cluster, "leader") - before_mib
    print(f"{writes} writes without a follower: the leader grew by {grown_mib:.1f} MiB from {before_mib:.0f} MiB")
    assert grown_mib <= max_mib
    wait_until(lambda: status(cluster, "leader")["floor"] > missing, "a snapshot is needed")
    cluster.heal()
    wait_for_agreement(cluster, 60)


@pytest.mark.slow
def test_memory_is_bounded_while_a_follower_is_cut_off_and_it_gets_a_snapshot(start_cluster: StartCluster) -> None:
    cluster = start_cluster(followers=2, write_quorum=1, log_retention=1000, peer_timeout_ms=2000)
    check_absent_follower(cluster, 6000, 20_000, 64)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_memory_is_bounded_over_a_million_writes(start_cluster: StartCluster) -> None:
    check_absent_follower(start_cluster(log_retention=20_000, peer_timeout_ms=2000), 1_000_000, 100, 128)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_snapshot_that_takes_minutes_is_sent_once(start_cluster: StartCluster) -> None:
    """The follower runs only in short bursts, so it reads at about 1 MB/s and stores slowly too."""
    cluster = start_cluster(followers=2, write_quorum=1, log_retention=1, peer_timeout_ms=60_000)
    size = 90_000_000
    cluster.kill("follower2")
    large = {"value": "x" * (size // 90)}
    for number in range(3 * 90):  # A checkpoint is due only when the log is more than twice as large as the state.
        cluster.request("leader", "PUT", f"/kv/large{number % 90}", large, timeout_s=20).checked()
    wait_until(lambda: status(cluster, "leader")["floor"] > 90, "the first history of the large values is gone")

    cluster.launch(["follower2"])
    wait_until(lambda: follower(cluster, "follower2")["state"] == "snapshot", "the snapshot has begun")
    started_s = time.monotonic()
    while (progress := follower(cluster, "follower2"))["state"] == "snapshot":
        ahead_s = progress["link"]["sent_bytes"] / 1e6 - (time.monotonic() - started_s)
        cluster.pause("follower2")
        time.sleep(max(ahead_s, 0.5))
        cluster.resume("follower2")
        time.sleep(0.03)
    took_s, sent = time.monotonic() - started_s, follower(cluster, "follower2")["link"]["sent_bytes"]
    print(f"{sent / 1e6:.0f} MB in {took_s:.0f} s")
    assert took_s > 60
    assert size <= sent < 1.5 * size
    wait_for_agreement(cluster)
