"""Collections and bytes in the SQL views."""

import sqlite3
from contextlib import closing
from pathlib import Path

from retinue.core.entries import Change, Encoding, Entry, Kind, Row, Slice, encode_batch
from retinue.core.events import SaveEntries, SaveSlice
from retinue.core.keyspace.collection import HASH, LIST, SET, STREAM, ZSET, encode_patch
from retinue.core.keyspace.names import POP_RECEIPTS_NAME, RECORDS_PREFIX
from tests.node.storage.samples import batch, load, put, tamper, write

PATCH = encode_patch((False, {b"secret": b"x"}))
IN_2096 = 4_000_000_000_123
RECEIPT = Change(Kind.PUT, POP_RECEIPTS_NAME, PATCH, HASH, 1)


def select(directory: Path, sql: str) -> list[tuple]:
    with closing(sqlite3.connect(directory / "retinue.db")) as db:
        return db.execute(sql).fetchall()


def test_a_collection_shows_once_with_its_type_and_without_a_value(tmp_path: Path) -> None:
    chunks = {"hash": Row(1, 0, PATCH, HASH), "set": Row(1, 0, PATCH, SET), "now text": Row(1, 0, PATCH, LIST)}
    first = Slice(chunks | {"text": Row(1, 0, b"v"), POP_RECEIPTS_NAME: Row(1, 0, PATCH, HASH, 1)})
    entries = [
        put(1, "text"),
        Change(Kind.PUT, "set", PATCH, SET, IN_2096).at(2, 1),
        batch(3, Change(Kind.PUT, "zset", PATCH, ZSET), Change(Kind.PUT, "list", PATCH, LIST), RECEIPT),
        batch(4, Change(Kind.PUT, "now text", b"1", 1), Change(Kind.PUT, "stream", PATCH, STREAM)),
        RECEIPT.at(5, 1),
        Entry(6, 1, Kind.DELETE, POP_RECEIPTS_NAME),
    ]
    write(tmp_path, SaveEntries(entries), SaveSlice(1, first, is_last=False), SaveSlice(1, Slice(chunks), is_last=True))
    shown = select(tmp_path, "SELECT * FROM keyspace")
    assert shown == [
        ("hash", 1, "hash", None, 0),
        ("list", 3, "list", None, 0),
        ("now text", 4, "string", "1", 0),
        ("set", 2, "set", None, IN_2096),
        ("stream", 4, "stream", None, 0),
        ("text", 1, "string", "v", 0),
        ("zset", 3, "zset", None, 0),
    ]
    assert select(tmp_path, "SELECT * FROM kvstore") == [(row[0], row[3]) for row in shown]
    assert select(tmp_path, "SELECT key, value, encoding, parts FROM log WHERE version > 1") == [
        ("set", None, "set", 0),
        ("zset", None, "zset", 2),
        ("list", None, "list", 2),
        ("now text", "1", "json", 2),
        ("stream", None, "stream", 2),
    ]


def test_marked_bytes_show_as_a_string_and_the_log_names_their_encoding(tmp_path: Path) -> None:
    one, two, three = (Change(Kind.PUT, key, b"abc", Encoding.BYTES) for key in "abc")
    checkpoint = SaveSlice(1, Slice({"d": Row(1, 0, b"abc", Encoding.BYTES)}), is_last=True)
    write(tmp_path, SaveEntries([one.at(1, 1), batch(2, two, three)]), checkpoint)
    assert select(tmp_path, "SELECT key, type, value FROM keyspace") == [(key, "string", "abc") for key in "abcd"]
    assert select(tmp_path, "SELECT key, value, encoding FROM log") == [(key, "abc", "bytes") for key in "abc"]


def test_a_flush_does_not_list_the_reserved_key(tmp_path: Path) -> None:
    listed = encode_batch({"a": None, POP_RECEIPTS_NAME: None}).value
    write(tmp_path, SaveEntries([Entry(1, 1, Kind.FLUSH, "", listed), Entry(2, 1, Kind.FLUSH)]))
    assert select(tmp_path, "SELECT value FROM log") == [('{"a":null}',), ("",)]


def test_a_sparing_flush_shows_as_a_flush_without_its_record(tmp_path: Path) -> None:
    flush = Entry(2, 1, Kind.SPARING_FLUSH, "", encode_batch({RECORDS_PREFIX: "reply"}).value)
    write(tmp_path, SaveEntries([put(1, "before"), flush, put(3, "after")]))
    assert select(tmp_path, "SELECT kind, value FROM log WHERE version = 2") == [("flush", "")]
    assert select(tmp_path, "SELECT key FROM kvstore") == [("after",)]


def test_a_store_of_an_earlier_release_gets_the_view_and_keeps_its_data(tmp_path: Path) -> None:
    write(tmp_path, SaveEntries([put(1, "a")]))
    tamper(tmp_path, "DROP VIEW keyspace")
    load(tmp_path)
    assert select(tmp_path, "SELECT * FROM keyspace") == [("a", 1, "string", "v", 0)]
