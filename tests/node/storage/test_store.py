"""The store: round trips on disk and in memory, also across restarts."""

import shutil
import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from retinue.core.entries import Change, Configuration, Encoding, Entry, HardState, Image, Kind, Row, Slice
from retinue.core.events import DropLog, Install, Save, SaveEntries, SaveEpoch, SaveSlice, SaveState
from retinue.lab.simulator.disk import SimulatedDisk
from retinue.node.storage.memory import AnyStore, MemoryStore
from retinue.node.storage.store import Store
from retinue.node.storage.tables import OLD_SLICES
from tests.node.storage.samples import batch, numbers, parts, put, state
from tests.selection import IS_LONG


@pytest.fixture(params=["file", "memory"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[AnyStore]:
    chosen: AnyStore = MemoryStore() if request.param == "memory" else Store(tmp_path / "data")
    with closing(chosen) as opened:
        opened.load()
        yield opened


def test_a_fresh_store_has_a_random_node_id_and_nothing_else(store: AnyStore) -> None:
    image = store.load()
    assert len(image.hard.node_id) == 32
    assert image == Image(HardState(node_id=image.hard.node_id), {}, [])
    assert store.opened.fresh
    assert MemoryStore().load().hard.node_id != image.hard.node_id


def test_one_commit_carries_entries_state_and_epoch(store: AnyStore) -> None:
    entries = [
        put(1, "color", b"blue", request_id="r-1"),
        Entry(2, 1, Kind.PUT, "count", b"7", Encoding.JSON),
        Entry(3, 1, Kind.DELETE, "color"),
        Entry(4, 1, Kind.NOOP),
        Entry(5, 1, Kind.CONFIG, "", b'{"write_quorum":3}'),
        batch(6, *parts(3), Change(Kind.DELETE, "count"), Change(Kind.PUT, "brief", expires_ms=1), request_id="r-2"),
        Entry(7, 1, Kind.PUT, "session", b"s", expires_ms=1_800_000_000_000),
    ]
    hard = HardState(
        "n",
        name="leader",
        cluster_id="c",
        promised=7,
        trusted=4,
        chain=99,
        configuration=Configuration(3, {"leader": "n"}),
        configuration_version=5,
        voter=True,
        bootstrapped=True,
        first_node_ids={"leader": "n"},
    )
    store.commit([SaveEntries(entries), SaveEpoch(1, 1), SaveEpoch(7, 6), SaveState(hard)])
    assert store.load() == Image(hard, {1: 1, 7: 6}, entries)


def test_the_record_of_an_epoch_stays(store: AnyStore) -> None:
    store.commit([SaveEpoch(1, 5)])
    store.commit([SaveEpoch(1, 9), SaveEpoch(2, 9)])
    assert store.load().epochs == {1: 5, 2: 9}


def test_versions_arrive_in_any_order_and_can_be_replaced_and_removed(store: AnyStore) -> None:
    store.commit([SaveEntries([put(9, "i"), put(3, "c")])])
    store.commit([SaveEntries([put(5, "e"), batch(4, *parts(2)), put(3, "later")], removed=[9])])
    assert store.load().entries == [put(3, "later"), batch(4, *parts(2)), put(5, "e")]


def test_read_range_ends_at_a_hole_and_at_the_byte_limit(store: AnyStore) -> None:
    entries = [put(1, "a"), batch(2, *parts(3)), put(3, "c", bytes(1000)), put(5, "e")]
    store.commit([SaveEntries(entries)])
    assert store.read_range(0, 9, 1 << 20) == entries[:3]
    assert store.read_range(0, 2, 1 << 20) == entries[:2]
    assert store.read_range(0, 9, 1) == entries[:1]
    assert store.read_range(2, 9, 1) == entries[2:3]
    assert store.read_range(3, 9, 1 << 20) == []
    assert store.read_range(9, 20, 1 << 20) == []


def test_metadata_values(store: AnyStore) -> None:
    assert store.get_meta("addresses") is None
    store.set_meta("addresses", "one")
    store.set_meta("addresses", "two")
    assert store.get_meta("addresses") == "two"


def test_close_may_be_called_twice(store: AnyStore) -> None:
    store.close()
    store.close()


# --- checkpoints ---


def test_a_complete_checkpoint_replaces_those_before_it(tmp_path: Path) -> None:
    first, second, last = state(3, a=b"1"), state(3, b=b"\xff"), state(5, a=b"2")
    with closing(Store(tmp_path)) as store:
        store.load()
        store.commit([SaveEntries(numbers(6)), SaveSlice(3, first, False), SaveSlice(3, second, True)])
        store.commit([DropLog(3), SaveSlice(5, last, False), SaveState(HardState("n", trusted=5, floor=3))])
        assert store.load().slices == [first, second, last], "an unfinished checkpoint counts beside the complete one"
        assert [entry.version for entry in store.load().entries] == [4, 5, 6]
    with closing(Store(tmp_path)) as store:
        assert store.load().slices == [first, second, last]
        store.commit([SaveSlice(6, last, False), SaveSlice(6, Slice(), True), DropLog(5)])
        store.commit([SaveState(HardState("n", trusted=5, floor=5))])
        assert store.load().slices == [last, Slice()]


def test_old_slices_are_deleted_a_few_at_a_time(tmp_path: Path) -> None:
    def kept() -> int:
        with closing(sqlite3.connect(tmp_path / "retinue.db")) as db:
            return int(db.execute("SELECT count(*) FROM slices").fetchone()[0])

    with closing(Store(tmp_path)) as store:
        store.load()
        store.commit([SaveSlice(1, Slice(), False) for _ in range(OLD_SLICES + 2)])
        store.commit([SaveSlice(1, Slice(), True), SaveSlice(1, Slice(), True)])
        left = [kept()]
        while len(left) < 4:
            store.commit([DropLog(1)])
            left.append(kept())
    assert left == [OLD_SLICES + 2, 2, 1, 1]


# --- against a model ---

VERSIONS = st.integers(100, 140)
KEYS = st.sampled_from(["a", "b", "c"])
VALUES = st.sampled_from([b"", b"x", b"\xff", b"\0", "\u00e4".encode()])
CHANGES = st.builds(Change, st.sampled_from([int(Kind.PUT), int(Kind.DELETE)]), KEYS, VALUES, st.sampled_from([0, 1]))
SINGLES = st.builds(Entry, VERSIONS, st.integers(1, 3), st.sampled_from([0, 1, 2]), KEYS, VALUES, st.just(0), KEYS)
BATCHES = st.builds(
    lambda version, epoch, changes: batch(version, *changes, epoch=epoch),
    VERSIONS,
    st.integers(1, 3),
    st.lists(CHANGES, min_size=1, max_size=4),
)
ENTRIES = st.lists(SINGLES | BATCHES, max_size=6, unique_by=lambda entry: entry.version)
OLD = st.integers(1, 99)
ROWS = st.builds(Row, OLD, st.just(0), VALUES, st.sampled_from([0, 1]), st.sampled_from([0, 1 << 62]))
SLICES = st.builds(Slice, st.dictionaries(KEYS, ROWS), st.dictionaries(KEYS, st.tuples(OLD, OLD)))


class AgainstASimulatedDisk(RuleBasedStateMachine):
    """The store does what the disk of the simulator does."""

    @initialize()
    def create(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="retinue-store-"))
        self.restarts = self.floor = 0
        self.store = Store(self.directory / "0", synchronous="OFF")
        self.model = SimulatedDisk(self.store.load().hard.node_id)

    def commit(self, *saves: Save) -> None:
        self.store.commit(saves)
        self.model.commit(saves)

    @rule(entries=ENTRIES, removed=st.lists(VERSIONS, max_size=2), promised=st.integers(0, 9))
    def save(self, entries: list[Entry], removed: list[int], promised: int) -> None:
        kept = [entry for entry in entries if entry.version > self.floor]
        self.commit(SaveEntries(kept, removed), SaveState(HardState("n", promised=promised)))

    @rule(entry=SINGLES | BATCHES)
    def save_one(self, entry: Entry) -> None:
        if entry.version > self.floor:
            self.commit(SaveEntries([entry]))

    @rule(floor=VERSIONS)
    def drop(self, floor: int) -> None:
        self.commit(DropLog(floor))
        self.floor = max(self.floor, floor)

    @rule(part=SLICES, is_last=st.booleans())
    def save_slice(self, part: Slice, is_last: bool) -> None:
        self.commit(SaveSlice(99, part, is_last))

    @rule(trusted=VERSIONS, slices=st.lists(SLICES, min_size=1, max_size=3))
    def install(self, trusted: int, slices: list[Slice]) -> None:
        self.commit(Install(trusted, slices))
        self.floor = max(self.floor, trusted)

    @rule(clean=st.booleans())
    def restart(self, clean: bool) -> None:
        before = self.directory / str(self.restarts)
        self.restarts += 1
        after = self.directory / str(self.restarts)
        if clean:
            self.store.close()
        shutil.copytree(before, after)
        self.store.close()
        self.store = Store(after, synchronous="OFF")
        assert self.store.load() == self.model.load()
        assert self.store.opened.clean == clean

    @rule(after=VERSIONS, upto=VERSIONS)
    def read(self, after: int, upto: int) -> None:
        assert self.store.read_range(after, upto, 1 << 20) == self.model.read_range(after, upto, 1 << 20)

    @invariant()
    def views_match_the_model(self) -> None:
        image = self.model.as_of_now().load()
        newest: dict[str, Row] = {}
        rows = [item for part in image.slices for item in part.rows.items()]
        for key, row in [*rows, *(item for entry in image.entries for item in entry.rows().items())]:
            if key not in newest or row.version > newest[key].version:
                newest[key] = row
        with closing(sqlite3.connect(self.directory / str(self.restarts) / "retinue.db")) as db:
            shown = [key for (key,) in db.execute("SELECT key FROM kvstore")]
            logged = [version for (version,) in db.execute("SELECT DISTINCT version FROM log")]
        assert shown == sorted(key for key, row in newest.items() if not row.deleted)
        assert logged == [entry.version for entry in image.entries]

    def teardown(self) -> None:
        self.store.close()
        shutil.rmtree(self.directory)


TestAgainstASimulatedDisk = AgainstASimulatedDisk.TestCase
TestAgainstASimulatedDisk.settings = settings(
    max_examples=40 if IS_LONG else 15,
    stateful_step_count=20,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)


@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.lists(st.tuples(st.text(max_size=8), st.binary(max_size=40), st.text(max_size=4)), min_size=1, max_size=6))
def test_any_key_and_any_value_round_trip(tmp_path: Path, rows: list[tuple[str, bytes, str]]) -> None:
    entries = [put(1 + index, key, value, request_id=name) for index, (key, value, name) in enumerate(rows)]
    several = batch(99, *(Change(Kind.PUT, key, value, Encoding.JSON) for key, value, _ in rows))
    part = Slice({key: Row(1, 0, value) for key, value, _ in rows}, {name: (1, 2) for *_, name in rows})
    shutil.rmtree(tmp_path / "data", ignore_errors=True)
    with closing(Store(tmp_path / "data", synchronous="OFF")) as store:
        store.commit([SaveEntries([*entries, several]), SaveSlice(1, part, True)])
        image = store.load()
    assert (image.entries, image.slices) == ([*entries, several], [part])
