"""What a salvage saves and doubts after each kind of damage."""

import errno
import json
import os
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from retinue.core.entries import Change, Configuration, HardState, Kind, Row, Slice
from retinue.core.events import Install, SaveEntries, SaveEpoch, SaveState
from retinue.core.keyspace.collection import HASH, encode_patch
from retinue.errors import DataDirError
from retinue.node.storage.store import Store
from retinue.node.storage.wal import FRAME_HEADER_BYTES
from tests.collection_rows import patch_row
from tests.releases.recorded import FORMAT_3, RELEASES, unpack
from tests.server.backup.salvage.histories import Commits, keys_after
from tests.server.backup.salvage.stores import DATABASE, WAL, WATERMARK, Files, files_in, overwritten, salvaged, stored


def put(key: str, value: bytes = b"value") -> Change:
    return Change(Kind.PUT, key, value)


def hset(key: str, field: bytes, *, is_fresh: bool = False) -> Change:
    return Change(Kind.PUT, key, encode_patch((is_fresh, {field: b""})), HASH)


def state(trusted: int = 0, floor: int = 0, epoch: int = 1, cluster_id: str = "c" * 32) -> SaveState:
    return SaveState(HardState("node", "leader", 1, cluster_id, epoch, trusted, floor, 0, Configuration(0)))


def log_of(*changes: Change) -> Commits:
    entries = ([SaveEntries([change.at(version, 1)], [])] for version, change in enumerate(changes, 1))
    return [[state(), SaveEpoch(1, 1)], *entries]


def replaced(files: Files, old: bytes, new: bytes) -> Files:
    return {name: content.replace(old, new) for name, content in files.items()}


MANY = log_of(*(put(f"key {number:03}", b"%0200d" % number) for number in range(100)))


def test_the_header_schema_interior_pages_and_state_are_not_needed() -> None:
    *_, files = stored(MANY)
    pages = [files[DATABASE][at : at + 4096] for at in range(0, len(files[DATABASE]), 4096)]
    files[DATABASE] = b"".join(page if page[0] == 13 and b"key 0" in page else bytes(4096) for page in pages)
    report, _ = salvaged(files)
    assert (report.keys, report.keys_in_doubt, report.may_lack_keys, report.cluster_id) == (100, [], False, "c" * 32)


@pytest.mark.parametrize("at", [0, 40 * 4096])
def test_commits_behind_a_bad_block_of_the_wal_are_saved(at: int) -> None:
    _, files, _ = stored(MANY)
    report, _ = salvaged(files | {WAL: overwritten(files[WAL], at, bytes(4096))})
    assert (report.keys, report.keys_in_doubt, report.may_lack_keys) == (100, [], False)


def test_a_lost_or_unknown_end_puts_all_keys_in_doubt() -> None:
    stale, files, _ = stored(MANY, stale_at=61)
    report, saved = salvaged(files | {WAL: stale[WAL]})
    assert (report.version, report.lost_versions, report.keys_in_doubt) == (60, [(61, 100)], sorted(saved))
    report, saved = salvaged(files | {WAL: stale[WAL], WATERMARK: b""})
    assert (report.is_end_known, report.lost_versions, report.keys_in_doubt) == (False, [], sorted(saved))
    assert salvaged(files | {WATERMARK: stale[WATERMARK]})[0].keys_in_doubt == [], "it lags after a power cut"


def test_an_unreadable_sector_costs_only_its_rows(monkeypatch) -> None:
    *_, files = stored(MANY)
    bad, pread = files[DATABASE].index(b"key 040"), os.pread

    def failing(descriptor: int, size: int, offset: int) -> bytes:
        if offset <= bad < offset + size:
            raise OSError(errno.EIO, "Input/output error")
        return pread(descriptor, size, offset)

    monkeypatch.setattr(os, "pread", failing)
    assert 96 <= salvaged(files)[0].keys < 100


def test_a_lost_version_casts_doubt_until_a_key_is_replaced_or_flushed() -> None:
    before = put("old"), put("again"), hset("patched", b"a", is_fresh=True), hset("patched", b"victim")
    after = put("again"), hset("patched", b"c"), hset("fresh", b"d", is_fresh=True)
    report, saved = salvaged(replaced(stored(log_of(*before, *after))[2], b"victim", b"broken"))
    assert (report.lost_versions, report.keys_in_doubt, report.may_lack_keys) == ([(4, 4)], ["old", "patched"], True)
    assert saved["patched"].elements == ((b"a", b""), (b"c", b""))
    report, saved = salvaged(replaced(stored(log_of(*before, Change(Kind.FLUSH, "")))[2], b"victim", b"broken"))
    assert (saved, report.keys_in_doubt, report.may_lack_keys) == ({}, [], False)


def test_one_wrong_byte_casts_doubt_only_on_the_keys_of_its_row() -> None:
    changes = put("a"), put("b", b"victim"), put("b"), put("c"), put("c", b"victim"), put("victim")
    files = replaced(stored(log_of(*changes))[2], b"victim", b"viXtim")
    report, saved = salvaged(files)
    assert (report.keys_in_doubt, report.may_lack_keys) == (["c", "victim"], False)
    assert {key: value.elements for key, value in saved.items()} == dict.fromkeys("abc", (b"value",))
    report, saved = salvaged(files, with_guesses=True)
    assert (report.keys_in_doubt, report.keys, saved["c"].elements) == (["c", "victim"], 4, (b"victim",))


@pytest.mark.parametrize(("text", "in_doubt"), [(b"broken", ["long"]), (b"wictim", ["b", "long"])])
def test_a_damaged_slice_leaves_the_others_certain(text: bytes, in_doubt: list[str]) -> None:
    slices = [
        Slice({"short": patch_row(HASH, {b"a": b""}), "long": patch_row(HASH, {b"a": b""})}),
        Slice({"long": patch_row(HASH, {b"b": b""}), "b": Row(2, 0, b"victim" + bytes(5000))}),
        Slice({"c": Row(3, 0, b"value")}),
    ]
    report, saved = salvaged(replaced(stored([[Install(9, slices), state(9, 9)]])[2], b"victim", text))
    assert (sorted(saved), report.keys_in_doubt) == (["c", "long", "short"], in_doubt)
    assert report.may_lack_keys == (text == b"broken")


@pytest.mark.parametrize("trusted", [0, 3])
@pytest.mark.parametrize("start", [2, 3])
def test_an_old_copy_does_not_stand_in_for_the_lost_entry_that_replaced_it(trusted: int, start: int) -> None:
    entries = [put("a").at(1, 2), put("a", b"victim").at(2, 2), put("c").at(3, 2)]
    commits = [*log_of(put("a"), put("b")), [SaveEntries(entries, []), SaveEpoch(2, start), state(trusted, epoch=2)]]
    report, _ = salvaged(replaced(stored(commits)[1], b"victim", b"broken"))
    assert report.lost_versions == [(2, 2)]


def promise(**fields) -> SaveState:
    """A promise of epoch 2 by a node that trusts only its first entry, `put("a")`."""
    return SaveState(replace(state(1, epoch=2).hard, chain=put("a").at(1, 1).checksum(0), **fields))


UNTRUSTED_TAIL = [*log_of(put("a"), put("a", b"new"), put("b")), [promise()]]
DELETE_TAIL = SaveEntries([], [2, 3])


def test_ghosts_that_a_node_deleted_before_the_first_entry_of_the_next_epoch_stay_deleted() -> None:
    report, saved = salvaged(stored([*UNTRUSTED_TAIL, [DELETE_TAIL]])[1])
    assert (report.version, list(saved), saved["a"].elements) == (1, ["a"], (b"value",))
    assert (report.lost_versions, report.keys_in_doubt) == ([(2, 3)], ["a"])


MANY_GHOSTS = [put(f"ghost {version}", bytes(500)).at(version, 1) for version in range(4, 400)]


@pytest.mark.parametrize(
    "commits",
    [
        pytest.param([[DELETE_TAIL, promise()]], id="with the promise"),
        pytest.param([[promise()], [SaveEntries([], [2])]], id="in a hole"),
        pytest.param([[promise()], [DELETE_TAIL], [SaveEntries([put("p").at(2, 0)], [])]], id="a provisional entry"),
        pytest.param(
            [[promise()], [DELETE_TAIL], [SaveEntries([put("c").at(2, 2)], []), state(2, epoch=3)]], id="a fetch"
        ),
        pytest.param(
            [[SaveEntries(MANY_GHOSTS, []), promise()], [], [SaveEntries([], list(range(3, 400)))]], id="free pages"
        ),
    ],
)
def test_a_salvage_of_intact_files_has_no_deleted_ghost(commits) -> None:
    commits = [*UNTRUSTED_TAIL[:-1], *commits]
    _, *ends = stored(commits)
    for files in ends:
        assert salvaged(files)[1] == keys_after(commits)


def test_a_cyclic_freelist_does_not_stop_the_search_for_ghosts() -> None:
    _, _, files = stored([*UNTRUSTED_TAIL, [SaveEntries(MANY_GHOSTS, [])], [], [SaveEntries([], list(range(4, 400)))]])
    trunk = files[DATABASE][32:36]
    assert any(trunk)
    files[DATABASE] = overwritten(files[DATABASE], (int.from_bytes(trunk) - 1) * 4096, trunk)
    assert sorted(salvaged(files)[1]) == ["a", "b"]


def assert_tail_is_saved_in_doubt(files: Files) -> None:
    report, saved = salvaged(files)
    assert (saved["a"].elements, report.keys_in_doubt) == ((b"new",), ["a", "b"])


def test_an_entry_whose_newest_copy_is_damaged_is_no_ghost() -> None:
    _, files, _ = stored(UNTRUSTED_TAIL)
    assert_tail_is_saved_in_doubt(files | {WAL: overwritten(files[WAL], files[WAL].rindex(b"new"), b"old")})


def test_entries_of_lost_commits_are_no_ghosts() -> None:
    assert_tail_is_saved_in_doubt(stored([*UNTRUSTED_TAIL, [DELETE_TAIL, promise(lost_commits=True)]])[1])


def test_the_watermark_of_another_store_shows_no_ghosts() -> None:
    _, files, _ = stored(UNTRUSTED_TAIL)
    _, other, _ = stored([*UNTRUSTED_TAIL, [DELETE_TAIL]])
    assert_tail_is_saved_in_doubt(files | {WATERMARK: other[WATERMARK]})


def test_entries_that_were_fetched_after_a_stale_watermark_are_no_ghosts_even_if_their_state_is_lost() -> None:
    before = [*log_of(put("a")), [promise()], [promise()]]
    fetch = [SaveEntries([put("a", b"new").at(2, 1), put("b").at(3, 1)], []), state(3, epoch=2)]
    stale, *ends = stored([*before, fetch], stale_at=len(before))
    for files in ends:
        assert_tail_is_saved_in_doubt(replaced(files, b'"trusted":3', b'"trusted":9') | {WATERMARK: stale[WATERMARK]})
    crashed = ends[0] | {WATERMARK: stale[WATERMARK]}
    assert_tail_is_saved_in_doubt(crashed | {WAL: crashed[WAL][: -(FRAME_HEADER_BYTES + 4096)]})


@pytest.mark.parametrize(
    ("epoch", "states"), [pytest.param(1, [state(3, epoch=2)], id="fetched"), pytest.param(2, [], id="appended")]
)
def test_entries_after_a_stale_watermark_are_no_ghosts_even_if_their_frames_look_old(epoch, states) -> None:
    before = [*log_of(put("a")), [promise()]]
    entries = SaveEntries([put("a", b"new").at(2, epoch), put("b").at(3, epoch)], [])
    stale, files, _ = stored([*before, [entries, *states]], stale_at=len(before))
    salts, last_commit = files[WAL][16:24], files[WAL][len(stale[WAL]) :]
    _, saved = salvaged(stale | {WAL: stale[WAL] + last_commit.replace(salts, bytes(8))})
    assert sorted(saved) == ["a", "b"]


def test_entries_of_a_cut_off_commit_that_restarted_the_wal_are_no_ghosts(tmp_path: Path) -> None:
    with closing(Store(tmp_path, synchronous="OFF")) as store, closing(sqlite3.connect(tmp_path / DATABASE)) as db:
        store.load()
        for saves in [*log_of(put("a")), [promise()]]:
            store.commit(saves)
        db.execute("PRAGMA wal_checkpoint(RESTART)").close()
        before = files_in(tmp_path)
        store.commit([SaveEntries([put("a", b"new").at(2, 1), put("b").at(3, 1)], []), state(3, epoch=2)])
        wal = files_in(tmp_path)[WAL]
    last_frame = wal.rindex(wal[16:24]) - 8  # It is the last to have the salts of the header.
    assert_tail_is_saved_in_doubt(before | {WAL: wal[:last_frame] + before[WAL][last_frame:]})


def test_a_node_that_awaits_its_snapshot_has_only_its_last_entries() -> None:
    report, _ = salvaged(stored([[state(), SaveEntries([put("a").at(10**15, 1)], [])]])[2])
    assert (report.keys, report.lost_versions, report.may_lack_keys) == (1, [(1, 10**15 - 1)], True)


def test_the_files_of_two_clusters_are_not_mixed() -> None:
    _, other, _ = stored([[state(cluster_id="d" * 32)]])
    with pytest.raises(DataDirError, match="different clusters"):
        salvaged(stored(MANY)[2] | {WAL: other[WAL]})


@pytest.mark.parametrize("release", RELEASES)
def test_the_stores_of_each_release_are_read(release: str, tmp_path: Path) -> None:
    expected = json.loads((unpack(release, "cluster", tmp_path) / "expected.json").read_text())["keys"]
    with closing(Store(tmp_path / "follower1")) as upgraded:
        upgraded.load()
    for name in ("leader", "follower1"):
        files = files_in(tmp_path / name)
        report, saved = salvaged(files | {DATABASE: overwritten(files[DATABASE], 0, bytes(4096))})
        found = {key: [value.elements[0].hex(), value.expires_ms or -1] for key, value in saved.items()}
        assert found == {key: fields[1::2] for key, fields in expected.items()}
        assert report.lost_versions == report.keys_in_doubt_at_version == [] or (release, name) == (FORMAT_3, "leader")
