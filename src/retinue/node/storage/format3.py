"""Reader for store format 3, used by the migration. It never writes.

In format 3 the log and the state share the same rows. The table `entries` has one row per entry, or per change of a
batch, with the primary key `version * 1024 + part`. The table `runs` has consecutive puts and deletes as one JSON
array, with a 0 in place of each compacted one. At and below the floor only rows that no later one superseded remain.
"""

import heapq
import struct
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Any, Literal, NamedTuple

import msgspec
from zlib_ng.zlib_ng import crc32

from retinue.core.entries import Change, Encoding, Entry, Kind, Migrated, content_of, merge_changes
from retinue.node.storage.rows import DamagedRow

FORMAT = 3

SELECT_ROWS = (
    "SELECT slot, epoch, kind, CAST(key AS BLOB), CAST(value AS BLOB), encoding, expires_ms, CAST(request_id AS BLOB),"
    " parts, checksum FROM format3_entries ORDER BY slot"
)
SELECT_RUNS = "SELECT first, count, kept, epoch, CAST(entries AS BLOB), checksum FROM runs ORDER BY first"
SELECT_MARK = (
    "SELECT printf('%d rows, %d epochs, %d runs',"
    " (SELECT count(*) FROM entries), (SELECT count(*) FROM epochs), (SELECT count(*) FROM runs))"
)
"""Computes the clean-shutdown marker, which is stored as `clean` in the table `meta`."""

_PARTS = 1024


class _Row(NamedTuple):
    """A row of `entries`."""

    entry: Entry
    parts: int
    """The number of changes in its batch; 0 if it is not part of one."""


class _Base64(msgspec.Struct):
    base64: bytes


class _RunItem(msgspec.Struct, array_like=True):
    kind: int
    key: str
    value: str | _Base64
    encoding: int = 0
    expires_ms: int = 0
    request_id: str = ""


_decode_run = msgspec.json.Decoder(list[_RunItem | Literal[0]]).decode


def read_log(rows: Iterable[Any], runs: Iterable[Any], floor: int, trusted: int) -> Iterator[Entry]:
    """All entries in version order, in the current encoding, from the results of `SELECT_ROWS` and `SELECT_RUNS`.

    Raises `DamagedRow` for a wrong checksum, and for anything that is missing between `floor` and `trusted`.
    """
    single = _group_batches(map(_read_row, rows), floor)
    in_runs = (entry for run in runs for entry in _read_run(*run))
    previous = 0
    for entry in heapq.merge(single, in_runs, key=lambda entry: entry.version):
        if entry.version <= previous:
            raise DamagedRow(f"version {entry.version}", "it is stored twice")
        _check_no_gap(max(previous, floor), min(entry.version - 1, trusted))
        previous = entry.version
        yield entry
    _check_no_gap(max(previous, floor), trusted)


def _check_no_gap(found: int, needed: int) -> None:
    if found < needed:
        raise DamagedRow(f"version {found + 1}", "it is missing")


def _read_row(row: Any) -> _Row:
    slot, epoch, kind, key, value, encoding, expires_ms, request_id, parts, checksum = row
    try:
        head = struct.pack("<8q", slot, epoch, kind, encoding, expires_ms, parts, len(key), len(request_id))
        if crc32(value, crc32(head + key + request_id)) != checksum:
            raise ValueError
    except TypeError, ValueError, struct.error:
        raise DamagedRow(f"version {slot // _PARTS}", "its checksum is wrong") from None
    entry = Entry(slot // _PARTS, epoch, kind, key.decode(), value, encoding, request_id.decode(), expires_ms)
    return _Row(entry, parts)


def _read_run(first: int, count: int, kept: int, epoch: int, text: bytes, checksum: int) -> Iterator[Entry]:
    try:
        if crc32(text, crc32(struct.pack("<4q", first, count, kept, epoch))) != checksum:
            raise ValueError
    except TypeError, ValueError, struct.error:
        raise DamagedRow(f"version {first}", "the checksum of the run that begins with it is wrong") from None
    for version, item in enumerate(_decode_run(text), first):
        if isinstance(item, _RunItem):
            value = item.value.encode() if isinstance(item.value, str) else item.value.base64
            yield Entry(version, epoch, item.kind, item.key, value, item.encoding, item.request_id, item.expires_ms)


def _group_batches(rows: Iterable[_Row], floor: int) -> Iterator[Entry]:
    for version, group in groupby(rows, key=lambda row: row.entry.version):
        found = list(group)
        first, parts = found[0]
        if not parts:
            yield from (row.entry for row in found)
        elif version > floor and len(found) != parts:
            raise DamagedRow(f"version {version}", f"it has {len(found)} of the {parts} parts of its batch")
        else:
            yield _batch(first, [row.entry.change for row in found])


def _batch(first: Entry, changes: list[Change]) -> Entry:
    """Re-encode a batch as JSON, keeping the contribution of its MessagePack form to the checksum chain."""
    packed = msgspec.msgpack.encode([(c.kind, c.key, c.value, c.encoding, c.expires_ms) for c in changes])
    request_id = first.request_id.encode()
    head = struct.pack("<4q3I", first.version, Kind.BATCH, 0, 0, 0, len(request_id), len(packed))
    chained = head + request_id + packed
    # A retry uses `Encoding` members. Unlike the int 0 they appear in the JSON, and so in the fingerprint.
    retry = merge_changes([msgspec.structs.replace(c, encoding=Encoding(c.encoding)) for c in changes])
    original = Migrated(crc32(chained), len(chained), retry.fingerprint())
    contents = {
        c.key: None if c.kind == Kind.DELETE else content_of(c.value, c.encoding, c.expires_ms) for c in changes
    }
    key, value = msgspec.json.encode(original).decode(), msgspec.json.encode(contents)
    return Entry(first.version, first.epoch, int(Kind.BATCH), key, value, request_id=first.request_id)
