"""The store of an earlier release gets the present format with its first new data, and not before.

A marked value raises the format further.
"""

import sqlite3
from contextlib import closing

import pytest

from retinue.core.entries import Change, Encoding, Entry, HardState, Kind, Row, Slice
from retinue.core.events import Install, SaveEntries, SaveSlice, SaveState
from retinue.errors import DiskFull
from retinue.node.storage.directory import connect_sqlite
from retinue.node.storage.rows import BYTES_FORMAT, FORMAT, text_checksum
from retinue.node.storage.store import Store
from tests.node.storage.samples import batch, put

EARLIER = 4
MARKED = Change(Kind.PUT, "k", b"abc", Encoding.BYTES)
MARKED_SLICE = Slice({"k": Row(1, 0, b"abc", Encoding.BYTES)})
LOOKALIKE = Change(Kind.PUT, '"encoding":-1', b'{"encoding":-1}', Encoding.JSON)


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


@pytest.mark.parametrize(
    ("save", "expected"),
    [
        (saved(MARKED.at(1, 1)), BYTES_FORMAT),
        (saved(put(1, "a"), MARKED.at(2, 1)), BYTES_FORMAT),
        (saved(batch(1, LOOKALIKE, MARKED)), BYTES_FORMAT),
        (Install(5, [Slice(), MARKED_SLICE]), BYTES_FORMAT),
        (SaveSlice(1, MARKED_SLICE, is_last=False), BYTES_FORMAT),
        (saved(LOOKALIKE.at(1, 1)), FORMAT),
        (saved(batch(1, LOOKALIKE, Change(Kind.PUT, "encoding", b"-1", Encoding.JSON))), FORMAT),
        (Install(5, [Slice(LOOKALIKE.at(1, 1).rows())]), FORMAT),
    ],
    ids=["entry", "entries", "batch", "snapshot", "checkpoint", "similar-entry", "similar-batch", "similar-snapshot"],
)
def test_only_a_marked_value_raises_it_further_and_for_good(tmp_path, save, expected):
    with closing(Store(tmp_path, synchronous="OFF")) as store:
        store.load()
        store.commit([save])
        assert store.format == format_on_disk(tmp_path) == expected
        store.commit([saved(put(6, "a"), put(7, "b"))])
        assert store.format == format_on_disk(tmp_path) == expected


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
