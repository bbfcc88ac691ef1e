"""Stores that were copied while in use, moved in two passes, put back or deleted."""

import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest
from msgspec import json
from msgspec.structs import replace

from retinue.core.entries import Configuration, Entry, HardState, Kind, Location
from retinue.core.events import SaveEntries, SaveState
from retinue.core.log import Log
from retinue.errors import StoreDamaged
from retinue.node.storage.copies import MAX_HEALINGS, is_failing
from retinue.node.storage.directory import Rollback
from retinue.node.storage.losses import has_outdated_wal
from retinue.node.storage.rows import text_checksum
from retinue.node.storage.store import CHECKPOINT_BYTES, Store
from retinue.node.storage.watermark import read_watermark
from retinue.server.backup.restoring import has_data
from tests.node.storage.samples import load, put, puts, tamper, write
from tests.system.disks.damages import read_files, roll_back

ALONE = HardState("me", "leader", 1, "c", promised=1, configuration=Configuration(0), voter=True)
TWO_MEMBERS = Configuration(0, roster=dict.fromkeys(["leader", "follower1"], Location("", "")))
FILE, WAL, INDEX, MARK = "retinue.db", "retinue.db-wal", "retinue.db-shm", "watermark"


def reopen(directory):
    with closing(Store(directory, starts_alone=True)) as store:
        image = store.load()
        return store.opened, image.hard, {key for key, _ in Log(image).rows.items()}


def copy_while_in_use(directory, late_files, early=(), late=()):
    """Leave the files as after version 3 and the saves `early`, but some as after version 6 and the saves `late`."""
    with closing(Store(directory)) as store:
        store.load()
        store.commit([SaveState(ALONE)])
        for save in *(SaveEntries([entry]) for entry in puts(1, 3)), *early:
            store.commit([save])
        files = read_files(directory)
        store.commit([SaveEntries(puts(4, 3)), *late])
        files |= {name: (directory / name).read_bytes() for name in late_files}
    roll_back(directory, files)
    return files


@pytest.mark.parametrize("late_files", [[MARK], [INDEX], [MARK, INDEX]], ids=str)
def test_an_only_member_keeps_a_copy_and_skips_the_missing_versions(tmp_path, caplog, late_files):
    files = copy_while_in_use(tmp_path, late_files, late=[SaveState(replace(ALONE, promised=9))])
    opened, hard, keys = reopen(tmp_path)
    assert (opened.rollback, hard.promised) == ((Rollback(4, 6), 9) if MARK in late_files else (Rollback(4, None), 1))
    assert opened.rollback.summary in caplog.text
    assert (keys, hard.voter, hard.node_id, hard.cluster_id) == ({"key1", "key2", "key3"}, True, "me", "c")
    assert hard.trusted > 6
    assert {name: files[name] for name in (FILE, WAL, MARK)}.items() <= read_files(tmp_path / "damaged").items()
    again, *state = reopen(tmp_path)
    assert (again.rollback, state) == (None, [hard, keys])


@pytest.mark.parametrize(
    "saves",
    [
        {"late": [SaveState(replace(ALONE, configuration=TWO_MEMBERS))]},
        {"early": [SaveState(replace(ALONE, configuration=TWO_MEMBERS))], "late": [SaveState(ALONE)]},
        {"early": [SaveEntries([Entry(4, 1, Kind.CONFIG, "", json.encode(TWO_MEMBERS))])]},
        {"early": [SaveEntries([put(5, "after a hole")])]},
    ],
    ids=["grown", "shrunk", "growing", "hole"],
)
def test_another_member_or_a_hole_costs_the_vote(tmp_path, saves):
    copy_while_in_use(tmp_path, [MARK], **saves)
    opened, hard, _ = reopen(tmp_path)
    assert (opened.rollback, opened.lost_commits, hard.voter) == (None, True, False)


@pytest.mark.parametrize("damage", [lambda wal: wal.replace(b"key2", b"keyX", 1), lambda wal: bytes(len(wal))])
def test_a_broken_write_ahead_log_costs_an_only_member_its_vote(tmp_path, damage):
    write(tmp_path, SaveState(ALONE))
    files = copy_while_in_use(tmp_path, [])
    (tmp_path / WAL).write_bytes(damage(files[WAL]))
    assert load(tmp_path).hard.lost_commits


def test_a_database_can_be_put_back_again_and_again_unless_it_has_a_bad_row(tmp_path):
    write(tmp_path, SaveEntries(puts(1, 2)), SaveState(replace(ALONE, trusted=2)))
    saved, last = (tmp_path / FILE).read_bytes(), 2
    for _ in range(MAX_HEALINGS):
        write(tmp_path, SaveEntries([put(last + 1, "later")]))
        (tmp_path / FILE).write_bytes(saved)
        opened, hard, keys = reopen(tmp_path)
        assert (opened.rollback, keys) == (Rollback(3, last + 1), {"key1", "key2"})
        assert hard.trusted > last + 1
        last = hard.trusted
    assert not is_failing(tmp_path)
    (tmp_path / FILE).write_bytes(saved)
    tamper(tmp_path, "UPDATE entries SET value = 'x' WHERE version = 1")
    with pytest.raises(StoreDamaged):
        reopen(tmp_path)
    assert (tmp_path / "damaged" / FILE).read_bytes() == saved


def test_deleting_the_database_of_a_stopped_only_member_resets_it(tmp_path):
    write(tmp_path, SaveState(ALONE), SaveEntries(puts(1, 3)))
    (tmp_path / FILE).unlink()
    assert not has_data(tmp_path)
    opened, hard, keys = reopen(tmp_path)
    assert (opened.rollback, keys, hard.voter) == (Rollback(1, 3), set(), True)
    assert hard.trusted > 3
    (tmp_path / FILE).unlink()
    with pytest.raises(StoreDamaged, match="it had data"):
        Store(tmp_path, starts_alone=False)


@pytest.mark.parametrize("has_crashed", [False, True], ids=["in a cluster", "after a crash"])
def test_any_other_missing_database_is_damage(tmp_path, has_crashed):
    write(tmp_path, SaveState(replace(ALONE, nodes=3)))
    if has_crashed:
        copy_while_in_use(tmp_path, [])
    for file in tmp_path.glob(f"{FILE}*"):
        file.unlink()
    with pytest.raises(StoreDamaged, match="it had data"):
        reopen(tmp_path)


def copy_changed_files(source, target):
    """Like `rsync -a`, which compares sizes and whole seconds, and deletes nothing."""
    target.mkdir(exist_ok=True)
    for file in source.iterdir():
        copy = target / file.name
        if not copy.exists() or len({(each.stat().st_size, int(each.stat().st_mtime)) for each in (file, copy)}) > 1:
            shutil.copy2(file, copy)


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("keeps_wal", [True, False], ids=["this release", "an earlier release"])
def test_a_directory_moves_in_two_passes(tmp_path, nodes, keeps_wal):
    source, target = tmp_path / "source", tmp_path / "target"
    with closing(Store(source)) as store:
        store.load()
        store.commit([SaveState(replace(ALONE, nodes=nodes)), SaveEntries(puts(1, 3))])
        copy_changed_files(source, target)
        store.commit([SaveEntries(puts(4, 3))])
    if not keeps_wal:
        (source / WAL).unlink()
    copy_changed_files(source, target)
    assert load(target) == load(source)


def without_manifest(store):
    """Save the state as the releases before the watermark did."""
    state = json.encode(store.tables.hard).decode()
    sql = "UPDATE meta SET value = ?, checksum = ? WHERE name = 'state'"
    tamper(store.directory.path, sql, state, text_checksum("state", state))


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize(
    ("has_watermark", "later"),
    [
        (True, SaveEntries(puts(301, 40, bytes(20_000)))),
        (False, SaveEntries(puts(301, 1))),
        (False, SaveState(replace(ALONE, trusted=300))),
    ],
    ids=["grown", "entries without a watermark", "state without a watermark"],
)
def test_the_old_log_of_an_earlier_release_undoes_nothing(tmp_path, nodes, has_watermark, later):
    source, target = tmp_path / "source", tmp_path / "target"
    with closing(Store(source, synchronous="OFF")) as store:
        store.load()
        store.commit(
            [SaveState(replace(ALONE, nodes=nodes)), SaveEntries(puts(1, 299, bytes(CHECKPOINT_BYTES // 299)))]
        )
        store.commit([SaveEntries(puts(300, 1))])
        if not has_watermark:
            without_manifest(store)
        copy_changed_files(source, target)
        store.commit([later])
        if not has_watermark:
            without_manifest(store)
    (source / WAL).unlink()
    copy_changed_files(source, target)
    if not has_watermark:
        (target / MARK).unlink()
    assert load(target) == load(source)


def test_a_log_that_only_removes_ghosts_is_not_outdated(tmp_path):
    with closing(Store(tmp_path)) as store:
        store.load()
        store.commit([SaveState(replace(ALONE, nodes=3, promised=2)), SaveEntries(puts(1, 3, epoch=1))])
        without_manifest(store)
    closed = (tmp_path / FILE).read_bytes()
    with closing(sqlite3.connect(tmp_path / FILE, isolation_level=None)) as db:
        db.execute("DELETE FROM meta WHERE name = 'clean'")
        db.execute("DELETE FROM entries WHERE version = 3")
        files = read_files(tmp_path)
    roll_back(tmp_path, files)
    (tmp_path / MARK).unlink()
    assert (tmp_path / FILE).read_bytes() == closed
    assert not has_outdated_wal(tmp_path / FILE)


def test_a_node_that_got_a_member_never_continues_alone(tmp_path):
    write(tmp_path, SaveState(ALONE))
    with closing(Store(tmp_path)) as store:
        store.load()
        store.commit([SaveEntries(puts(1, 1, bytes(CHECKPOINT_BYTES)))])
        store.commit([SaveState(replace(ALONE, configuration=TWO_MEMBERS))])
        store.commit([SaveEntries(puts(2, 1))])
        files = read_files(tmp_path)
    roll_back(tmp_path, files | {WAL: b"", MARK: b""})
    opened, hard, _ = reopen(tmp_path)
    assert (opened.rollback, hard.voter) == (None, False)


COMMIT_WITHOUT_ROOT = """
import os, pathlib
from retinue.core.entries import HardState
from retinue.node.storage.watermark import WatermarkWriter
if os.geteuid() == 0:
    os.setuid(65534)
writer = WatermarkWriter(pathlib.Path(), "FULL")
writer.describe(7, HardState("me"))
writer.write(1, 1)
"""


def test_a_watermark_that_may_not_be_written_is_replaced(tmp_path):
    (tmp_path / MARK).touch(0o400)
    if os.geteuid() == 0:
        os.chown(tmp_path, 65534, -1)
    subprocess.run([sys.executable, "-c", COMMIT_WITHOUT_ROOT], cwd=tmp_path, check=True)
    assert read_watermark(tmp_path).serial == 7


def test_a_watermark_that_cannot_be_replaced_is_logged_once(tmp_path, caplog):
    write(tmp_path, SaveState(ALONE))
    (tmp_path / MARK).unlink()
    (tmp_path / MARK).mkdir()
    write(tmp_path, SaveEntries(puts(1, 3)))
    assert caplog.text.count(f"{tmp_path / MARK} cannot be written") == 1
