"""The store of an earlier release gets the present format with its first new data, and not before."""

import sqlite3
from contextlib import closing

import pytest

from retinue.core.entries import Entry, HardState, Kind, Slice
from retinue.core.events import Install, SaveEntries, SaveState
from retinue.errors import DiskFull
from retinue.storage.directory import connect_sqlite
from retinue.storage.rows import FORMAT, text_checksum
from retinue.storage.store import Store

EARLIER = 4


def saved(*entries):
    return SaveEntries(list(entries), [])


def format_on_disk(folder):
    with closing(sqlite3.connect(folder / "retinue.db")) as db:
        return int(db.execute("SELECT value FROM meta WHERE name = 'format'").fetchone()[0])


@pytest.fixture
def earlier(tmp_path):
    """The directory of an empty store with an earlier format."""
    Store(tmp_path, synchronous="OFF").close()
    assert format_on_disk(tmp_path) == FORMAT
    with closing(sqlite3.connect(tmp_path / "retinue.db")) as db, db:
        row = ("format", str(EARLIER), text_checksum("format", str(EARLIER)))
        db.execute("REPLACE INTO meta VALUES (?, ?, ?)", row)
    return tmp_path


@pytest.mark.parametrize(
    ("save", "expected"),
    [
        (SaveState(HardState("disk")), EARLIER),
        (saved(Entry(1, 1, Kind.NOOP)), FORMAT),
        (saved(Entry(1, 1, Kind.NOOP), Entry(2, 1, Kind.NOOP)), FORMAT),
        (Install(5, [Slice()]), FORMAT),
    ],
    ids=["state", "entry", "entries", "snapshot"],
)
def test_only_an_entry_or_a_snapshot_raises_it(earlier, save, expected):
    with closing(Store(earlier, synchronous="OFF")) as store:
        store.load()
        assert store.format == format_on_disk(earlier) == EARLIER
        store.commit([save])
        assert store.format == format_on_disk(earlier) == expected


def test_a_commit_that_is_repeated_after_a_full_disk_still_raises_it(earlier):
    db = connect_sqlite(str(earlier / "retinue.db"))
    saves = [saved(Entry(1, 1, Kind.PUT, "k", bytes(1 << 20)))]
    with closing(Store(earlier, synchronous="OFF", connect=lambda _: db)) as store:
        db.execute("PRAGMA max_page_count=50")
        with pytest.raises(DiskFull):
            store.commit(saves)
        assert store.format == format_on_disk(earlier) == EARLIER
        db.execute("PRAGMA max_page_count=5000")
        store.commit(saves)
        assert store.format == format_on_disk(earlier) == FORMAT
