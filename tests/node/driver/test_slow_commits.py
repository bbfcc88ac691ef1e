"""A wait for the disk is a long step, but only for as long as a slow disk needs for the bytes."""

import asyncio
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from retinue.core.events import DropLog
from retinue.node.driver.commits import SLOWEST_BYTES_PER_S
from tests.server.resp.serving import Raw, encoded
from tests.serving import lone_leader
from tests.waiting import wait_until


def test_a_commit_is_excused_in_proportion_to_its_bytes(fast_forward, tmp_path):
    served = lone_leader(fast_forward, memory=False, data_dir=tmp_path)
    driver, client = served.node.driver, Raw(served.resp.port)

    async def holds_deadlines():
        return driver.now_ms > driver.due_ms

    with driver.store._lock:  # As a disk that does not respond.
        client.send(encoded("SET", "key", "v" * 8 * SLOWEST_BYTES_PER_S))
        wait_until(lambda: driver._commits.busy)
        for _ in range(5):
            fast_forward.pass_time(1)
        assert fast_forward.run(holds_deadlines())
        for _ in range(8):
            fast_forward.pass_time(1)
        wait_until(lambda: not fast_forward.run(holds_deadlines()))
    client.close()


def test_a_commit_that_shrinks_the_store_is_excused_although_it_adds_no_bytes(fast_forward, tmp_path):
    driver = lone_leader(fast_forward, memory=False, data_dir=tmp_path).node.driver
    commits = driver._commits

    async def shrink():
        async with commits.paused():
            with driver.store._lock:
                commits.commit([DropLog(0, shrink=True)], lambda: None)
                asyncio.get_running_loop().jump(2)
                return commits.is_at_work(1)

    assert fast_forward.run(shrink())


def compute():
    ends_s = time.thread_time() + 0.01
    while time.thread_time() < ends_s:
        pass


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets a thread read the CPU clock of another")
def test_the_work_of_other_threads_does_not_excuse_a_wait_for_the_disk(fast_forward, tmp_path):
    driver = lone_leader(fast_forward, memory=False, data_dir=tmp_path).node.driver
    commits = driver._commits

    async def wait_beside_work():
        async with commits.paused():
            with driver.store._lock:
                commits._commit_in_thread((), lambda: None, 0)
                await asyncio.to_thread(time.sleep, 0.1)
                for _ in range(5):
                    await asyncio.to_thread(compute)  # As the lookups of names do.
                    is_at_work = commits.is_at_work(0)
                return is_at_work

    assert not fast_forward.run(wait_beside_work())


def test_the_thread_is_at_work_while_it_computes(fast_forward, tmp_path):
    commits = lone_leader(fast_forward, memory=False, data_dir=tmp_path).node.driver._commits
    is_noticed = threading.Event()

    def work():
        while not is_noticed.is_set():
            compute()

    async def is_at_work():
        return commits.is_at_work(0)

    with ThreadPoolExecutor() as threads:
        working = threads.submit(fast_forward.run, commits.run_between(work))
        try:
            wait_until(lambda: fast_forward.run(is_at_work()))
        finally:
            is_noticed.set()
        working.result()
