"""The log and its compaction, against a naive model that keeps every entry and recomputes everything from scratch."""

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from retinue.core.compaction import Compaction
from retinue.core.entries import Change, Configuration, Entry, HardState, Image, Kind, Row, Slice, cut_slices
from retinue.core.events import DropLog, Install, SaveEntries, SaveSlice, SaveState
from retinue.core.keyspace.collection import HASH
from retinue.core.log import Log
from retinue.lab.simulator.disk import SimulatedDisk
from tests.core.parts import batch, config, delete, member_image, noop, only, put, value

KEYS = ["a", "ab", "b", "c"]
IDS = ["", "", "x", "y", "z"]

puts = st.builds(Change, st.just(Kind.PUT), st.sampled_from(KEYS), st.binary(max_size=2), st.integers(0, 1))
deletes = st.builds(Change, st.just(Kind.DELETE), st.sampled_from(KEYS))
batches = st.lists(puts | deletes, min_size=1, max_size=3).map(lambda parts: batch(0, 0, *parts).change)
others = st.just(noop(0, 0).change) | st.builds(lambda quorum: config(0, 0, quorum).change, st.integers(0, 5))
contents = st.tuples(puts | deletes | batches | others, st.sampled_from(IDS))


class NaiveLog:
    """A reference model: every entry that was accepted and not undone. Each query scans all of them."""

    def __init__(self) -> None:
        self.entries: dict[int, Entry] = {}
        self.trusted = 0

    def newest(self, key: str, visible: set[int]) -> Row | None:
        for version in sorted(visible, reverse=True):
            row = self.entries[version].rows().get(key)
            if row is not None:
                return None if row.deleted else row
        return None

    def touching(self, key: str) -> list[int]:
        return [v for v, entry in sorted(self.entries.items()) if v > self.trusted and key in entry.contents()]

    def chain(self) -> int:
        chain = 0
        for version in range(1, self.trusted + 1):
            chain = self.entries[version].checksum(chain)
        return chain


def alive(row: Row | None) -> tuple[int, bytes, int] | None:
    """The part of a row that is equal on all disks: a checkpoint drops the accept epoch, unused below the prefix."""
    return None if row is None or row.deleted else (row.version, row.value, row.encoding)


class LogModel(RuleBasedStateMachine):
    """Entries come in any order, are replaced, undone, trusted, compacted, reloaded and replaced by a snapshot."""

    @initialize(retention=st.integers(0, 6), log_bytes=st.sampled_from([0, 200, 800]), size=st.integers(1, 300))
    def begin(self, retention: int, log_bytes: int, size: int) -> None:
        self.limits = (retention, log_bytes, size)
        self.disk = SimulatedDisk("d.1")
        self.naive = NaiveLog()
        self.start()

    def start(self) -> None:
        self.log = Log(self.disk.load())
        self.compaction = Compaction(self.log, *self.limits)

    def put_in(self, version: int, epoch: int, content: tuple[Change, str]) -> None:
        change, request_id = content
        trusted = {entry.request_id for entry in self.naive.entries.values() if entry.version <= self.naive.trusted}
        if request_id in trusted:  # no leader gives a second version to an id that is decided
            request_id = ""
        entry = change.at(version, epoch, request_id)
        self.log.accept(entry)
        self.naive.entries[version] = entry
        self.disk.commit([SaveEntries([entry])])

    @rule(ahead=st.integers(1, 5), epoch=st.integers(1, 4), content=contents)
    def accept(self, ahead: int, epoch: int, content: tuple[Change, str]) -> None:
        self.put_in(self.naive.trusted + ahead, epoch, content)

    @precondition(lambda self: any(v > self.naive.trusted for v in self.naive.entries))
    @rule(data=st.data())
    def drop(self, data: st.DataObject) -> None:
        above = [v for v in self.naive.entries if v > self.naive.trusted]
        gone = data.draw(st.lists(st.sampled_from(above), unique=True))
        self.log.drop(gone)
        self.disk.commit([SaveEntries([], gone)])
        for version in gone:
            del self.naive.entries[version]

    @rule(content=contents, many=st.integers(1, 3))
    def trust(self, content: tuple[Change, str], many: int) -> None:
        for _ in range(many):
            version = self.naive.trusted + 1
            if version not in self.naive.entries:
                self.put_in(version, 1, content)
            assert self.log.trust_next() == self.naive.entries[version]
            self.naive.trusted = version

    @rule(times=st.integers(1, 4))
    def compact(self, times: int) -> None:
        for _ in range(times):
            self.disk.commit([*self.compaction.advance(), self.state()])

    def state(self) -> SaveState:
        log = self.log
        hard = HardState(
            "d.1",
            trusted=log.trusted,
            floor=log.floor,
            chain=log.chain,
            configuration=log.configuration,
            configuration_version=log.configuration_version,
        )
        return SaveState(hard)

    @rule()
    def reload(self) -> None:
        self.disk.commit([self.state()])
        self.start()

    @rule(kept=st.booleans())
    def install_elsewhere(self, kept: bool) -> None:
        """Everything trusted moves to another node, that has trusted less and has other entries above."""
        old, disk = self.log, SimulatedDisk("d.1")
        log = Log(Image(HardState("e.1"), {}, [put(1, 1, "a"), put(old.trusted + 1, 1, "a", b"gone")]))
        log.drop([old.trusted + 1])
        above = [entry for version, entry in sorted(old.above.items()) if kept]
        for entry in above:
            log.accept(entry)
        slices = [*old.state().cut(self.limits[2])]
        log.install(old.trusted, old.chain, slices)
        log.configuration, log.configuration_version = old.configuration, old.configuration_version
        disk.commit([SaveEntries(above), Install(old.trusted, slices)])
        self.naive.entries = {v: e for v, e in self.naive.entries.items() if kept or v <= self.naive.trusted}
        self.log, self.disk = log, disk
        self.compaction = Compaction(log, *self.limits)

    # --- invariants ---

    @invariant()
    def same_prefix(self) -> None:
        assert self.log.trusted == self.naive.trusted
        assert self.log.chain == self.naive.chain()
        assert self.log.last == max([self.naive.trusted, *self.naive.entries])
        assert self.log.above == {v: e for v, e in self.naive.entries.items() if v > self.naive.trusted}

    @invariant()
    def same_newest_rows(self) -> None:
        trusted = {version for version in self.naive.entries if version <= self.naive.trusted}
        above = set(self.naive.entries) - trusted
        odd = {version for version in above if version % 2}
        for key in KEYS:
            assert alive(self.log.newest(key)) == alive(self.naive.newest(key, trusted | above))
            assert alive(self.log.newest_in(key, odd)) == alive(self.naive.newest(key, trusted | odd))
            touched = self.naive.touching(key)
            assert self.log.undecided(key, odd) == any(not version % 2 for version in touched)
            assert self.log.versions_of.get(key, []) == touched

    @invariant()
    def same_keys_in_order(self) -> None:
        trusted = {version for version in self.naive.entries if version <= self.naive.trusted}
        keys = [key for key in KEYS if self.naive.newest(key, trusted)]
        for prefix in ("", "a", "b", "zz"):
            for after in (None, "", "a", "b"):
                wanted = [k for k in keys if k.startswith(prefix) and (after is None or k > after)]
                assert [*self.log.rows.sorted_keys(prefix, after)] == wanted

    @invariant()
    def request_ids_are_known_for_the_retention(self) -> None:
        for entry in self.naive.entries.values():
            known = self.log.request(entry.request_id)
            if entry.request_id and entry.version > self.naive.trusted - self.limits[0]:
                assert known is not None
            if known is not None:
                original = self.naive.entries[known[0]]
                assert (original.request_id, original.change.fingerprint()) == (entry.request_id, known[1])

    @invariant()
    def the_disk_has_every_version_above_the_floor(self) -> None:
        assert self.disk.log.keys() >= {*range(self.log.floor + 1, self.log.trusted + 1)}

    @invariant()
    def same_configuration(self) -> None:
        configs = [v for v, e in self.naive.entries.items() if e.kind == Kind.CONFIG and v <= self.naive.trusted]
        assert self.log.configuration_version == max(configs, default=0)
        if configs:
            assert self.log.configuration is not None
            assert self.naive.entries[max(configs)].value == config(0, 0, self.log.configuration.write_quorum).value


LogModel.TestCase.settings = settings(
    max_examples=60, stateful_step_count=30, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
TestLogAgainstItsTwin = LogModel.TestCase


def test_a_trusted_version_is_final() -> None:
    log = Log(member_image("d.1", put(1, 1), trusted=1))
    with pytest.raises(AssertionError, match="final"):
        log.accept(put(1, 2))


def test_undoing_an_entry_brings_the_older_value_back() -> None:
    rows = [put(1, 1, value=b"old"), put(2, 1, value=b"new"), put(4, 1, "j")]
    log = Log(member_image("d.1", *rows, trusted=1))
    log.drop([2])
    assert (value(log.newest("k")), log.last) == (b"old", 4)
    log.drop([4])
    assert log.last == 1


# --- request ids ---


def test_undoing_one_of_two_entries_with_a_request_id_leaves_the_other() -> None:
    log = Log(member_image("d.1", put(1, 1, request_id="x"), noop(2, 1), put(3, 2, request_id="x")))
    assert log.request("x") == (3, put(3, 2).change.fingerprint())
    log.drop([3])
    assert log.request("x") == (1, put(1, 1).change.fingerprint())
    log.drop([1])
    assert log.request("x") is None


def test_a_stale_entry_above_does_not_hide_where_a_request_is_trusted() -> None:
    log = Log(member_image("d.1", put(1, 1, request_id="x"), trusted=1))
    log.accept(put(3, 1, request_id="x"))
    assert log.request("x") == log.requests["x"]
    assert log.requests["x"][0] == 1


def test_a_request_id_that_was_given_again_after_the_leader_forgot_it_is_known_at_its_later_version() -> None:
    log = Log(member_image("d.1", put(1, 1, request_id="x"), put(2, 1, request_id="x"), trusted=1))
    log.trust_next()
    log.forget_requests(1)
    assert log.requests["x"][0] == 2
    log.forget_requests(2)
    assert log.requests == {}


# --- batches ---


def test_the_last_change_of_a_batch_that_touches_a_key_counts() -> None:
    twice = batch(1, 1, Change(Kind.PUT, "k", b"1"), Change(Kind.PUT, "k", b"2"))
    log = Log(member_image("d.1", twice))
    before = log.newest("k")
    log.trust_next()
    assert before == log.newest("k") == Row(1, 1, b"2")


@pytest.mark.parametrize("encoding", [0, 1])
@pytest.mark.parametrize("expires_ms", [0, 7])
@pytest.mark.parametrize("content", [b"", b"text", b'\0\x1f"\\', "süß".encode(), b"\xff\x00"])
def test_a_batch_keeps_every_value_as_it_is(content: bytes, expires_ms: int, encoding: int) -> None:
    change = Change(Kind.PUT, "k", content, encoding, expires_ms)
    assert batch(1, 2, change, Change(Kind.DELETE, "gone")).rows() == {
        "k": Row(1, 2, content, encoding, expires_ms),
        "gone": Row(1, 2, b"", deleted=True),
    }


# --- compaction ---


def written(versions: int) -> Log:
    """A log of this many trusted puts of 20 bytes, in turns to two keys."""
    entries = [put(version, 1, f"k{version % 2}", b"x" * 20) for version in range(1, versions + 1)]
    return Log(member_image("d.1", *entries, trusted=versions))


def test_the_log_is_dropped_only_when_all_slices_are_saved() -> None:
    compaction = Compaction(written(10), retention=2, log_bytes=500, slice_bytes=1)
    steps = [compaction.advance() for _ in range(30)]
    saved = [(len(save.slice.rows), save.is_last) for step in steps for save in only(step, SaveSlice)]
    assert saved == [(1, False), (1, False), (0, False), (0, True)]
    floors = [save.floor for step in steps for save in only(step, DropLog)]
    assert only(steps[1], DropLog) == []
    assert floors == sorted(floors)
    assert (len(floors), floors[-1], compaction.horizon) == (7, 7, 8)


def test_a_small_log_is_left_alone() -> None:
    assert Compaction(written(10), retention=0, log_bytes=10_000, slice_bytes=100).advance() == []


def test_no_checkpoint_is_saved_while_it_would_be_larger_than_what_it_replaces() -> None:
    keys = [f"k{number}" for number in range(10)]
    once = [put(version, 1, key, bytes(1000)) for version, key in enumerate(keys, 1)]
    log = Log(member_image("d.1", *once, trusted=10))
    assert log.rows.size_bytes == 10 * 1002
    compaction = Compaction(log, retention=0, log_bytes=500, slice_bytes=100)
    assert compaction.advance() == []
    for version, key in enumerate(keys, 11):
        log.accept(put(version, 1, key, bytes(1000)))
        log.trust_next()
    assert log.rows.size_bytes == 10 * 1002
    assert only(compaction.advance(), SaveSlice)


def test_a_restart_applies_only_the_log_that_the_last_checkpoint_lacks() -> None:
    state = Slice({"k": Row(2, 0, b"v")})
    hard = HardState("d.1", trusted=3)
    log = Log(Image(hard, {}, [put(1, 1), put(2, 1), put(3, 1, "new")], [state], covered=2))
    assert log.rows == {"k": state.rows["k"], "new": Row(3, 1, b"v")}


def test_a_node_in_memory_drops_the_log_without_a_checkpoint() -> None:
    compaction = Compaction(written(10), retention=4, log_bytes=10_000, slice_bytes=0)
    assert [save for _ in range(10) for save in compaction.advance()] == [DropLog(floor) for floor in range(1, 6)]
    assert compaction.horizon == 6  # Its own entry stays.


def test_no_checkpoint_is_saved_while_the_disk_is_low() -> None:
    compaction = Compaction(written(10), retention=2, log_bytes=500, slice_bytes=1)
    assert only(compaction.advance(), SaveSlice)
    assert [compaction.advance(disk_low=True) for _ in range(10)] == [[]] * 10
    assert only(compaction.advance(), SaveSlice)


def test_the_log_that_a_snapshot_needs_is_kept_unless_it_grows_too_large() -> None:
    floors = []
    for log_bytes in (500, 100):
        compaction = Compaction(log := written(10), retention=0, log_bytes=log_bytes, slice_bytes=0)
        for _ in range(20):
            compaction.advance(snapshot_version=3)
        floors.append(log.floor)
    assert floors == [3, 7]


def test_deleting_what_is_not_there_leaves_nothing() -> None:
    log = Log(member_image("d.1", delete(1, 1), trusted=1))
    assert (log.rows, [*log.rows.sorted_keys("", None)]) == ({}, [])


def test_the_configuration_in_force_survives_a_restart() -> None:
    hard = HardState("d.1", trusted=3, configuration=Configuration(4), configuration_version=2)
    log = Log(Image(hard, {}, [config(1, 1, 2), config(2, 1, 4), put(3, 1)]))
    assert (log.configuration, log.configuration_version) == (Configuration(4), 2)


# --- checksums, order ---


def test_replicas_of_a_version_have_one_checksum_in_every_epoch_and_another_for_other_content() -> None:
    assert put(1, 1).checksum() == put(1, 7).checksum()
    others = [put(2, 1), put(1, 1, "k2"), put(1, 1, value=b"w"), delete(1, 1), put(1, 1, request_id="x")]
    others.append(Entry(1, 1, Kind.PUT, "k", b"v", expires_ms=1))
    assert put(1, 1).checksum() not in {other.checksum() for other in others}
    assert put(1, 1).change.fingerprint() != others[-1].change.fingerprint()


def test_trusted_keys_are_listed_and_scanned_with_a_prefix() -> None:
    log = Log(member_image("d.1", put(1, 1, "a"), put(2, 1, "ab"), put(3, 1, "b"), trusted=3))
    assert [*log.rows.sorted_keys("a", None)] == ["a", "ab"]
    assert [*log.rows.sorted_keys("a", "a")] == ["ab"]
    following, found = log.rows.page(0, 10)
    assert (following, sorted(found)) == (0, ["a", "ab", "b"])
    assert [*log.rows.sorted_keys()] == ["a", "ab", "b"]


def test_slices_are_cut_by_their_size() -> None:
    state = Slice({key: Row(1, 1, b"x" * 20) for key in "abc"}, {"id": (1, 2)})
    assert [*state.cut(1)] == [*(Slice({key: state.rows[key]}) for key in "abc"), Slice({}, {"id": (1, 2)}), Slice()]
    assert [*state.cut(1000)] == [state]


def test_chunks_of_one_key_never_share_a_slice() -> None:
    chunks = [Row(1, 1, patch, HASH) for patch in (b"first", b"second")]
    assert [*cut_slices([("k", row) for row in chunks], {}, 1000)] == [Slice({"k": row}) for row in chunks]


def test_a_listener_gets_an_entry_once_it_is_trusted() -> None:
    log, seen = Log(member_image("f2.1", put(1, 1), put(2, 1))), []
    log.on_trusted = lambda entry: seen.append((entry, log.trusted))
    log.trust_next()
    assert seen == [(put(1, 1), 1)]
