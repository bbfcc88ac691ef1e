"""Power-loss tests: every commit that returned is durable, and none is partial.

The disk is an in-memory SQLite VFS (through apsw). At a power cut each unsynced write is kept, dropped or torn, as the
seed decides. The store under test is the real one; only its connection is replaced.
"""

import random
import sqlite3
import uuid
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from retinue.core.entries import Change, Entry, HardState, Image, Kind, Row, Slice, merge_changes
from retinue.core.events import Save, SaveEntries, SaveEpoch, SaveSlice, SaveState
from retinue.errors import DiskFull, SyncFailed
from retinue.lab.simulator.disk import SimulatedDisk
from retinue.node.storage.directory import SqliteConnection
from retinue.node.storage.store import Store
from tests.selection import campaign_seeds

SECTOR_BYTES = 512
NEVER = 1 << 60


class PowerCut(apsw.IOError):
    """The disk has lost power."""


class DiskFile:
    """One file: its synced contents, its visible contents, and the changes between the two."""

    def __init__(self) -> None:
        self.synced = b""
        self.seen = bytearray()
        self.capacity_bytes = NEVER
        self.unsynced: list[tuple[int, bytes | None]] = []  # (offset, data), or (size, None) for a truncation

    def change(self, offset: int, data: bytes | None) -> None:
        self.unsynced.append((offset, data))
        _change(self.seen, offset, data)

    def lose_power(self, rng: random.Random) -> None:
        content = bytearray(self.synced)
        keep_chance = rng.choice([0.0, 0.5, 1.0])
        for offset, data in self.unsynced:
            fate = "kept" if rng.random() < keep_chance else rng.choice(["dropped", "torn"])
            if fate == "kept" or (fate == "torn" and data is None):
                _change(content, offset, data)
            elif fate == "torn" and data is not None:
                for start in range(0, len(data), SECTOR_BYTES):
                    if rng.random() < 0.5:
                        _change(content, offset + start, data[start : start + SECTOR_BYTES])
        self.seen, self.synced, self.unsynced = content, bytes(content), []


def _change(content: bytearray, offset: int, data: bytes | None) -> None:
    if data is None:
        del content[offset:]
        return
    content.extend(bytes(max(0, offset - len(content))))
    content[offset : offset + len(data)] = data


class Disk(apsw.VFS):
    """An in-memory VFS. It loses power after `strength` more writes and syncs, until `reboot`."""

    def __init__(self) -> None:
        self.name = f"disk-{uuid.uuid4().hex}"
        self.files: dict[str, DiskFile] = {}
        self.strength = NEVER
        self.touched = 0
        super().__init__(self.name, "")

    def touch(self) -> None:
        self.touched += 1
        self.strength -= 1
        if self.strength < 0:
            raise PowerCut("the power is gone")

    def reboot(self, rng: random.Random) -> Disk:
        """A new disk with the contents that survive a power cut."""
        after = Disk()
        for name, file in self.files.items():
            file.lose_power(rng)
            after.files[name] = file
        self.files = {}
        return after

    def copy_to(self, directory: Path) -> Path:
        """Make real files of what a power cut has left."""
        directory.mkdir(parents=True)
        for name, file in self.files.items():
            (directory / Path(name).name).write_bytes(file.synced)
        return directory

    def connect(self, path: str) -> SqliteConnection:
        return Adapter(apsw.Connection(path, vfs=self.name))

    def xOpen(self, name: object, flags: list[int]) -> OpenFile:  # type: ignore[override] # noqa: N802 - as apsw calls it
        path = name.filename() if isinstance(name, apsw.URIFilename) else str(name)
        return OpenFile(self, self.files.setdefault(path, DiskFile()))

    def xDelete(self, name: str, sync_directory: bool) -> None:  # noqa: N802
        self.touch()
        self.files.pop(name, None)

    def xAccess(self, name: str, flags: int) -> bool:  # noqa: N802
        return name in self.files

    def xFullPathname(self, name: str) -> str:  # noqa: N802
        return name


class OpenFile:
    """The VFS file interface."""

    def __init__(self, disk: Disk, file: DiskFile) -> None:
        self.disk = disk
        self.file = file

    def xRead(self, amount: int, offset: int) -> bytes:  # noqa: N802
        return bytes(self.file.seen[offset : offset + amount])

    def xWrite(self, data: bytes, offset: int) -> None:  # noqa: N802
        self.disk.touch()
        if offset + len(data) > self.file.capacity_bytes:
            raise apsw.FullError("no space left")
        self.file.change(offset, bytes(data))

    def xTruncate(self, size: int) -> None:  # noqa: N802
        self.disk.touch()
        self.file.change(size, None)

    def xSync(self, flags: int) -> None:  # noqa: N802
        self.disk.touch()
        self.file.synced, self.file.unsynced = bytes(self.file.seen), []

    def xFileSize(self) -> int:  # noqa: N802
        return len(self.file.seen)

    def xClose(self) -> None:  # noqa: N802
        pass

    def xLock(self, level: int) -> None:  # noqa: N802
        pass

    def xUnlock(self, level: int) -> None:  # noqa: N802
        pass

    def xCheckReservedLock(self) -> bool:  # noqa: N802
        return False

    def xFileControl(self, op: int, pointer: int) -> bool:  # noqa: N802
        return False

    def xSectorSize(self) -> int:  # noqa: N802
        return SECTOR_BYTES

    def xDeviceCharacteristics(self) -> int:  # noqa: N802
        return apsw.SQLITE_IOCAP_POWERSAFE_OVERWRITE


class Rows:
    """The rows of a statement, all read: an error then comes from `execute`, where it is translated."""

    def __init__(self, rows: list[tuple[object, ...]]) -> None:
        self._rows = iter(rows)

    def __iter__(self) -> Iterator[tuple[object, ...]]:
        return self._rows

    def fetchone(self) -> tuple[object, ...] | None:
        return next(self._rows, None)

    def close(self) -> None:
        pass


class Adapter:
    """Adapts an apsw connection to the interface of `sqlite3`."""

    def __init__(self, db: apsw.Connection) -> None:
        self._db = db
        # A VFS in Python has no shared memory, which a write-ahead log needs unless one process has the file alone.
        self.execute("PRAGMA locking_mode=EXCLUSIVE")

    @property
    def in_transaction(self) -> bool:
        return self._db.in_transaction

    def execute(self, sql: str, parameters: Sequence[object] = (), /) -> Rows:
        try:
            return Rows(self._db.execute(sql, tuple(parameters)).fetchall())
        except apsw.Error as error:
            raise _as_sqlite3(error) from error

    def executemany(self, sql: str, parameters: Iterable[Sequence[object]], /) -> None:
        try:
            self._db.executemany(sql, parameters)
        except apsw.Error as error:
            raise _as_sqlite3(error) from error

    def cursor(self) -> Adapter:
        return self

    def close(self) -> None:
        self._db.close()


def _as_sqlite3(error: apsw.Error) -> sqlite3.Error:
    translated = sqlite3.OperationalError(str(error))
    if isinstance(error, PowerCut):
        translated.sqlite_errorcode = sqlite3.SQLITE_IOERR
    elif isinstance(error, apsw.FullError):
        translated.sqlite_errorcode = sqlite3.SQLITE_FULL
    return translated


def work(store: Store, rng: random.Random, image: Image) -> Iterator[Image]:
    """Make one commit after another; before each, yield the state that it will leave behind."""
    disk = SimulatedDisk(image.hard.node_id)
    disk.hard, disk.epochs, disk.slices, disk.covered = image.hard, dict(image.epochs), [*image.slices], image.covered
    disk.log = {entry.version: entry for entry in image.entries}
    for number in range(1, 40):
        newest = max(disk.log, default=0)
        if rng.random() < 0.5:  # as under load: one entry, which may follow others that overtook it
            saves: list[Save] = [SaveEntries([_entry(rng.randrange(max(1, newest - 5), newest + 4), number, rng)])]
        else:
            versions = [newest + 1 + step for step in range(rng.choice([1, 5, 12, 20]))]
            removed = [newest] if disk.log and rng.random() < 0.2 else []
            hard = HardState(image.hard.node_id, name="leader", promised=disk.hard.promised + 1)
            part = Slice({"k": Row(number, 0, rng.randbytes(rng.choice([10, 5000])))})
            saves = [
                SaveEntries([_entry(version, number, rng) for version in versions], removed),
                SaveEpoch(hard.promised, newest + 1),
                SaveSlice(number, part, is_last=rng.random() < 0.3),
                SaveState(hard),
            ]
        disk.commit(saves)
        yield disk.as_of_now().load()
        store.commit(saves)


def _entry(version: int, epoch: int, rng: random.Random) -> Entry:
    value = rng.randbytes(rng.choice([0, 10, 100, 5000, 300_000]))
    if rng.random() < 0.3:
        changes = [Change(Kind.PUT, f"k{part}", value[: 10 * part]) for part in range(rng.randrange(1, 5))]
        return merge_changes(changes).at(version, epoch)
    return Entry(version, epoch, Kind.PUT, f"key{version}", value)


def crash_twice(directory: Path, seed: int, synchronous: str) -> tuple[int, int]:
    """Run until a power cut and check the store, twice. Counts the cuts that hit an open commit, and that lost one."""
    rng = random.Random(seed)
    disk = Disk()
    durable: Image | None = None
    torn = lost = 0
    for life in range(2):
        disk.strength = rng.choice([rng.randrange(1, 60), rng.randrange(1, 3000)])
        possible = [durable]
        store = None
        try:
            store = Store(directory, synchronous=synchronous, connect=disk.connect)
            durable = store.load()
            possible = [durable]
            for state in work(store, rng, durable):
                possible = [durable, state]
                durable = state
            possible = [durable]
        except SyncFailed:
            torn += len(possible) == 2
        disk.strength = 0
        if store is not None:
            store.close()
        disk = disk.reboot(rng)
        with closing(Store(disk.copy_to(directory / f"cut{life}"), synchronous="OFF")) as real:
            real.load()
            assert not (real.opened.lost_commits and synchronous == "FULL"), "a torn end was taken for damage"
        with closing(Store(directory, connect=disk.connect)) as after:
            found = after.load()
        lost += possible != [None] and found not in possible
        durable = found
    return torn, lost


def campaign(directory: Path, seeds: range, synchronous: str) -> tuple[int, int, list[int]]:
    """How many cuts met an open commit, how many lost something, and the seeds that did."""
    torn = lost = 0
    failing_seeds = []
    for seed in seeds:
        torn_here, lost_here = crash_twice(directory / str(seed), seed, synchronous)
        torn += torn_here
        lost += lost_here
        if lost_here:
            failing_seeds.append(seed)
    return torn, lost, failing_seeds


@pytest.mark.parametrize("seeds", [range(20), *campaign_seeds(20, 40, 40)], ids=str)
def test_no_power_cut_loses_a_commit_that_returned(tmp_path: Path, seeds: range) -> None:
    torn, _, failing_seeds = campaign(tmp_path, seeds, "FULL")
    assert failing_seeds == []
    assert torn > len(seeds) / 2


@pytest.mark.slow
def test_the_same_cuts_do_lose_commits_without_a_sync_each(tmp_path: Path) -> None:
    _, lost, _ = campaign(tmp_path, range(100, 120), "NORMAL")
    assert lost > 5


def test_after_a_failed_sync_the_store_touches_nothing_any_more(tmp_path: Path) -> None:
    disk = Disk()
    store = Store(tmp_path, connect=disk.connect)
    store.load()
    disk.strength = 1
    with pytest.raises(SyncFailed, match="the node stops"):
        store.commit([SaveEntries([Entry(1, 1, Kind.PUT, "a", b"1")])])
    disk.strength = NEVER
    touched = disk.touched
    with pytest.raises(SyncFailed, match="start the node again"):
        store.commit([SaveEntries([Entry(2, 1, Kind.PUT, "b", b"2")])])
    store.close()
    assert disk.touched == touched
    with closing(Store(tmp_path, connect=disk.reboot(random.Random(1)).connect)) as after:
        assert after.load().entries in ([], [Entry(1, 1, Kind.PUT, "a", b"1")])


def test_a_sync_that_fails_in_a_checkpoint_stops_the_store(tmp_path: Path) -> None:
    disk = Disk()
    store = Store(tmp_path, connect=disk.connect)
    store.load()
    large = [Entry(version, 1, Kind.PUT, f"k{version}", bytes(1 << 20)) for version in (1, 2, 3)]
    store.commit([SaveEntries(large[:1])])
    pages_per_entry = (1 << 20) // 4096
    disk.strength = 2 * (2 * pages_per_entry) + pages_per_entry  # A frame is two writes; then half of the checkpoint.
    with pytest.raises(SyncFailed):
        store.commit([SaveEntries(large[1:])])
    store.close()
    with closing(Store(tmp_path, connect=disk.reboot(random.Random(1)).connect)) as after:
        assert after.load().entries == large


def test_a_checkpoint_without_space_fails_no_commit(tmp_path: Path) -> None:
    disk = Disk()
    large = [Entry(version, 1, Kind.PUT, f"k{version}", bytes(1 << 20)) for version in range(1, 7)]
    with closing(Store(tmp_path, connect=disk.connect)) as store:
        store.load()
        database = disk.files[str(tmp_path / "retinue.db")]
        database.capacity_bytes = len(database.seen)
        store.commit([SaveEntries(large[:3])])
        assert len(database.seen) == database.capacity_bytes
        disk.files[str(tmp_path / "retinue.db-wal")].capacity_bytes = 4 << 20
        with pytest.raises(DiskFull):
            store.commit([SaveEntries(large[3:])])
        for file in disk.files.values():
            file.capacity_bytes = NEVER
        store.commit([SaveEntries(large[3:])])
        assert len(database.seen) > 6 << 20
    with closing(Store(tmp_path, connect=disk.connect)) as after:
        assert after.load().entries == large
