"""The driver: how events reach the core, write batching, request timeouts, and fatal errors."""

import asyncio
import shutil
import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import pairwise
from pathlib import Path

import pytest

from retinue.core.entries import Change, Kind
from retinue.core.events import CloseLinks, Outcome, Reason, Reply, Result, Send
from retinue.core.messages import Confirm
from retinue.node.driver.driver import Driver, _share_a_peer
from retinue.node.requests import CoreResult, new_future, resolve
from retinue.node.writes.commands import Lane, SoloWrite
from retinue.node.writes.passes import PASS_BYTES
from tests.serving import Cluster, Host, lone_leader, wait_until


def test_a_node_stops_if_its_data_directory_is_removed(tmp_path: Path) -> None:
    host, directory = Host(), tmp_path / "data"
    served = lone_leader(host, memory=False, data_dir=directory)
    assert served("PUT", "/kv/a", {"value": 1}).status == 200
    shutil.rmtree(directory)
    wait_until(lambda: bool(host.failures))
    (failure,) = host.failures
    assert failure.detail.startswith(f"The data in {directory} is out of reach")
    host.failures.clear()
    host.close()


def test_a_failing_cycle_listener_does_not_stop_replication(host: Host, caplog: pytest.LogCaptureFixture) -> None:
    def fail() -> None:
        raise RuntimeError

    cluster = Cluster(host)
    for follower in cluster.followers:
        follower.node.driver.after_cycle.add(fail)
    assert [cluster.leader("PUT", "/kv/a", {"value": number}).status for number in range(5)] == [200] * 5
    cluster.stop()
    errors = {record.getMessage() for record in caplog.records if record.levelname == "ERROR"}
    assert errors == {"a cycle listener failed"}


def test_drawn_delays_are_dropped_even_if_no_receipt_reads_them(host: Host) -> None:
    """A `SET` over the Redis protocol takes this path, and has no receipt."""
    cluster = Cluster(host)
    node = cluster.leader.node
    assert cluster.leader("PATCH", "/config", {"max_delay_ms": 1}).status == 200

    async def write() -> None:
        await put(node.driver, "key")
        assert len(node.driver.drawn) == 1

    host.run(write())
    wait_until(lambda: not node.driver.drawn)
    cluster.stop()


async def versions(driver: Driver, keys: str, *, exclusive: bool = False, apart: bool = False) -> list[int]:
    """The versions of an unconditional put of each key; `apart`: each arrives in its own loop iteration."""
    futures = []
    for key in keys:
        futures.append(new_future())
        assert driver.executor.fast_paths.try_put(key, "value", 100, partial(resolve, futures[-1]), exclusive=exclusive)
        if apart:
            await asyncio.sleep(0)
    results = await asyncio.gather(*futures)
    return [result.version for result in results if isinstance(result, Result)]


def test_concurrent_puts_are_batched_into_one_entry(host: Host) -> None:
    cluster = Cluster(host)
    driver = cluster.leader.node.driver
    assert len(set(host.run(versions(driver, "abca")))) == 1
    first, *others = host.run(versions(driver, "abca", exclusive=True))
    assert others == [first, first, first + 1]  # Its client could mistake the later value of "a" for its own.
    assert len(set(host.run(versions(driver, "abcdefghij" * 5, apart=True)))) < 50
    assert cluster.leader("PATCH", "/config", {"max_delay_ms": 1}).status == 200
    assert len(set(host.run(versions(driver, "abca")))) == 4
    cluster.stop()


def test_frames_are_queued_only_if_several_may_share_a_link() -> None:
    first, second = Send("follower1", Confirm(1, 1)), Send("follower2", Confirm(1, 1))
    assert not _share_a_peer([first, Reply(1, Result(Outcome.COMMITTED, Reason.OK)), second])
    assert _share_a_peer([first, second, first])
    assert _share_a_peer([first, CloseLinks()])


def put_large(driver, size_bytes, finish):
    changes = [Change(Kind.PUT, "key", bytes(size_bytes))]
    driver.executor.submit(Lane(), SoloWrite(changes, finish, driver.now_ms, driver.now_ms + 10_000))


async def write_large(driver: Driver, count: int) -> tuple[list[Result], list[int]]:
    """Write `count` values at once, of which two fill a step. Their results, and how many versions each step gave."""
    futures, lasts = [new_future() for _ in range(count)], [driver.replica.log.last]
    driver.after_cycle.add(lambda: lasts.append(driver.replica.log.last))
    for future in futures:
        put_large(driver, PASS_BYTES // 2, partial(resolve, future))
    results = [result for result in await asyncio.gather(*futures) if isinstance(result, Result)]
    return results, [after - before for before, after in pairwise(lasts) if after > before]


def test_large_writes_get_their_versions_in_several_passes_and_keep_their_order(host: Host) -> None:
    cluster = Cluster(host)
    results, steps = host.run(write_large(cluster.leader.node.driver, 7))
    assert steps == [2, 2, 2, 1]
    assert [(result.reason, result.version - results[0].version) for result in results] == [
        (Reason.OK, number) for number in range(7)
    ]
    cluster.stop()


def test_a_burst_above_the_limit_of_pending_bytes_is_refused_and_not_queued(host: Host) -> None:
    driver = lone_leader(host, max_pending_bytes=2 * PASS_BYTES).node.driver
    results, _ = host.run(write_large(driver, 7))
    assert [result.reason for result in results] == [Reason.OK] * 4 + [Reason.OVERLOADED] * 3


def test_a_cycle_that_saves_nothing_is_followed_by_the_next(host: Host) -> None:
    cluster = Cluster(host)
    driver = cluster.followers[0].node.driver

    async def refused_after_three_turns() -> int:
        refusals: list[CoreResult] = []
        for _ in range(5):
            put_large(driver, PASS_BYTES // 2 + 1, refusals.append)
        for _ in range(3):
            await asyncio.sleep(0)
        return len(refusals)

    assert host.run(refused_after_three_turns()) == 5
    cluster.stop()


def test_on_a_slow_disk_large_writes_share_one_fsync(host: Host, tmp_path: Path) -> None:
    """The disk is slow because a shell has a transaction open."""
    served = lone_leader(host, memory=False, data_dir=tmp_path)
    host.finish_saving(served)
    with closing(sqlite3.connect(tmp_path / "retinue.db", isolation_level=None)) as shell, ThreadPoolExecutor() as pool:
        shell.execute("BEGIN IMMEDIATE")
        before = served.last_version
        first = pool.submit(served, "PUT", "/kv/a", {"value": 1})
        wait_until(lambda: served.last_version > before, "the write has reached its commit")
        time.sleep(0.5)
        shell.execute("ROLLBACK")
        assert first.result().status == 200
    assert host.run(write_large(served.node.driver, 7))[1] == [7]


def put(driver: Driver, key: str) -> asyncio.Future[CoreResult]:
    future = new_future()
    assert driver.executor.fast_paths.try_put(key, "value", 100, partial(resolve, future))
    return future


def test_a_put_waits_only_briefly_for_the_entry_in_flight(host: Host) -> None:
    cluster = Cluster(host)
    driver = cluster.leader.node.driver
    last = driver.replica.log.last

    async def begin(key: str) -> asyncio.Future[CoreResult]:
        return put(driver, key)

    futures = []
    with cluster.holding_back():
        for key in "abc":
            futures.append(host.run(begin(key)))
            wait_until(lambda: driver.replica.log.last == last + len(futures))
        assert not any(future.done() for future in futures)
    wait_until(lambda: all(future.done() for future in futures))
    cluster.stop()


def test_puts_stalled_by_a_slow_disk_time_out_at_their_deadline(host: Host, tmp_path: Path) -> None:
    """The disk is slow because a shell has a transaction open: no commit of the node ends before that one."""
    served = lone_leader(host, memory=False, data_dir=tmp_path, write_timeout_ms=200)
    driver = served.node.driver
    host.finish_saving(served)

    async def write(keys: str) -> list[CoreResult]:
        futures = []
        for key in keys:
            futures.append(put(driver, key))
            await asyncio.sleep(0.02)
        return await asyncio.gather(*futures)

    with closing(sqlite3.connect(tmp_path / "retinue.db", isolation_level=None)) as shell, ThreadPoolExecutor() as pool:
        shell.execute("BEGIN IMMEDIATE")
        before = driver.replica.log.last
        first = pool.submit(host.run, write("a"))
        wait_until(lambda: driver.replica.log.last > before, "the write has reached its commit")
        time.sleep(0.2)
        shell.execute("ROLLBACK")
        assert [type(result) for result in first.result()] == [Result]
        wait_until(lambda: driver.commits_are_slow)
        host.finish_saving(served)
        shell.execute("BEGIN IMMEDIATE")  # From now on the node commits in a thread, and its event loop continues.
        in_commit, queued = host.run(write("bc"))
        assert (in_commit, queued) == (
            Result(Outcome.UNKNOWN, Reason.TIMEOUT),
            Result(Outcome.NOT_WRITTEN, Reason.EXPIRED),
        )
        shell.execute("ROLLBACK")


def test_lingering_puts_are_refused_when_the_node_stops(host: Host) -> None:
    leader = lone_leader(host)

    async def write() -> CoreResult:
        future = put(leader.node.driver, "a")
        await leader.node.driver.stop()
        return await future

    assert host.run(write()).outcome is Outcome.NOT_WRITTEN
