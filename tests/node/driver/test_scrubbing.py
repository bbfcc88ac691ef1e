"""The scrub on a disk that stalls."""

import asyncio
import sqlite3
import threading
from contextlib import closing

import pytest

from retinue.core.events import SaveEntries
from retinue.node.driver.commits import DISK_RETRY_S, GroupCommit
from retinue.node.driver.healing import scrub
from retinue.node.storage.directory import connect_sqlite
from retinue.node.storage.store import Store
from tests.node.storage.samples import puts
from tests.serving import WAIT_S


def test_the_event_loop_runs_during_a_stalled_chunk_and_a_cancellation_waits_for_it(tmp_path, monkeypatch):
    has_stalled, may_continue, connect = threading.Event(), threading.Event(), sqlite3.connect

    def connect_after_a_stall(*arguments, **options):
        has_stalled.set()
        assert may_continue.wait(WAIT_S)
        return connect(*arguments, **options)

    async def cancel_a_stalled_scrub(store):
        commits = GroupCommit(store, pytest.fail)
        commits.start()
        scrubbing = asyncio.create_task(scrub(store, commits))
        await asyncio.to_thread(has_stalled.wait, WAIT_S)
        scrubbing.cancel()
        for _ in range(10):
            await asyncio.sleep(0)
        assert not scrubbing.done()
        may_continue.set()
        await asyncio.wait([scrubbing])
        assert (scrubbing.cancelled(), commits.pauses) == (True, 0)
        await commits.stop()

    with closing(Store(tmp_path)) as store:
        store.load()
        monkeypatch.setattr(sqlite3, "connect", connect_after_a_stall)
        asyncio.run(cancel_a_stalled_scrub(store))


def test_a_commit_that_waits_for_space_is_not_retried_during_a_chunk(tmp_path):
    db = connect_sqlite(str(tmp_path / "retinue.db"))

    async def free_space_during_a_step(store):
        commits, committed = GroupCommit(store, pytest.fail), asyncio.Event()
        commits.start()
        db.execute("PRAGMA max_page_count=1").close()
        commits.commit([SaveEntries(puts(1, 1, bytes(100_000)))], committed.set)
        assert commits.disk_full
        async with commits.paused():
            db.execute("PRAGMA max_page_count=1000").close()
            await asyncio.sleep(1.1 * DISK_RETRY_S)
            assert not committed.is_set()
        await asyncio.wait_for(committed.wait(), WAIT_S)
        await commits.stop()

    with closing(Store(tmp_path, connect=lambda path: db)) as store:
        store.load()
        asyncio.run(free_space_during_a_step(store))
