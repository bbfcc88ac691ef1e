"""What counts as a wait for the disk. tests/cli/doctor/test_slow_disk.py has nodes whose syncs are slow."""

import asyncio
import math
import time

import pytest

from retinue.core.entries import Entry
from retinue.core.events import SaveEntries
from retinue.node.driver.commits import SLOWEST_BYTES_PER_S, GroupCommit
from retinue.node.driver.sync_times import MAX_AGE_S, MIN_COMMITS, median_wait_ms
from retinue.node.storage.store import Store
from retinue.plumbing.settings import MIB
from retinue.plumbing.status import SLOW_SYNC_MS

FAST, SLOW = (0, 2, 100), (0, 700, 100)


@pytest.mark.parametrize(
    ("commits", "expected_ms"),
    [
        pytest.param([SLOW] * 4, None, id="too few commits"),
        pytest.param([FAST] * 4 + [(0, 60_000, 100)], 2, id="one slow sync"),
        pytest.param([FAST] * 4 + [SLOW] * 5, 700, id="most syncs are slow"),
        pytest.param([FAST, FAST, SLOW] * 3, 2, id="every third commit runs a checkpoint"),
        pytest.param([(0, 640, 32 * MIB)] * 9, 20, id="large values on a good disk"),
        pytest.param([(0, 2100, 4 * MIB)] * 9, 525, id="large values on a slow disk"),
        pytest.param([(0, 9000, math.inf)] * 9, 0, id="snapshots"),
    ],
)
def test_the_wait_of_the_last_commits(commits, expected_ms):
    assert median_wait_ms(commits, now_s=1) == expected_ms


def test_an_idle_node_forgets_its_slow_commits():
    assert median_wait_ms([SLOW] * 9, MAX_AGE_S) == 700
    assert median_wait_ms([SLOW] * 9, MAX_AGE_S + 1) is None


def test_a_busy_event_loop_is_not_blamed_on_the_disk(tmp_path):
    store = Store(tmp_path, synchronous="OFF")
    store.load()

    async def commit_beside_long_steps():
        commits = GroupCommit(store, pytest.fail)
        commits.start()
        for version in range(1, MIN_COMMITS + 1):
            with store._lock:  # As the GIL does, this keeps the thread waiting while the loop computes.
                commits.commit([SaveEntries([Entry(version, 1, 1, "key", bytes(SLOWEST_BYTES_PER_S))])], lambda: None)
                began_s, began_cpu_s = time.perf_counter(), time.thread_time()
                while time.thread_time() < began_cpu_s + 2 * SLOW_SYNC_MS / 1000:
                    pass
                steps_ms.append((time.perf_counter() - began_s) * 1000)
            await commits.finished()
        await commits.stop()
        return commits.sync_ms

    steps_ms = []
    sync_ms = asyncio.run(commit_beside_long_steps())
    store.close()
    # On a loaded machine a step also waits for a core, which no clock tells apart from a wait for the disk.
    assert sync_ms < max(steps_ms) - SLOW_SYNC_MS
