"""What a damaged store refuses to offer to other members, and to be rebuilt from."""

import sqlite3
from contextlib import closing

import pytest

from retinue.core.entries import Configuration, HardState
from retinue.core.events import SaveEntries, SaveEpoch, SaveState
from retinue.core.messages import Snapshot
from retinue.errors import DiskFull, StoreDamaged
from retinue.node.storage.damaged import DamagedStore
from retinue.node.storage.directory import DataDirectory
from retinue.node.storage.reading import read_head
from retinue.node.storage.rewriting import ReplacementStore
from tests.node.storage.samples import load, put, state, tamper, write


def write_history(directory, first_value, epoch=2):
    """Three trusted entries. Returns the checksum chain after the first."""
    entries = [put(1, "a", first_value, epoch=epoch), put(2, "b", epoch=epoch), put(3, "c", epoch=epoch)]
    chains = [0]
    for entry in entries:
        chains.append(entry.checksum(chains[-1]))
    hard = HardState("me", name="leader", promised=epoch, trusted=3, chain=chains[-1])
    write(directory, SaveEntries(entries), SaveEpoch(epoch, 1), SaveState(hard))
    return chains[1]


def test_the_entries_before_a_bad_one_are_offered(tmp_path):
    write_history(tmp_path, b"1")
    tamper(tmp_path, "UPDATE entries SET value = 'flipped' WHERE version = 3")
    with closing(DamagedStore(tmp_path, "a test")) as store:
        assert store.intact_prefix().trusted == 2


def test_nothing_is_offered_if_any_entry_may_be_a_stale_one(tmp_path):
    own, stale = tmp_path / "own", tmp_path / "stale"
    write_history(own, b"1")
    write_history(stale, b"stale", epoch=1)
    with closing(sqlite3.connect(own / "retinue.db")) as db, db:
        db.execute("ATTACH ? AS stale", [str(stale / "retinue.db")])
        db.execute("REPLACE INTO entries SELECT * FROM stale.entries WHERE version = 1")
    with closing(DamagedStore(own, "a test")) as store:
        assert store.intact_prefix() is None


@pytest.mark.parametrize("value", [b"1", b"other"])
def test_a_store_is_rebuilt_only_from_a_snapshot_of_its_own_history(tmp_path, value):
    own = tmp_path / "own"
    write_history(own, b"1")
    tamper(own, "UPDATE entries SET value = 'flipped' WHERE version = 1")
    chain = write_history(tmp_path / "source", value)
    snapshot = Snapshot(0, 0, 1, chain, Configuration(0), 0, slices=[state(1, a=value)])
    before = (own / "retinue.db").read_bytes()
    with closing(DamagedStore(own, "a test")) as store:
        assert store.rebuild(snapshot, has_chain=True) == (value == b"1")
    if value == b"1":
        assert load(own).hard.trusted == 3
    else:
        assert (own / "retinue.db").read_bytes() == before


def test_a_database_without_tables_is_reported_as_empty(tmp_path):
    with closing(sqlite3.connect(tmp_path / "retinue.db")) as db, pytest.raises(StoreDamaged, match="it is empty"):
        read_head(db, "retinue.db")


def test_a_fresh_database_whose_log_was_not_checkpointed_replaces_nothing(tmp_path):
    """Only the database is moved into place. Here a reader prevents the checkpoint, as a full disk would."""
    directory = DataDirectory(tmp_path)
    with closing(ReplacementStore(directory)) as fresh, closing(sqlite3.connect(fresh.store.where)) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM meta").fetchall()
        with pytest.raises(DiskFull):
            fresh.finish(HardState("me"), {}, {}, "a test")
    directory.release()
