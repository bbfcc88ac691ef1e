"""The store format rises with the first content that older releases must not open, and only then."""

import sqlite3
from contextlib import closing

import msgspec
import pytest

from retinue.core.entries import COLLECTIONS_FLAG, Configuration, Entry, HardState, Kind, RichValue, encode_batch
from retinue.core.events import SaveEntries, SaveState
from retinue.errors import DiskFull
from retinue.storage.directory import connect_sqlite
from retinue.storage.store import Store

FLAGGED, TOKENS = Configuration(1, metadata=COLLECTIONS_FLAG), Configuration(1, metadata={"token/a": "{}"})


def configured(configuration):
    return Entry(1, 1, Kind.CONFIG, "", msgspec.json.encode(configuration))


def batch(contents):
    return encode_batch({"other": "v", **contents}).at(1, 1)


def saved(*entries):
    return SaveEntries(list(entries), [])


def format_on_disk(folder):
    with closing(sqlite3.connect(folder / "retinue.db")) as db:
        return int(db.execute("SELECT value FROM meta WHERE name = 'format'").fetchone()[0])


@pytest.mark.parametrize("is_alone", [True, False])
@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        (Entry(1, 1, Kind.PUT, "k", b'{"encoding":2}', 1), 4),
        (batch({"k": RichValue('{"encoding":2}', encoding=1), "encoding": "2", '"encoding":2': None}), 4),
        (configured(Configuration(1)), 4),
        (Entry(1, 1, Kind.FLUSH), 5),
        (Entry(1, 1, Kind.SPARING_FLUSH, "", b"{}"), 8),
        (configured(TOKENS), 5),
        (configured(FLAGGED), 6),
        *((Entry(1, 1, Kind.PUT, "k", b"patch", encoding), 6) for encoding in (2, 6)),
        *((batch({"k": RichValue("", b"patch", encoding)}), 6) for encoding in (2, 6)),
    ],
)
def test_the_format_that_an_entry_needs(tmp_path, entry, expected, is_alone):
    with closing(Store(tmp_path, synchronous="OFF")) as store:
        store.commit([saved(entry) if is_alone else saved(entry, Entry(2, 1, Kind.NOOP))])
        assert store.format == format_on_disk(tmp_path) == expected


def test_the_state_of_a_snapshot_raises_it_and_nothing_lowers_it(tmp_path):
    with closing(Store(tmp_path, synchronous="OFF")) as store:
        store.commit([SaveState(HardState("disk", configuration=FLAGGED))])
    with closing(Store(tmp_path, synchronous="OFF")) as store:
        store.commit([saved(Entry(1, 1, Kind.FLUSH)), SaveState(HardState("disk", configuration=TOKENS))])
        assert store.format == format_on_disk(tmp_path) == 6


def test_a_commit_that_is_repeated_after_a_full_disk_still_raises_it(tmp_path):
    db = connect_sqlite(str(tmp_path / "retinue.db"))
    saves = [saved(configured(FLAGGED)), saved(Entry(2, 1, Kind.PUT, "k", bytes(1 << 20)))]
    with closing(Store(tmp_path, synchronous="OFF", connect=lambda _: db)) as store:
        db.execute("PRAGMA max_page_count=50")
        with pytest.raises(DiskFull):
            store.commit(saves)
        assert store.format == format_on_disk(tmp_path) == 4
        db.execute("PRAGMA max_page_count=5000")
        store.commit(saves)
        assert store.format == format_on_disk(tmp_path) == 6
