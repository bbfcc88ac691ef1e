"""Random histories and random damage: a store has everything, gives up its vote, or refuses and changes nothing."""

import errno
import random
import shutil
import subprocess
import sys
from collections import Counter
from contextlib import closing
from itertools import product

import msgspec
import pytest

from retinue.core.entries import HardState, Image, Slice
from retinue.core.events import DropLog, SaveEntries, SaveEpoch, SaveSlice, SaveState
from retinue.core.log import Log
from retinue.errors import StoreDamaged
from retinue.node.storage.damaged import DamagedStore
from retinue.node.storage.inspecting import stored_state
from retinue.node.storage.scrub import Scrub
from retinue.node.storage.store import Store
from tests.node.storage.samples import load, put, state, tamper, write
from tests.selection import campaign_seeds
from tests.system.disks.damages import damage_a_file, read_files, roll_back

HARD = HardState("me", name="follower1", nodes=3, cluster_id="c", promised=1, voter=True)
NEVER_SYNCED = ("retinue.db-shm", "lock", "watermark")


def commits(rng):
    """The saves of a follower: entries with holes, new epochs that replace and drop them, and checkpoints."""
    hard, log = HARD, Log(Image(HARD, {}, []))
    yield [SaveState(hard)]
    while True:
        draw, saves = rng.random(), []
        if draw < 0.7:
            free = [each for each in range(log.trusted + 1, log.last + 4) if each not in log.above]
            versions = free[rng.randrange(2) :][: rng.choice([1, 1, 2])]
        elif draw < 0.8:
            hard = msgspec.structs.replace(hard, promised=hard.promised + 3)
            *versions, dropped = sorted(log.above) or [None]
            saves = [SaveEpoch(hard.promised, log.last + 1), SaveState(hard)]
            if dropped:
                log.drop([dropped])
                saves.append(SaveEntries([], [dropped]))
        else:
            versions, floor = [], hard.floor
            while log.trusted + 1 in log.above:
                log.trust_next()
            if draw > 0.95:
                floor = rng.randint(floor, log.trusted)
                saves = [SaveSlice(log.trusted, part, False) for part in log.state().cut(20_000)]
                saves += [SaveSlice(log.trusted, Slice(), True), DropLog(floor)]
            hard = msgspec.structs.replace(hard, trusted=log.trusted, chain=log.chain, floor=floor)
            saves.append(SaveState(hard))
        sizes = rng.choices([10, 500, 5000, 300_000], [10, 10, 3, 0.5], k=len(versions))
        entries = [
            put(version, f"key{rng.randrange(20)}", rng.randbytes(size), epoch=hard.promised)
            for version, size in zip(versions, sizes, strict=True)
        ]
        for entry in entries:
            log.accept(entry)
        yield [SaveEntries(entries), *saves]


def history(directory, rng):
    """The files at several moments of two processes, while a scrub finds no damage. The last moment is the end."""
    moments, saves = [], commits(rng)
    for _ in range(2):
        with closing(Store(directory, synchronous="OFF")) as store:
            store.load()
            scrub = iter(())
            for _ in range(3):
                for _ in range(rng.choice([1, 3, 20, 70])):
                    store.commit(next(saves))
                    if next(scrub, None) is None:
                        scrub = Scrub(store).run()
                moments.append(read_files(directory))
            scrub.close()
        if rng.random() < 0.3:
            moments.append(read_files(directory))
    return moments


def content(image):
    log = Log(image)
    rows = {key: (row.version, row.value) for key, row in log.rows.items()}
    return msgspec.structs.replace(image.hard, floor=0), image.epochs, rows, log.above


def restore(directory, files):
    shutil.rmtree(directory)
    directory.mkdir()
    roll_back(directory, files)


def outcome(directory, whole):
    no_evidence = "lock", "retinue.db-shm", ".gitignore"
    found = {name: data for name, data in read_files(directory).items() if data and name not in no_evidence}
    try:
        image = load(directory, synchronous="OFF")
    except StoreDamaged:
        assert found.items() <= read_files(directory).items(), "the evidence was changed"
        with closing(DamagedStore(directory, "a test")) as store:
            if not store.rebuild_alone():
                return "refused"
        assert content(load(directory, synchronous="OFF")) == whole
        return "rebuilt"
    if image.hard.voter:
        assert content(image) == whole
        return "whole"
    assert found.items() <= read_files(directory / "damaged").items(), "the evidence was not kept"
    assert load(directory, synchronous="OFF").hard.node_id == image.hard.node_id != HARD.node_id
    return "no vote"


SEEDS = [range(3), *campaign_seeds(3, 200, 10)]


@pytest.mark.parametrize("seeds", SEEDS, ids=str)
def test_a_store_that_has_forgotten_anything_does_not_vote(tmp_path, seeds):
    outcomes = Counter()
    for seed in seeds:
        rng, directory = random.Random(seed), tmp_path / str(seed)
        *earlier, end = history(directory, rng)
        whole = content(load(directory, synchronous="OFF"))
        for _ in range(30):
            restore(directory, end)
            damage = damage_a_file(directory, rng.choice(earlier), rng)
            if rng.random() < 0.5:  # After a reboot, the WAL index is no evidence.
                (directory / "lock").unlink(missing_ok=True)
            try:
                outcomes[outcome(directory, whole)] += 1
            except Exception as error:
                error.add_note(f"seed {seed}: {damage}")
                raise
        shutil.rmtree(directory)
    assert min(outcomes[each] for each in ("whole", "no vote", "refused")) > 0, outcomes


@pytest.mark.parametrize("seeds", SEEDS[:2], ids=str)
def test_stale_files_that_no_commit_syncs_raise_no_alarm(tmp_path, seeds):
    for seed in seeds:
        rng, directory = random.Random(seed), tmp_path / str(seed)
        moments = history(directory, rng)
        whole = content(load(directory, synchronous="OFF"))
        for _ in range(10):
            restore(directory, moments[-1] | {name: rng.choice(moments).get(name, b"") for name in NEVER_SYNCED})
            assert outcome(directory, whole) == "whole", seed
        shutil.rmtree(directory)


def test_files_that_end_within_their_headers_are_kept(tmp_path):
    with closing(Store(tmp_path, synchronous="OFF")) as store:
        store.load()
        store.commit([SaveEntries([put(1, "a")]), SaveState(HARD)])
        files = read_files(tmp_path)
    del files["lock"]
    for database_end, wal_end in product([0, 1, 2, 16, 19, 99, 100], [0, 1, 31, 32, 33, 56, None]):
        ends = {"retinue.db": database_end, "retinue.db-wal": wal_end}
        restore(tmp_path, {name: data[: ends.get(name)] for name, data in files.items()})
        assert stored_state(tmp_path).name == HARD.name
        assert (tmp_path / "retinue.db-wal").read_bytes() == files["retinue.db-wal"][:wal_end]
        assert outcome(tmp_path, None) == "refused", ends


def test_a_second_damage_before_the_vote_is_back_keeps_a_log_that_has_lost_its_database(tmp_path):
    with closing(Store(tmp_path, synchronous="OFF")) as store:
        store.load()
        store.commit([SaveEntries([put(1, "a")]), SaveState(HARD)])
        first = files = read_files(tmp_path)
    for _ in range(2):
        (tmp_path / "retinue.db-wal").write_bytes(files["retinue.db-wal"])
        (tmp_path / "retinue.db").unlink()
        with closing(DamagedStore(tmp_path, "a test")) as store:
            store.start_over()
        assert (tmp_path / "damaged/retinue.db-wal").read_bytes() == first["retinue.db-wal"]
        with closing(Store(tmp_path, synchronous="OFF")) as store:
            store.load()
            files = read_files(tmp_path)


def test_a_second_damage_before_the_vote_is_back_replaces_an_empty_copy(tmp_path):
    with closing(Store(tmp_path, synchronous="OFF")) as store:
        store.load()
        store.commit([SaveState(HARD)])
    (tmp_path / "retinue.db").unlink()
    with closing(DamagedStore(tmp_path, "a test")) as store:
        store.start_over()
    with closing(Store(tmp_path, synchronous="OFF")) as store:
        store.load()
        store.commit([SaveEntries([put(1, "a")])])
    database = (tmp_path / "retinue.db").read_bytes()
    with closing(DamagedStore(tmp_path, "a test")) as store:
        assert store.had_lost_commits
        store.start_over()
    assert (tmp_path / "damaged/retinue.db").read_bytes() == database


def start_with_lost_commits(data_dir, first_version=1):
    """Commit five entries, damage the second one, and open the store. Returns the damaged write-ahead log."""
    with closing(Store(data_dir)) as store:
        store.load()
        for version in range(first_version, first_version + 5):
            store.commit([SaveEntries([put(version, f"key{version}")])])
        files = read_files(data_dir)
    files["retinue.db-wal"] = files["retinue.db-wal"].replace(b"key%d" % (first_version + 1), b"keyX", 1)
    for name, content in files.items():
        (data_dir / name).write_bytes(content)
    with closing(Store(data_dir)) as store:
        store.load()
        assert store.opened.lost_commits
    return files["retinue.db-wal"]


def test_commits_that_are_lost_before_the_vote_is_back_replace_an_empty_copy(tmp_path):
    with closing(DamagedStore(tmp_path, "a test")) as store:
        store.start_over()
    wal = start_with_lost_commits(tmp_path)
    assert (tmp_path / "damaged/retinue.db-wal").read_bytes() == wal


def test_a_log_whose_database_could_not_be_copied_survives_a_second_loss(tmp_path, monkeypatch):
    def copy_all_but_a_database(source, target):
        content = source.read()
        if content.startswith(b"SQLite format"):
            raise OSError(errno.EIO, "Input/output error")
        target.write(content)

    with closing(Store(tmp_path)) as store:
        store.load()
        store.commit([SaveState(HARD)])
    monkeypatch.setattr("shutil.copyfileobj", copy_all_but_a_database)
    wal = start_with_lost_commits(tmp_path)
    start_with_lost_commits(tmp_path, first_version=2)
    assert (tmp_path / "damaged/retinue.db").read_bytes() == b""
    assert (tmp_path / "damaged/retinue.db-wal").read_bytes() == wal


KILLED_HEALING = """
import itertools, os, pathlib, sys
from retinue.node.storage.damaged import DamagedStore
renames = itertools.count()
sys.addaudithook(lambda event, _: event == "os.rename" and next(renames) == int(sys.argv[2]) and os._exit(9))
assert DamagedStore(pathlib.Path(sys.argv[1]), "a test").rebuild_alone()
"""


def test_a_healing_that_is_killed_at_any_rename_loses_nothing(tmp_path):
    hard = msgspec.structs.replace(HARD, trusted=2)
    saves = [SaveEntries([put(1, "a", b"obsolete"), put(2, "a"), put(3, "b")]), SaveSlice(2, state(2, a=b"v"), True)]
    write(tmp_path, *saves, SaveState(hard))
    whole = content(load(tmp_path))
    tamper(tmp_path, "UPDATE entries SET value = 'x' WHERE version = 1")
    files, outcomes = read_files(tmp_path), []
    while subprocess.call([sys.executable, "-c", KILLED_HEALING, tmp_path, str(len(outcomes))]) == 9:
        outcomes.append(outcome(tmp_path, whole))
        assert (tmp_path / "damaged" / "retinue.db").read_bytes() == files["retinue.db"]
        restore(tmp_path, files)
    assert set(outcomes) == {"rebuilt", "whole"}
