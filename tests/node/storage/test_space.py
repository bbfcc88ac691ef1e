"""A start holds one row at a time, and the files shrink in bounded steps after the state has."""

import asyncio
import random
import sqlite3
import tracemalloc
from contextlib import closing
from pathlib import Path

import pytest

from retinue.core.entries import HardState, Slice
from retinue.core.events import DropLog, Install, SaveEntries, SaveSlice, SaveState
from retinue.errors import SyncFailed
from retinue.node.driver.commits import GroupCommit
from retinue.node.storage.directory import SqliteConnection, connect_sqlite
from retinue.node.storage.space import KEPT_BYTES, RECLAIM_BYTES
from retinue.node.storage.store import Store
from tests.node.storage.samples import load, puts, state
from tests.node.storage.test_power import Disk
from tests.selection import scaled

VALUE = b"v" * 100_000
SMALL_BYTES = KEPT_BYTES + 1_000_000


def size(directory: Path, name: str = "*") -> int:
    return sum(path.stat().st_size for path in directory.glob(name))


def filled(directory: Path, values: int = 160) -> Store:
    """A store with a checkpoint and a log of this many values each."""
    store = Store(directory, synchronous="OFF")
    store.load()
    store.commit([SaveSlice(0, state(0, k=VALUE), number == values) for number in range(1, values + 1)])
    store.commit([SaveEntries(puts(1, values, VALUE)), SaveState(HardState("n", trusted=values))])
    return store


def empty(store: Store, *, shrink: bool) -> None:
    hard = HardState("n", trusted=160, floor=159)
    store.commit([SaveSlice(160, state(160, k=b"kept"), True), DropLog(159, shrink), SaveState(hard)])


def reclaim(store: Store, directory: Path) -> list[int]:
    """Reclaim all space, and return how much the database file shrank in each step."""
    steps = []
    while store.can_reclaim:
        before = size(directory, "retinue.db")
        store.commit([])
        steps.append(before - size(directory, "retinue.db"))
    return steps


def as_of_an_earlier_release(directory: Path) -> None:
    with closing(sqlite3.connect(directory / "retinue.db", isolation_level=None)) as db:
        db.executescript("PRAGMA synchronous=OFF; PRAGMA auto_vacuum=NONE; VACUUM")


def test_a_start_holds_a_few_rows_at_a_time(tmp_path: Path) -> None:
    filled(tmp_path, 50).close()
    with closing(Store(tmp_path, synchronous="OFF")) as store:
        tracemalloc.start()
        image = store.stream()
        rows = sum(1 for _ in image.slices) + sum(1 for _ in image.entries)
        _, peak_bytes = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert rows == store.opened.rows_checked == 100
    assert peak_bytes < 10 * len(VALUE)


def test_the_files_shrink_in_bounded_chunks(tmp_path: Path) -> None:
    with closing(filled(tmp_path)) as store:
        empty(store, shrink=True)
        assert store.is_behind
        assert max(reclaim(store, tmp_path)) < RECLAIM_BYTES * 1.01
        assert not store.is_behind
        assert size(tmp_path) < SMALL_BYTES
    image = load(tmp_path)
    assert (image.slices, image.entries) == ([state(160, k=b"kept")], puts(160, 1, VALUE))


def test_free_space_is_kept_for_later_writes_until_a_start(tmp_path: Path) -> None:
    with closing(filled(tmp_path)) as store:
        empty(store, shrink=False)
        assert max(reclaim(store, tmp_path)) == 0
    with closing(Store(tmp_path, synchronous="OFF")) as store:
        store.load()
        reclaim(store, tmp_path)
        assert size(tmp_path) < SMALL_BYTES


def test_a_snapshot_leaves_no_write_ahead_log_and_no_old_space(tmp_path: Path) -> None:
    with closing(filled(tmp_path)) as store:
        empty(store, shrink=True)
        store.commit([Install(200, [state(200, k=VALUE), Slice()])])
        assert not store.is_behind
        assert size(tmp_path, "*-wal") == 0
        assert size(tmp_path) < SMALL_BYTES


@pytest.mark.parametrize("event", ["snapshot", "start"])
def test_a_few_free_pages_with_deleted_values_leave_the_files(tmp_path: Path, event: str) -> None:
    with closing(filled(tmp_path, 5)) as store:
        kept, hard = state(6, k=b"kept"), SaveState(HardState("n", trusted=6, floor=6))
        if event == "snapshot":
            store.commit([Install(6, [kept]), hard])
        else:
            store.commit([SaveEntries(puts(6, 1, b"kept")), SaveSlice(6, kept, True), DropLog(6, shrink=False), hard])
        reclaim(store, tmp_path)
        assert (size(tmp_path, "retinue.db") < len(VALUE)) == (event == "snapshot")
    with closing(Store(tmp_path, synchronous="OFF")) as store:
        store.load()
        reclaim(store, tmp_path)
        assert not any(VALUE[:50] in path.read_bytes() for path in tmp_path.glob("retinue.db*"))


def test_a_snapshot_is_installed_beside_an_open_reader(tmp_path: Path) -> None:
    with closing(filled(tmp_path, 1)) as store, closing(sqlite3.connect(tmp_path / "retinue.db")) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT count(*) FROM meta").fetchall()
        store.commit([Install(5, [state(5, k=b"v")]), SaveState(HardState("n", trusted=5, floor=5))])
        assert store.load().slices == [state(5, k=b"v")]


def test_a_database_of_an_earlier_release_shrinks_at_a_start_that_has_room(tmp_path: Path, caplog) -> None:
    def connect(path: str) -> SqliteConnection:
        db = connect_sqlite(path)
        db.execute("PRAGMA max_page_count=1")  # It cannot grow, so the pointer map does not fit.
        return db

    filled(tmp_path).close()
    as_of_an_earlier_release(tmp_path)
    with closing(Store(tmp_path, synchronous="OFF")) as store:
        store.load()
        empty(store, shrink=True)
        assert max(reclaim(store, tmp_path)) == 0
    assert load(tmp_path).entries == puts(160, 1, VALUE)
    assert size(tmp_path) < 1_000_000

    as_of_an_earlier_release(tmp_path)
    with closing(Store(tmp_path, connect=connect)) as store:
        assert store.load().entries == puts(160, 1, VALUE)
    assert "could not be rebuilt" in caplog.text


def test_space_is_reclaimed_without_further_commits(tmp_path: Path) -> None:
    async def run(store: Store) -> None:
        commits, reclaimed = GroupCommit(store, pytest.fail), asyncio.Event()
        commits.start()
        commits.reclaim(reclaimed.set)
        while store.can_reclaim or commits.busy:
            await asyncio.wait_for(reclaimed.wait(), 30)
            reclaimed.clear()
        await commits.stop()

    with closing(filled(tmp_path)) as store:
        empty(store, shrink=True)
        asyncio.run(run(store))
        assert size(tmp_path) < SMALL_BYTES


@pytest.mark.long
@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("seed", range(scaled(10)))
def test_a_power_cut_while_the_file_shrinks_loses_nothing(tmp_path: Path, seed: int, is_old: bool) -> None:
    rng, disk = random.Random(seed), Disk()
    with closing(Store(tmp_path, connect=disk.connect)) as store:
        store.load()
        store.commit([SaveEntries(puts(1, 100, VALUE)), SaveSlice(100, Slice(), True)])
    if is_old:
        with closing(disk.connect(str(tmp_path / "retinue.db"))) as db:
            db.execute("PRAGMA auto_vacuum=NONE; VACUUM")
    with closing(Store(tmp_path, connect=disk.connect)) as store:
        store.load()
        store.commit([DropLog(90), SaveState(HardState("n", trusted=100, floor=90))])
    with closing(Store(tmp_path, connect=disk.connect)) as store:
        disk.strength = rng.randrange(1, 800)
        with pytest.raises(SyncFailed):  # noqa: PT012 - the cut comes in either step
            store.load()
            reclaim(store, tmp_path)
    with closing(Store(tmp_path, connect=disk.reboot(rng).connect)) as store:
        assert store.load().entries == puts(91, 10, VALUE)
