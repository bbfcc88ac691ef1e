"""Backups with collections: format 2."""

import hashlib
import json
import math
from contextlib import closing
from pathlib import Path

import pytest

from retinue.core.entries import Change, CollectionRow, Kind, Row
from retinue.core.keyspace.collection import HASH, LIST, SET, ZSET
from retinue.core.keyspace.names import POP_RECEIPTS_NAME
from retinue.core.log import Log
from retinue.node.storage.store import Store
from retinue.server.backup.format import BackupError, Encoder
from retinue.server.backup.reading import check
from retinue.server.backup.restoring import Restored, restore_into
from tests.collection_rows import collection_row, patch_row, stream_row
from tests.server.resp.serving import Raw
from tests.serving import Host, StartLeader

FIXTURE = Path(__file__).with_name("format2.jsonl")
"""Never edit it: every later release must read it. Its chunks are smaller than a node makes them."""

LINES = FIXTURE.read_bytes().splitlines(keepends=True)
TOP = (1 << 64) - 1
ROWS = {
    "color": Row(7, 0, b"blue"),
    "hash": collection_row(HASH, {b"name": "caf\u00e9\n".encode(), b"\xff": b"\0\xfe", b"": b""}, 8, 32503680000000),
    "set": collection_row(SET, {b"a": b"", b"\x80": b""}, 9),
    "zset": collection_row(ZSET, {b"low": -math.inf, b"tenth": 0.1, b"tiny": 5e-324, b"high": math.inf}, 10),
    "list": collection_row(LIST, {-7: b"one", 0: b"\xff", 1: b"one", 90: b"", 91: b"five"}, 11),
    "stream": stream_row({(1, 0): [b"f", b"1", b"f", b"\xff"], (1, 1): [b"g", b""], (TOP, 2): [b"h", b"3"]}, (TOP, 5)),
    "emptied": stream_row({}, (9, 9), 13),
    "expired": collection_row(LIST, {0: b"a", 1: b"b", 2: b"c"}, 14, 1700000060000),
}


def encoded(rows: dict[str, Row]) -> bytes:
    encoder = Encoder()
    header = encoder.header("cc75a1f04b7e4d0c9a3e5b6d7f801234", 346, 1700000000000, "leader", has_collections=True)
    return header + encoder.records(rows.items()) + encoder.trailer()


def content_of(row: Row) -> tuple[object, ...]:
    """What a restore keeps: neither the version nor a list's positions."""
    if not isinstance(row, CollectionRow):
        return row.encoding, row.expires_ms, row.value
    elements = dict(row.collection.elements())
    return row.encoding, row.expires_ms, [*elements.values()] if row.encoding == LIST else elements


def assert_restores(file: Path, data: Path, rows: dict[str, Row], expired: int = 0) -> Restored:
    restored = restore_into(data, file, nodes=1, write_quorum=0)
    assert (restored.keys, restored.expired, check(file).keys) == (len(rows), expired, len(rows) + expired)
    with closing(Store(data)) as store:
        image = store.load()
    assert image.hard.configuration.allows_collections
    found = {key: content_of(row) for key, row in Log(image).rows.items()}
    assert found == {key: content_of(row) for key, row in rows.items()}
    return restored


def test_format_2_is_read_and_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert_restores(FIXTURE, tmp_path, {key: row for key, row in ROWS.items() if key != "expired"}, expired=1)
    monkeypatch.setattr("retinue.server.backup.chunks.CHUNK_BYTES", 300)
    assert encoded(ROWS) == b"".join(LINES)


def test_large_collections_take_several_records(tmp_path: Path) -> None:
    rows = {
        "list": collection_row(LIST, {at: b"%d" % at for at in range(3000)}),
        "hash": collection_row(HASH, {b"%d" % at: bytes(200_000) for at in range(3)}),
        "stream": stream_row({(at, 1): [b"f", b"v"] for at in range(2000)}, (2000, 0)),
    }
    (file := tmp_path / "backup").write_bytes(encoded(rows))
    assert file.read_bytes().count(b'"offset"') >= 6
    assert assert_restores(file, tmp_path / "data", rows).elements == 5003


def with_trailer(lines: list[bytes]) -> bytes:
    """As after editing: only the records can show what is wrong."""
    body, keys = b"".join(lines), {json.loads(line)["key"] for line in lines[1:]}
    return body + json.dumps({"keys": len(keys), "sha256": hashlib.sha256(body).hexdigest()}).encode()


def test_truncations_and_changed_bytes_are_detected(tmp_path: Path) -> None:
    content = b"".join(LINES).rstrip()
    for place in range(0, len(content), 5):
        for damaged in (content[:place], content[:place] + bytes([content[place] ^ 4]) + content[place + 1 :]):
            (file := tmp_path / "backup").write_bytes(damaged)
            with pytest.raises(BackupError):
                check(file)
            file.unlink()


def test_a_missing_or_repeated_chunk_is_detected_under_a_new_trailer(tmp_path: Path) -> None:
    lines, file = LINES[:-1], tmp_path / "backup"
    file.write_bytes(with_trailer(lines))
    assert check(file).keys == len(ROWS)
    keys = [json.loads(line).get("key") for line in lines]
    chunks = [number for number, key in enumerate(keys) if keys.count(key) > 1]
    assert len(chunks) > 8
    for number in chunks:
        for times in (0, 2):
            file.write_bytes(with_trailer(lines[:number] + [lines[number]] * times + lines[number + 1 :]))
            with pytest.raises(BackupError, match=f"key '{keys[number]}' (ends after|lacks the elements)"):
                check(file)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('"format_version":2', '"format_version":1', "exactly one of text"),
        ('"type":"set"', '"type":"string"', "cannot have the type"),
        ('"key":"set"', '"key":"set","db":16', "db"),
        ('"type":"set"', '"type":"hash"', "Expected `array`"),
        ('"set","count":2', '"set","count":1', "more than its count"),
        ('"stream","count":0', '"list","count":0', "no elements"),
        ('"0.1"', '"nan"', "not a number"),
        ('"9-9"', '"9"', "last_id needs an id"),
        ('"1-1"', '"0-0"', "from 0-1 to last_id"),
        (f'"{TOP}-5"', '"1-1"', "from 0-1 to last_id"),
        ('["g",""]', '["g"]', "fields with values"),
    ],
)
def test_an_invalid_record_restores_nothing(tmp_path: Path, old: str, new: str, message: str) -> None:
    (file := tmp_path / "backup").write_bytes(with_trailer([x.replace(old.encode(), new.encode()) for x in LINES[:-1]]))
    with pytest.raises(BackupError, match=message):
        restore_into(tmp_path / "data", file, nodes=1, write_quorum=0)
    assert {each.name for each in (tmp_path / "data").glob("*")} <= {"lock", ".gitignore"}


def test_a_node_writes_format_2_only_while_it_has_a_collection(start_leader: StartLeader, host: Host) -> None:
    def backup() -> tuple[int, list[str], int]:
        header, *records, trailer = map(json.loads, served("GET", "/backup").body.splitlines())
        return header["format_version"], sorted({record["key"] for record in records}), trailer["keys"]

    served = start_leader()
    with closing(Raw(served.resp.port)) as conn:
        conn("SET", "text", "v")
        assert conn("HSET", "hash", *range(6000)) == b":3000"
        receipt = patch_row(HASH, {b"id": b"job"}, is_fresh=True)
        host.run(served.node.write((Change(Kind.PUT, POP_RECEIPTS_NAME, receipt.value, HASH, 1),)))
        assert backup() == (2, ["hash", "text"], 2)
        conn("DEL", "hash")
        assert backup() == (1, ["text"], 1)
