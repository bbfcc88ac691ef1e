"""Whenever an only member is killed, its next start finds no loss, and so does not wait for its owner.

A kill leaves the files as they are at that instant. So each test copies them at many instants of one run, and opens
each copy.
"""

import shutil
import sqlite3
import subprocess
import sys
import tarfile
import time
from contextlib import closing
from pathlib import Path

import psutil
import pytest
from msgspec.structs import replace

from retinue.core.events import DropLog, Install, SaveEntries, SaveSlice, SaveState
from retinue.core.log import Log
from retinue.errors import StoreDamaged
from retinue.node.storage.directory import connect_sqlite
from retinue.node.storage.store import CHECKPOINT_BYTES, Store
from retinue.node.storage.watermark import read_watermark
from retinue.server.backup.restoring import restore_into
from tests.node.storage.samples import load, puts, state, write
from tests.node.storage.test_rollback import ALONE, MARK, accept, copy_while_in_use, kept_version
from tests.releases.recorded import FORMAT_3, HERE
from tests.waiting import wait_until

ROOT = Path(__file__).parents[3]


def first_start(directory):
    write(directory, SaveState(ALONE), SaveEntries(puts(1, 2)))


def checkpoints_and_snapshot(directory, synchronous="FULL"):
    with closing(Store(directory, synchronous=synchronous)) as store:
        store.load()
        store.commit([SaveState(ALONE)])
        store.commit([SaveEntries(puts(1, 1, bytes(CHECKPOINT_BYTES)))])
        store.commit([SaveEntries(puts(2, 1))])
        store.commit([SaveState(replace(ALONE, trusted=2)), SaveSlice(2, state(2, a=b"1"), is_last=True)])
        store.commit([SaveState(replace(ALONE, trusted=2, floor=2)), DropLog(2, shrink=True)])
        store.commit([Install(9, [state(9, a=b"2")]), SaveState(replace(ALONE, trusted=9, floor=9))])
        store.commit([SaveEntries(puts(10, 1))])
        store.renew_side_files()


def unsynced_commits(directory):
    checkpoints_and_snapshot(directory, "NORMAL")


def restore(directory):
    restore_into(directory, ROOT / "tests/server/backup/format1.jsonl", nodes=1, write_quorum=0)
    load(directory)


def read_tree(directory):
    files = (file for file in directory.rglob("*") if file.is_file())
    return frozenset((file.relative_to(directory), file.read_bytes()) for file in files)


def write_tree(directory, tree):
    shutil.rmtree(directory, ignore_errors=True)
    for name, content in tree:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)
    return directory


def trees_between_calls(work, directory):
    """The contents that a directory has before and after each call of SQLite or of the operating system."""
    trees = set()

    def note(_frame, event, function):
        if event in ("c_call", "c_return"):
            is_sqlite = isinstance(function.__self__, sqlite3.Connection | sqlite3.Cursor)
            if is_sqlite or function.__module__ == "posix":
                trees.add(read_tree(directory))

    sys.setprofile(note)
    try:
        work(directory)
    finally:
        sys.setprofile(None)
    assert len(trees) > 3
    return trees


def assert_opens(directory, tree):
    assert not load(write_tree(directory, tree), synchronous="OFF").hard.lost_commits


@pytest.mark.parametrize("work", [first_start, checkpoints_and_snapshot, unsynced_commits, restore])
def test_a_kill_between_two_calls_is_no_loss(tmp_path, work):
    for tree in trees_between_calls(work, tmp_path / "node"):
        assert_opens(tmp_path / "copy", tree)


@pytest.mark.slow
@pytest.mark.parametrize("work", [first_start, restore])
def test_a_second_kill_during_the_next_start_is_no_loss(tmp_path, work):
    for first in trees_between_calls(work, tmp_path / "node"):
        for second in trees_between_calls(load, write_tree(tmp_path / "again", first)):
            assert_opens(tmp_path / "copy", second)


def test_a_missing_watermark_is_written_before_a_kill_can_empty_the_write_ahead_log_too(tmp_path):
    first_start(tmp_path)
    (tmp_path / MARK).unlink()
    marks = {}

    def connect(path):
        db = connect_sqlite(path)
        db.set_trace_callback(lambda statement: marks.setdefault(statement, read_watermark(tmp_path)))
        return db

    with closing(Store(tmp_path, connect=connect)) as store:
        store.load()
    assert marks["BEGIN IMMEDIATE"] is not None


def test_a_kill_during_a_migration_is_no_loss(tmp_path):
    with tarfile.open(HERE / FORMAT_3 / "cluster.tar.xz") as archive:
        archive.extractall(tmp_path / "recorded", filter="data")
    [directory] = {file.parent for file in (tmp_path / "recorded").rglob("leader/retinue.db")}
    for tree in trees_between_calls(load, directory):
        assert_opens(tmp_path / "copy", tree)


@pytest.mark.slow
def test_a_node_that_is_killed_while_it_accepts_a_loss_has_done_all_or_nothing(tmp_path):
    copy_while_in_use(tmp_path / "node", [MARK])
    for tree in trees_between_calls(accept, tmp_path / "node"):
        copy = write_tree(tmp_path / "copy", tree)
        try:
            load(copy)
        except StoreDamaged:
            assert kept_version(copy) == 3
            accept(copy)
        image = load(copy)
        assert (set(Log(image).rows), image.hard.trusted > 6) == ({"key1", "key2", "key3"}, True)


REPEAT = """
import itertools, pathlib, sys
from tests.node.storage import test_kills
for number in itertools.count():
    getattr(test_kills, sys.argv[1])(pathlib.Path(sys.argv[2], str(number)))
"""


@pytest.mark.slow
@pytest.mark.parametrize("work", [first_start, checkpoints_and_snapshot, restore])
def test_a_kill_inside_a_call_of_sqlite_is_no_loss(tmp_path, work):
    (runs := tmp_path / "runs").mkdir()
    with psutil.Popen([sys.executable, "-c", REPEAT, work.__name__, runs], cwd=ROOT, stdin=subprocess.DEVNULL) as child:
        try:
            wait_until((runs / "0").exists)
            for number in range(300):
                time.sleep(number % 10 / 5000)
                child.suspend()
                wait_until(lambda: child.status() == psutil.STATUS_STOPPED, poll_s=0.001)
                *finished, current = sorted(runs.iterdir(), key=lambda each: int(each.name))
                assert_opens(tmp_path / "copy", read_tree(current))
                for directory in finished:
                    shutil.rmtree(directory)
                child.resume()
        finally:
            child.kill()
