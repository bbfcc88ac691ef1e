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

from retinue.core.entries import Configuration, HardState, Location
from retinue.core.events import SaveEntries, SaveState
from retinue.core.log import Log
from retinue.core.origin import supersedes
from retinue.errors import StoreDamaged
from retinue.node.storage import consent
from retinue.node.storage.copies import MAX_HEALINGS, is_failing
from retinue.node.storage.damaged import DamagedStore
from retinue.node.storage.losses import has_outdated_wal
from retinue.node.storage.rows import text_checksum
from retinue.node.storage.store import CHECKPOINT_BYTES, Store
from retinue.node.storage.watermark import read_watermark
from retinue.plumbing.settings import Settings
from retinue.server.backup.restoring import has_data
from retinue.server.backup.succession import continue_after_loss
from tests.node.storage.samples import load, put, puts, tamper, write
from tests.system.disks.damages import read_files, roll_back

CLUSTER_ID = "c" * 32
ALONE = HardState("me", "leader", 1, CLUSTER_ID, promised=1, configuration=Configuration(0), voter=True)
TWO_MEMBERS = Configuration(0, roster=dict.fromkeys(["leader", "follower1"], Location("", "")))
FILE, WAL, INDEX, MARK = "retinue.db", "retinue.db-wal", "retinue.db-shm", "watermark"


def kept_version(directory):
    """Check that the store does not open, and return the version that is left if its owner accepts the loss."""
    with pytest.raises(StoreDamaged) as refused:
        load(directory)
    with closing(DamagedStore(directory, refused.value.fields["damage"])) as store:
        assert not store.has_changed()
        assert not store.rebuild_alone()
        return store.kept_version


def accept(directory):
    """Go on after the loss, and return the hard state and the keys."""
    with closing(DamagedStore(directory, "a test")) as store:
        continue_after_loss(Settings(data_dir=directory), store)
    image = load(directory)
    return image.hard, set(Log(image).rows)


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
def test_an_only_member_is_left_unchanged_until_its_loss_is_accepted(tmp_path, late_files):
    files = copy_while_in_use(tmp_path, late_files)
    evidence = {name: files[name] for name in (FILE, WAL, MARK)}
    for _ in range(2):
        assert kept_version(tmp_path) == 3
        assert evidence.items() <= read_files(tmp_path).items()
    hard, keys = accept(tmp_path)
    assert (keys, hard.voter, hard.trusted > 6) == ({"key1", "key2", "key3"}, True, True)
    assert supersedes(hard.cluster_id, CLUSTER_ID)
    assert evidence.items() <= read_files(tmp_path / "damaged").items()


def test_a_node_whose_watermark_knows_another_member_does_not_go_on_alone(tmp_path):
    copy_while_in_use(tmp_path, [MARK], late=[SaveState(replace(ALONE, configuration=TWO_MEMBERS))])
    assert kept_version(tmp_path) is None


@pytest.mark.parametrize(
    "hard", [replace(ALONE, configuration=TWO_MEMBERS), replace(ALONE, name="follower1")], ids=["two", "joining"]
)
def test_a_node_whose_store_knows_another_member_only_loses_its_vote(tmp_path, hard):
    copy_while_in_use(tmp_path, [MARK], early=[SaveState(hard)])
    hard = load(tmp_path).hard
    assert (hard.lost_commits, hard.voter) == (True, False)


def test_an_accepted_loss_keeps_the_writes_after_a_hole(tmp_path):
    copy_while_in_use(tmp_path, [MARK], early=[SaveEntries([put(5, "after a hole")])])
    assert kept_version(tmp_path) == 5
    assert accept(tmp_path)[1] == {"key1", "key2", "key3", "after a hole"}


@pytest.mark.parametrize("damage", [lambda wal: wal.replace(b"key2", b"keyX", 1), lambda wal: bytes(len(wal))])
def test_a_broken_write_ahead_log_is_a_loss_after_which_no_version_repeats(tmp_path, damage):
    write(tmp_path, SaveState(ALONE))
    files = copy_while_in_use(tmp_path, [])
    (tmp_path / WAL).write_bytes(damage(files[WAL]))
    assert kept_version(tmp_path) < 2
    assert accept(tmp_path)[0].trusted > 6


def test_a_loss_that_an_earlier_release_has_noted_must_be_accepted_too(tmp_path):
    write(tmp_path, SaveEntries(puts(1, 2)), SaveState(ALONE.after_lost_commits("another")))
    assert kept_version(tmp_path) == 2
    hard, keys = accept(tmp_path)
    assert (keys, hard.voter, hard.lost_commits) == ({"key1", "key2"}, True, False)


def test_versions_rise_after_a_loss_although_the_clock_is_behind(tmp_path):
    future = 4 * 10**15
    copy_while_in_use(tmp_path, [MARK], late=[SaveEntries([put(future, "lost")])])
    assert accept(tmp_path)[0].trusted > future


def test_a_database_can_be_put_back_again_and_again_unless_it_has_a_bad_row(tmp_path):
    write(tmp_path, SaveEntries(puts(1, 2)), SaveState(replace(ALONE, trusted=2)))
    saved, last = (tmp_path / FILE).read_bytes(), 2
    for _ in range(MAX_HEALINGS):
        write(tmp_path, SaveEntries([put(last + 1, "later")]))
        (tmp_path / FILE).write_bytes(saved)
        assert kept_version(tmp_path) == 2
        hard, keys = accept(tmp_path)
        assert (keys, hard.trusted > last + 1) == ({"key1", "key2"}, True)
        last = hard.trusted
    assert not is_failing(tmp_path)
    (tmp_path / FILE).write_bytes(saved)
    tamper(tmp_path, "UPDATE entries SET value = 'x' WHERE version = 1")
    assert kept_version(tmp_path) is None


@pytest.mark.parametrize("lost", [FILE, WAL, f"{FILE}*"])
def test_an_only_member_that_has_lost_everything_goes_on_empty_only_with_consent(tmp_path, lost):
    copy_while_in_use(tmp_path, [])
    for file in tmp_path.glob(lost):
        file.unlink()
    assert kept_version(tmp_path) == 0
    hard, keys = accept(tmp_path)
    assert (keys, hard.voter, hard.trusted > 6) == (set(), True, True)


@pytest.mark.parametrize(("nodes", "kept"), [(1, 0), (3, None)])
def test_a_deleted_database_is_damage_and_leaves_room_for_a_restore(tmp_path, nodes, kept):
    write(tmp_path, SaveState(replace(ALONE, nodes=nodes)), SaveEntries(puts(1, 3)))
    (tmp_path / FILE).unlink()
    assert kept_version(tmp_path) == kept
    assert not has_data(tmp_path)


def test_a_consent_holds_only_for_its_loss(tmp_path):
    write(tmp_path, SaveState(ALONE))
    assert consent.accept(tmp_path) is None
    assert not consent.request(tmp_path, 5)
    assert (consent.accept(tmp_path), consent.accept(tmp_path)) == (5, 5)
    assert consent.request(tmp_path, 5)
    assert not consent.request(tmp_path, 3), "more was lost since"
    assert consent.accept(tmp_path) == 3
    load(tmp_path)
    assert not consent.request(tmp_path, 3), "the files were put back, and the node has served since"


def test_a_waiting_store_notices_that_other_files_were_put_back(tmp_path):
    write(tmp_path, SaveState(ALONE), SaveEntries(puts(1, 2)))
    earlier = (tmp_path / FILE).read_bytes()
    write(tmp_path, SaveEntries(puts(3, 1)))
    (tmp_path / FILE).unlink()
    with closing(DamagedStore(tmp_path, "a test")) as store:
        assert not store.has_changed()
        (tmp_path / FILE).write_bytes(earlier)
        assert store.has_changed()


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
    assert not load(tmp_path).hard.voter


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
