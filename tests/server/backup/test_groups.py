"""Backups with consumer groups: format 4, and the salvage and the recovery of a stream that has lost a part."""

from contextlib import closing
from itertools import combinations
from pathlib import Path

import pytest

from retinue.core.entries import Change, Kind, Row
from retinue.core.keyspace.collection import STREAM, Changes, encode_patch
from retinue.core.keyspace.stream_layout import (
    LAST_ID,
    UNKNOWN,
    Consumer,
    Cursor,
    Head,
    PendingEntry,
    decode_part,
    encode_words,
)
from retinue.node.storage.store import Store
from retinue.server.backup.format import BackupError, Encoder
from retinue.server.backup.incomplete_streams import made_consistent
from retinue.server.backup.reading import check
from retinue.server.backup.restoring import restore_into
from tests.collection_rows import collection_row, id_of, stream_row
from tests.consumer_groups import TOP
from tests.server.backup.salvage.stores import salvaged, stored
from tests.server.backup.salvage.test_damage import log_of, replaced
from tests.server.backup.test_collections import assert_restores, with_trailer

FIXTURE = Path(__file__).with_name("format4.jsonl")
"""Never edit it: every later release must read it. Its chunks are smaller than a node makes them."""

WORDS = encode_words([b"f", b"v"])


def fields_of(*parts: Cursor | Consumer | PendingEntry) -> Changes:
    return {field: value for part in parts for field, value in part.fields().items()}


JOBS = {LAST_ID: Head(id_of(3, 0), id_of(2, 0), 3).encode(), id_of(1, 0): WORDS, id_of(3, 0): WORDS} | fields_of(
    Cursor(b"workers", id_of(3, 0), 3),
    Cursor(b"", id_of(TOP, TOP), UNKNOWN),
    Cursor(b"\xff", id_of(0, 0), (1 << 53) + 1),
    Consumer(b"workers", b"ann", 1700000000000, 1700000000000),
    Consumer(b"workers", b"\xfe", 1700000000001, UNKNOWN),
    Consumer(b"", b"", 5, 5),
    PendingEntry(b"workers", id_of(1, 0), b"ann", 1700000000000, 1),
    PendingEntry(b"workers", id_of(2, 0), b"\xfe", 0, 1 << 63),
    PendingEntry(b"", id_of(1, 0), b"", 5, 0),
)
ROWS = {
    "jobs": collection_row(STREAM, JOBS, 7),
    "same": collection_row(
        STREAM, {LAST_ID: Head(id_of(0, 0), id_of(0, 0), 0).encode()} | fields_of(Cursor(b"", id_of(0, 0), 0))
    ),
    "counted": collection_row(STREAM, {LAST_ID: Head(id_of(9, 9), id_of(0, 0), 4).encode()}),
    "plain": stream_row({(1, 0): [b"f", b"v"]}, (1, 0)),
}


def encoded(rows: dict[str, Row]) -> bytes:
    encoder = Encoder()
    header = encoder.header("cc75a1f04b7e4d0c9a3e5b6d7f801234", 346, 1700000000000, "leader", has_counters=True)
    return header + encoder.records(rows.items()) + encoder.trailer()


def has_groups_flag(data: Path) -> bool:
    with closing(Store(data)) as store:
        return store.load().hard.configuration.allows_groups


def test_format_4_is_read_and_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert_restores(FIXTURE, tmp_path, ROWS)
    monkeypatch.setattr("retinue.server.backup.chunks.CHUNK_BYTES", 500)
    assert encoded(ROWS) == FIXTURE.read_bytes()


@pytest.mark.parametrize(("key", "expected"), [("jobs", True), ("counted", True), ("plain", False)])
def test_a_restore_sets_the_flag_only_for_a_stream_with_counters(tmp_path: Path, key: str, expected: bool) -> None:
    (file := tmp_path / "backup").write_bytes(encoded({key: ROWS[key]}))
    assert_restores(file, tmp_path / "data", {key: ROWS[key]})
    assert has_groups_flag(tmp_path / "data") == expected


def test_many_pending_entries_take_many_records(tmp_path: Path) -> None:
    pending = [PendingEntry(b"workers", id_of(2, number), b"ann", number, 1) for number in range(1, 5000)]
    rows = {"jobs": collection_row(STREAM, JOBS | fields_of(*pending))}
    (file := tmp_path / "backup").write_bytes(encoded(rows))
    assert file.read_bytes().count(b'"offset"') >= 6
    assert_restores(file, tmp_path / "data", rows)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('"format_version":4', '"format_version":3', "has counters, which need format 4"),
        ('"max_deleted_id":"2-0","entries_added":"3",', "", "group '' needs max_deleted_id and entries_added"),
        ('"max_deleted_id":"2-0",', "", "max_deleted_id needs an id"),
        ('"entries_added":"3"', '"entries_added":"-1"', "entries_added needs a count from 0"),
        ('"group","group":"workers"', '"group","group":"other"', "of group 'workers' needs its group before it"),
        ('"group","group":"workers"', '"group","group":""', "group '' is there twice"),
        ('"consumer":"ann","seen', '"consumer":"bob","seen', "entry 1-0 of group 'workers' needs .* its consumer"),
        ('"pending","group":""', '"pending","group":"none"', "entry 1-0 of group 'none' needs"),
        ('"id":"2-0"', '"id":"1-0"', "pending entry 1-0 of group 'workers' is there twice"),
        ('["3-0",["f"', '["1-0",["f"', "entry 1-0 is there twice"),
        ('"id":"2-0"', '"id":"0-0"', "an id from 0-1"),
        ('"deliveries":"1"', f'"deliveries":"{1 << 64}"', "deliveries needs a count"),
        ('"deliveries":"1"', '"deliveries":1', "Expected `str`"),
        ('"entries_read":"3"', '"entries_read":"-2"', "entries_read needs a count from -1"),
        ('"active_ms":-1', '"active_ms":-2', "active_ms"),
        ('"type":"pending"', '"type":"owned"', "Invalid value 'owned'"),
    ],
)
def test_an_invalid_group_restores_nothing(tmp_path: Path, old: str, new: str, message: str) -> None:
    lines = FIXTURE.read_bytes().replace(old.encode(), new.encode()).splitlines(keepends=True)
    (file := tmp_path / "backup").write_bytes(with_trailer(lines[:-1]))
    with pytest.raises(BackupError, match=message):
        restore_into(tmp_path / "data", file, nodes=1, write_quorum=0)
    assert {each.name for each in (tmp_path / "data").glob("*")} <= {"lock", ".gitignore"}


def test_a_stream_that_has_lost_any_fields_is_made_consistent(tmp_path: Path) -> None:
    assert dict(made_consistent(collection_row(STREAM, JOBS)).collection.elements()) == JOBS
    fields = sorted(JOBS)
    for first, stop in combinations(range(len(fields) + 1), 2):
        left = {field: JOBS[field] for field in fields[:first] + fields[stop:]}
        row = made_consistent(collection_row(STREAM, left))
        found = dict(row.collection.elements())
        assert left.items() <= found.items()
        assert fields_of(*[decode_part(*each) for each in found.items() if len(each[0]) > 16]).items() <= found.items()
        (file := tmp_path / "backup").write_bytes(encoded({"jobs": row}))
        check(file)


def test_an_outdated_head_comes_to_cover_the_entries_and_the_pending_ones() -> None:
    pending = fields_of(PendingEntry(b"workers", id_of(4, 0), b"ann", 5, 1))
    row = made_consistent(
        collection_row(STREAM, JOBS | pending | {LAST_ID: Head(id_of(1, 0), id_of(0, 0), 1).encode()})
    )
    assert Head.decode(dict(row.collection.elements())[LAST_ID]) == Head(id_of(4, 0), id_of(0, 0), 2)


def test_a_salvage_keeps_the_jobs_of_a_group_whose_creation_is_lost() -> None:
    job, moved = PendingEntry(b"g", id_of(1, 0), b"ann", 5, 1), PendingEntry(b"g", id_of(1, 0), b"bob", 6, 2)
    patches = [
        {LAST_ID: id_of(1, 0), id_of(1, 0): WORDS},
        {LAST_ID: Head(id_of(1, 0), id_of(0, 0), 1).encode()} | fields_of(Cursor(b"g", id_of(0, 0), UNKNOWN)),
        fields_of(job),
        dict.fromkeys(job.fields()) | fields_of(moved._replace(consumer=b"eve")),
        fields_of(moved),
    ]
    changes = [Change(Kind.PUT, "jobs", encode_patch((not at, each)), STREAM) for at, each in enumerate(patches)]
    files = stored(log_of(*changes))[2]
    for lost in changes[1], changes[3]:
        files = replaced(files, lost.value, bytes(len(lost.value)))
    report, saved = salvaged(files)
    assert (report.lost_versions, report.keys_in_doubt) == ([(2, 2), (4, 4)], ["jobs"])
    parts = fields_of(Cursor(b"g", id_of(0, 0), UNKNOWN), Consumer(b"g", b"bob", 6, 6), moved)
    assert dict(saved["jobs"].elements) == {LAST_ID: patches[1][LAST_ID], id_of(1, 0): WORDS} | parts
