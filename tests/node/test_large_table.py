"""A node with more keys than a small table: tasks, lists, and a snapshot that is loaded in slices."""

import asyncio
import json
from contextlib import closing
from itertools import islice

import pytest

from retinue.core.keyspace.table import SMALL_KEYS
from retinue.node.driver.loading import LoadingTable
from retinue.node.listings import PAGE_EXPIRED_KEYS
from retinue.node.reads import MAX_SNAPSHOTS
from retinue.node.tasks import SlicedTasks
from tests.server.resp.serving import Raw, encoded
from tests.serving import Cluster, lone_leader
from tests.waiting import wait_until

KEYS = [f"k{number:05}" for number in range(SMALL_KEYS + 1000)]


def fill(served, value):
    for start in range(0, len(KEYS), 1000):
        writes = [{"key": key, "value": value} for key in KEYS[start : start + 1000]]
        served("POST", "/batch?timeout_ms=20000", {"writes": writes}).checked()


def test_sliced_tasks_take_turns_and_end_with_their_future():
    steps = []

    def task(name, count):
        for _ in range(count):
            steps.append(name)
            yield
        return 1 / (count - 1)

    async def run():
        tasks = SlicedTasks()
        long, failing, cancelled = tasks.run(task("a", 3)), tasks.run(task("b", 1)), tasks.run(task("c", 9))
        cancelled.cancel()
        assert await long == 0.5
        with pytest.raises(ZeroDivisionError):
            await failing

    asyncio.run(run())
    assert steps == ["a", "b", "a", "a"]


@pytest.mark.parametrize("is_sliced", [True, False], ids=["sliced task", "asyncio task"])
def test_a_loop_that_never_sleeps_does_not_starve_commits_in_their_thread(host, tmp_path, monkeypatch, is_sliced):
    monkeypatch.setattr("retinue.node.driver.commits.SLOW_MS", -1)
    served = lone_leader(host, memory=False, data_dir=tmp_path)
    steps = (sum(range(50_000)) and None for _ in range(20_000))

    async def task():
        for _ in steps:
            await asyncio.sleep(0)

    async def write_meanwhile():
        running = served.node.tasks.run(steps) if is_sliced else asyncio.create_task(task())
        reader, writer = await asyncio.open_connection("127.0.0.1", served.resp.port)
        with closing(writer):
            for number in range(20):
                writer.write(encoded("SET", "k", str(number)))
                assert await reader.readline() == b"+OK\r\n"
        assert running.cancel()

    try:
        host.run(write_meanwhile())
    finally:
        host.stop(served)


def test_a_follower_replaces_its_table_by_a_snapshot_and_refuses_reads_meanwhile(host):
    cluster = Cluster(host, write_quorum=1, log_retention=1)
    leader, follower = cluster.leader, cluster.followers[0]
    try:
        fill(leader, "old")
        wait_until(lambda: len(follower.node.replica.log.rows) == len(KEYS))
        old_table, seen = follower.node.replica.log.rows, []
        leader("PATCH", "/config", {"cut": ["follower1"]}).checked()
        fill(leader, "new" * 20)
        leader("DELETE", f"/kv/{KEYS[0]}").checked()
        wait_until(lambda: leader.node.replica.log.floor > follower.last_version)
        follower.node.add_cycle_listener(lambda: seen.append(follower.node.driver.is_loading))
        leader("PATCH", "/config", {"cut": []}).checked()
        wait_until(lambda: follower.node.replica.log.trusted == leader.last_version)
        assert seen.count(True) == 1
        assert list(old_table) == []
        assert list(json.loads(follower("GET", "/dump").body)) == KEYS[1:]
        assert follower("GET", "/dump").body == leader("GET", "/dump").body
    finally:
        cluster.stop()


def test_reads_of_a_loading_node_are_refused_and_never_empty(host):
    cluster = Cluster(host)
    follower = cluster.followers[0]
    try:
        log = follower.node.replica.log
        rows, log.rows = log.rows, LoadingTable()
        assert [follower("GET", path).status for path in ("/kv/a", "/kv", "/dump", "/status")] == [503, 503, 503, 200]
        with closing(Raw(follower.resp.port)) as client:
            for command in ("GET a", "MGET a b", "DBSIZE", "SCAN 0", "KEYS *", "RANDOMKEY"):
                assert client(*command.split()).startswith(b"-LOADING"), command
            assert b"loading:1" in client("INFO")
        log.rows = rows
    finally:
        cluster.stop()


def test_a_node_with_a_small_data_limit_ticks_while_it_loads(host):
    async def tick_while_loading(driver):
        log = driver.replica.log
        rows, log.rows, driver.is_loading = log.rows, LoadingTable(), True
        try:
            driver.executor.tick()
        finally:
            log.rows, driver.is_loading = rows, False

    cluster = Cluster(host, max_data_bytes=15 << 20)
    try:
        host.run(tick_while_loading(cluster.followers[0].node.driver))
    finally:
        cluster.stop()


def test_a_page_of_a_list_skips_a_bounded_number_of_expired_keys(host):
    served = lone_leader(host)
    try:
        host.run(stop_expiry(served))
        with closing(Raw(served.resp.port)) as client:
            for start in range(0, PAGE_EXPIRED_KEYS + 1, 500):
                client("MULTI")
                for key in KEYS[start : start + 500]:
                    client("SET", key, "v", "PXAT", "1")
                client("EXEC")
        served("PUT", "/kv/last", {"value": 1}).checked()
        first = served("GET", "/kv").json()
        assert (first["items"], first["next"]) == ([], KEYS[PAGE_EXPIRED_KEYS - 1])
        assert [item["key"] for item in served("GET", f"/kv?after={first['next']}").json()["items"]] == ["last"]
    finally:
        host.stop(served)


async def stop_expiry(served):
    served.node.expiry.stop()


def test_few_dumps_of_a_large_table_run_at_once(host):
    served = lone_leader(host, write_timeout_ms=100)
    try:
        fill(served, "v")
        dumps = [host.run(served.node.listings.dump()) for _ in range(MAX_SNAPSHOTS)]
        assert served("GET", "/dump").status == 429
        dumps.pop()
        assert len(served("GET", "/dump").json()) == len(KEYS)
    finally:
        host.stop(served)


def test_a_long_read_runs_in_slices_and_shows_one_instant(host):
    served = lone_leader(host)
    try:
        fill(served, "old")
        slices = []
        task = served.resp.view.read_many([key.encode() for key in KEYS], slices.append)
        host.run(step(task))
        served("POST", "/batch", {"writes": [{"key": key, "delete": True} for key in (KEYS[0], KEYS[-1])]}).checked()
        host.run(step(task, len(KEYS)))
        assert max(map(len, slices)) == 1000
        assert [row.value for rows in slices for row in rows] == [b"old"] * len(KEYS)
        with closing(Raw(served.resp.port)) as client:
            assert client("EXISTS", *KEYS) == b":%d" % (len(KEYS) - 2)
            client.send(encoded("MGET", *KEYS[:3000]) + encoded("SET", KEYS[2999], "new"))
            expected = b"*3000\r\n$-1\r\n" + b"$3\r\nold\r\n" * 2999 + b"+OK\r\n"
            assert client.read(len(expected)) == expected
            assert client("EXISTS", *KEYS[:3000], "", b"\xff") == b":2999"
            client("MULTI")
            client("EXISTS", *KEYS[:3000])
            assert client("EXEC") == b"*1\r\n:2999"
    finally:
        host.stop(served)


async def step(task, count=1):
    list(islice(task, count))
