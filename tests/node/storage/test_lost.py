"""Lost commits in the write-ahead log: either the store has every commit, or its node loses its vote."""

import random
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from retinue.core.entries import HardState, Image
from retinue.core.events import SaveEntries, SaveEpoch, SaveState
from retinue.errors import DataDirError, StoreDamaged
from retinue.node.storage.rows import FORMAT, text_checksum
from retinue.node.storage.store import CHECKPOINT_BYTES, Store
from tests.node.storage.samples import load, put, puts

HARD = HardState("me", name="follower1", nodes=6, cluster_id="c", promised=7, voter=True, bootstrapped=True)
FILE, LOG, INDEX = "retinue.db", "retinue.db-wal", "retinue.db-shm"


def killed(source: Path, directory: Path, commits: int) -> Path:
    """A data directory as `kill -9` leaves it, `commits` commits after the write-ahead log restarted."""
    with closing(Store(source)) as store:
        store.load()
        store.commit([SaveState(HARD), SaveEpoch(7, 1)])
        for number in range(commits):
            store.commit([SaveEntries(puts(1 + 10 * number, 1 + number % 9))])
        return Path(shutil.copytree(source, directory))


@pytest.fixture(scope="module", params=[1, 2, 12])
def healthy(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("killed")
    return killed(directory / "running", directory / "copy", request.param)


def has_lost_its_vote(directory: Path, whole: Image) -> bool:
    """Whether the node has no vote any more, also at the next start; if it has one, it must have everything."""
    for _ in range(2):
        try:
            found = load(directory, synchronous="OFF")
        except DataDirError:
            return True
        if found == whole:
            return False
        assert found.hard.node_id != HARD.node_id
        assert (found.hard.voter, found.hard.bootstrapped) == (False, False)
    return True


def places(directory: Path, rng: random.Random) -> Iterator[tuple[str, int]]:
    """Bytes of all files, most of them in the write-ahead log."""
    for file in sorted(directory.iterdir()):
        size = file.stat().st_size
        some = range(size) if size < 20 else rng.sample(range(size), 40 if file.name == LOG else 8)
        yield from ((file.name, place) for place in some)
    yield from ((LOG, place) for place in range(0, 56, 2))


@pytest.mark.slow(unless=["2"])
def test_a_flipped_byte_anywhere_in_a_killed_store_loses_nothing_or_the_vote(healthy: Path, tmp_path: Path) -> None:
    whole = load(Path(shutil.copytree(healthy, tmp_path / "whole")))
    rng = random.Random(1)
    noticed = 0
    for name, place in places(healthy, rng):
        directory = Path(shutil.copytree(healthy, tmp_path / "flipped"))
        content = bytearray((directory / name).read_bytes())
        content[place] ^= 1 << rng.randrange(8)
        (directory / name).write_bytes(content)
        noticed += has_lost_its_vote(directory, whole)
        shutil.rmtree(directory)
    assert noticed > 30


def test_only_damage_costs_a_killed_store_its_vote(healthy: Path, tmp_path: Path) -> None:
    directory = Path(shutil.copytree(healthy, tmp_path / "copy"))
    for _ in range(3):
        with closing(Store(directory, synchronous="OFF")) as store:
            assert store.load().hard == HARD
            store.commit([SaveState(HARD)])
            directory = Path(shutil.copytree(directory, directory.with_name(f"{directory.name}-")))


def truncate(log: Path, _: Path) -> None:
    log.write_bytes(log.read_bytes()[:-1])


def empty(log: Path, _: Path) -> None:
    log.write_bytes(b"")


def remove(log: Path, _: Path) -> None:
    log.unlink()


def restore_older_log(log: Path, older: Path) -> None:
    shutil.copy(older / LOG, log)


@pytest.mark.parametrize("damage", [truncate, empty, remove, restore_older_log])
def test_a_log_that_is_shorter_or_another_one_costs_the_vote(
    tmp_path: Path, damage: Callable[[Path, Path], None]
) -> None:
    older = killed(tmp_path / "running", tmp_path / "older", 30)
    newer = killed(tmp_path / "running", tmp_path / "newer", 3)
    damage(newer / LOG, older)
    assert has_lost_its_vote(newer, load(older))


def test_a_database_with_partly_checkpointed_lost_commits_is_refused(tmp_path: Path) -> None:
    """Replaying the rest of the log would overwrite newer pages with older ones."""
    with closing(Store(tmp_path / "running")) as store, closing(sqlite3.connect(tmp_path / "running" / FILE)) as reader:
        store.load()
        store.commit([SaveEntries(puts(1, 20))])
        reader.execute("BEGIN")
        reader.execute("SELECT count(*) FROM meta").fetchall()
        store.commit([SaveEntries([put(21, "large", bytes(CHECKPOINT_BYTES))])])
        copy = Path(shutil.copytree(tmp_path / "running", tmp_path / "copy"))
    log = bytearray((copy / LOG).read_bytes())
    log[100] ^= 1
    (copy / LOG).write_bytes(log)
    for _ in range(2):
        with pytest.raises(DataDirError, match="its write-ahead log lacks partly checkpointed commits"):
            Store(copy)


def after_power_cut(directory: Path) -> Path:
    """The same directory after a reboot, without the WAL index and the watermark, so that only the log can tell."""
    (directory / "watermark").unlink()
    (directory / "lock").unlink()
    (directory / INDEX).unlink()
    return directory


def test_after_a_power_cut_damage_before_the_last_commit_costs_the_vote(tmp_path: Path) -> None:
    source = killed(tmp_path / "running", tmp_path / "killed", 6)
    content = (source / LOG).read_bytes()
    frame_bytes = 24 + 4096
    heads = range(32, len(content), frame_bytes)
    commits = [start for start in heads if content[start + 4 : start + 8] != bytes(4)]
    whole = load(Path(shutil.copytree(source, tmp_path / "whole")))
    for place in (*range(0, 32, 5), *(start + 30 for start in heads)):
        directory = after_power_cut(Path(shutil.copytree(source, tmp_path / f"cut{place}")))
        flipped = bytearray(content)
        flipped[place] ^= 1
        (directory / LOG).write_bytes(flipped)
        if place < commits[-2] + frame_bytes:
            assert has_lost_its_vote(directory, whole)
        else:  # Indistinguishable from a commit torn by the power cut.
            assert load(directory).hard.voter


CHECKPOINTING = """
import fcntl, sqlite3, sys, time
shell = sqlite3.connect(sys.argv[1])
shell.execute("SELECT * FROM meta").fetchall()
with open(sys.argv[1] + "-shm", "r+b") as index:
    fcntl.lockf(index, fcntl.LOCK_EX, 1, 121)
    print("locked", flush=True)
    time.sleep(0.3)
"""


def test_a_checkpoint_by_another_program_costs_no_vote(healthy: Path, tmp_path: Path) -> None:
    """SQLite reports no log length during one. The program takes the same lock as SQLite's checkpoint."""
    directory = Path(shutil.copytree(healthy, tmp_path / "copy"))
    command = [sys.executable, "-c", CHECKPOINTING, str(directory / FILE)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as program:
        assert program.stdout is not None
        assert program.stdout.readline() == b"locked\n"
        assert load(directory).hard == HARD


def test_a_start_that_was_refused_costs_no_vote(healthy: Path, tmp_path: Path) -> None:
    directory = Path(shutil.copytree(healthy, tmp_path / "copy"))
    with pytest.raises(DataDirError, match="belongs to the member follower1"):
        Store(directory, member="follower2")
    assert load(directory).hard == HARD


def test_a_release_that_cannot_read_the_database_costs_no_vote(healthy: Path, tmp_path: Path) -> None:
    before, directory = Path(shutil.copytree(healthy, tmp_path / "before")), tmp_path / "copy"
    set_format = "UPDATE meta SET value = ?, checksum = ? WHERE name = 'format'"
    with closing(sqlite3.connect(before / FILE, isolation_level=None)) as shell:
        shell.execute(set_format, (11, text_checksum("format", 11)))
        shutil.copytree(before, directory)
    with pytest.raises(DataDirError, match="has format 11"):
        Store(directory)
    with closing(sqlite3.connect(directory / FILE, isolation_level=None)) as shell:
        shell.execute(set_format, (FORMAT, text_checksum("format", FORMAT)))
    assert load(directory).hard == HARD


def test_a_corrupt_lock_file_is_rewritten(healthy: Path, tmp_path: Path) -> None:
    directory = Path(shutil.copytree(healthy, tmp_path / "copy"))
    (directory / "lock").write_bytes(b'{"pid":1,"boot":"\xff"}')
    assert load(directory).hard == HARD


@pytest.mark.parametrize("place", [10, 200], ids=["header", "first frame"])
def test_a_database_that_only_seems_blank_has_lost_its_commits(tmp_path: Path, place: int) -> None:
    directory = tmp_path / "copy"
    directory.mkdir()
    with closing(Store(tmp_path / "running")) as store:
        store.load()
        for version in range(1, 21):
            store.commit([SaveEntries(puts(version, 1))])
        for name in (FILE, LOG):
            shutil.copy(tmp_path / "running" / name, directory)
    damaged = bytearray((directory / LOG).read_bytes())
    damaged[place] ^= 1
    (directory / LOG).write_bytes(damaged)
    assert load(directory).hard.lost_commits


def test_an_empty_log_beside_an_empty_watermark_costs_the_vote(healthy: Path, tmp_path: Path) -> None:
    directory = after_power_cut(Path(shutil.copytree(healthy, tmp_path / "copy")))
    for name in (LOG, "watermark"):
        (directory / name).write_bytes(b"")
    assert load(directory).hard.lost_commits


@pytest.mark.parametrize("name", [LOG, "watermark"])
def test_after_a_scrub_a_quiet_store_can_do_without_its_log_or_its_watermark(tmp_path: Path, name: str) -> None:
    with closing(Store(tmp_path / "running")) as store:
        store.load()
        store.commit([SaveState(HARD), SaveEntries(puts(1, 5))])
        (tmp_path / "running" / "watermark").unlink()
        store.renew_side_files()
        directory = Path(shutil.copytree(tmp_path / "running", tmp_path / "copy"))
    (directory / name).write_bytes((directory / name).read_bytes()[:100])
    assert load(directory) == Image(HARD, {}, puts(1, 5))


def test_without_syncs_a_hole_in_the_log_is_no_damage_but_an_empty_database_is(tmp_path: Path, monkeypatch) -> None:
    with monkeypatch.context() as earlier_boot:
        read_text = Path.read_text
        earlier_boot.setattr(Path, "read_text", lambda path, **how: read_text(path, **how).replace("-", "+"))
        store = Store(tmp_path / "running", synchronous="NORMAL")
    with closing(store):
        store.load()
        for version in range(1, 11):
            store.commit([SaveState(HARD), SaveEntries(puts(version, 1))])
        holed, emptied = (Path(shutil.copytree(tmp_path / "running", tmp_path / name)) for name in "ab")
    with (holed / LOG).open("r+b") as log:
        log.seek(8 * 4096)
        log.write(bytes(4096))
    assert load(holed).hard == HARD
    for name in (FILE, LOG):
        (emptied / name).write_bytes(b"")
    with pytest.raises(StoreDamaged, match="it had data"):
        load(emptied)


@pytest.mark.parametrize("content", [b"", bytes(8192)], ids=["emptied", "zeroed"])
def test_the_lock_of_an_earlier_release_shows_that_its_database_had_data(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "lock").write_text('{"pid":1,"boot":"b","unchecked":null}')
    (tmp_path / FILE).write_bytes(content)
    for _ in range(2):
        with pytest.raises(StoreDamaged):
            Store(tmp_path)
