"""SQLite schema, and the encoding of entries and slices as rows.

`entries` holds the log: one row per entry, appended in version order, with no secondary index. `slices` holds the
checkpoints of the state (`retinue.core.compaction`). Every row has a CRC-32 of all its columns, so a flipped bit is
detected and never mistaken for an absent row.

An operator can read everything with the `sqlite3` shell: `select * from keyspace`, `select * from log`.
"""

import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

import msgspec
from zlib_ng.zlib_ng import crc32

from retinue.core.entries import Encoding, Entry, Kind, Number, RichValue, Row, Slice, content_of, make_row
from retinue.core.keyspace.collection import COLLECTION_NAMES, HASH
from retinue.core.keyspace.names import INTERNAL_NAMES, INTERNAL_PREFIX

FORMAT = 9
"""The format of a store without marked values. Formats 4 to 8 have the same layout; `migration` converts format 3."""

BYTES_FORMAT = NEWEST_FORMAT = 10
"""The format from the first value with `Encoding.BYTES` on."""

APPLICATION_ID = 0x52544E55
"""`PRAGMA application_id` of our files, "RTNU" in ASCII; SQLite keeps it in the file's header."""

ENTRIES_TABLE = """CREATE TABLE entries (
  version INTEGER PRIMARY KEY,
  epoch INTEGER NOT NULL,   -- the leadership under which this copy was last written
  kind INTEGER NOT NULL,    -- 0 noop, 1 put, 2 delete, 3 several keys at once, 4 configuration, 5 or 6 flush
  key TEXT NOT NULL,
  value NOT NULL,           -- TEXT; a BLOB where the bytes are not text; of kind 3 a JSON object: {key: value, ...}
  encoding INTEGER NOT NULL, -- -1 bytes, 0 string or bytes, 1 JSON, 2 to 6 a collection's patch
  expires_ms INTEGER NOT NULL, -- absent from then on, in milliseconds since 1970; 0: never
  request_id TEXT NOT NULL, -- or, after a space, several ids, each with the fingerprint of its request
  checksum INTEGER NOT NULL -- CRC-32 of the other columns
)"""
SLICES_TABLE = """CREATE TABLE slices (
  number INTEGER PRIMARY KEY,
  version INTEGER NOT NULL, -- the checkpoint has the state at this version
  place INTEGER NOT NULL,   -- of the slice in its checkpoint: 0, 1, 2, ...
  is_last INTEGER NOT NULL, -- 1: the checkpoint is complete, and the slices before it count no more
  state TEXT NOT NULL,      -- JSON: [{key: [version, value], ...}, {request id: [version, fingerprint], ...}]
  checksum INTEGER NOT NULL
)"""
TABLES = (
    ENTRIES_TABLE,
    SLICES_TABLE,
    """CREATE TABLE epochs (
  epoch INTEGER PRIMARY KEY,
  start INTEGER NOT NULL,   -- first version that this leadership may own
  checksum INTEGER NOT NULL
)""",
    """CREATE TABLE meta (
  name TEXT PRIMARY KEY,
  value TEXT NOT NULL,
  checksum INTEGER NOT NULL
) WITHOUT ROWID""",
)

_TYPE_CASES = " ".join(f"WHEN {number} THEN '{name}'" for number, name in COLLECTION_NAMES.items())
_INTERNAL = ", ".join(f"'{name}'" for name in sorted(INTERNAL_NAMES))
_OWN_PREFIX = f"'{INTERNAL_PREFIX}*'"
_INTERNAL_PATHS = ", ".join(f"""'$."{name}"'""" for name in sorted(INTERNAL_NAMES))

# A value in JSON is a string, null for a deleted key, or an object: {"text" or "base64", "encoding", "expires_ms"}. A
# batch may contain a key several times, and the last one wins: `place` ascends within a batch. Patches and chunks show
# as NULL. An earlier release puts its own `writes`, `log` and `kvstore` back, and leaves `keyspace`, which still works.
VIEWS = {
    "writes": f"""CREATE VIEW writes
  (version, place, epoch, kind, key, value, encoding, expires_ms, request_id, in_batch) AS
SELECT version, 0, epoch,
  CASE kind WHEN 0 THEN 'noop' WHEN 1 THEN 'put' WHEN 2 THEN 'delete' WHEN 4 THEN 'configuration' ELSE 'flush' END,
  key, CASE WHEN kind = 5 AND value != '' THEN json_remove(value, {_INTERNAL_PATHS})
    WHEN kind = 6 THEN '' WHEN encoding < {HASH} THEN value END,
  encoding, expires_ms, request_id, 0
FROM entries WHERE kind != 3 AND key NOT IN ({_INTERNAL}) AND key NOT GLOB {_OWN_PREFIX}
UNION ALL
SELECT version, new.id, epoch, iif(new.type = 'null', 'delete', 'put'), new.key,
  CASE WHEN new.type != 'object' THEN new.value WHEN ifnull(json_extract(new.value, '$.encoding'), 0) < {HASH}
    THEN coalesce(json_extract(new.value, '$.text'), json_extract(new.value, '$.base64'), '') END,
  iif(new.type = 'object', ifnull(json_extract(new.value, '$.encoding'), 0), 0),
  iif(new.type = 'object', ifnull(json_extract(new.value, '$.expires_ms'), 0), 0), request_id, 1
FROM entries, json_each(iif(kind = 3, entries.value, '{{}}')) AS new
WHERE new.key NOT IN ({_INTERNAL}) AND new.key NOT GLOB {_OWN_PREFIX}""",  # noqa: S608
    "log": f"""CREATE VIEW log(version, epoch, kind, key, value, expires_ms, request_id, part, parts, encoding) AS
SELECT version, epoch, kind, key, value, expires_ms, request_id,
  row_number() OVER (PARTITION BY version ORDER BY place) - 1, sum(in_batch) OVER (PARTITION BY version),
  CASE encoding WHEN -1 THEN 'bytes' WHEN 1 THEN 'json' {_TYPE_CASES} ELSE 'raw' END
FROM writes ORDER BY version, place""",  # noqa: S608
    "keyspace": f"""CREATE VIEW keyspace(key, version, type, value, expires_ms) AS
SELECT key, version, CASE encoding {_TYPE_CASES} ELSE 'string' END, iif(encoding < {HASH}, value, NULL), expires_ms
FROM (
  SELECT *, row_number() OVER (PARTITION BY key ORDER BY version DESC, place DESC) AS age FROM (
    SELECT version, place, kind, key, value, encoding, expires_ms FROM writes WHERE kind IN ('put', 'delete')
    UNION ALL
    SELECT json_extract(row.value, '$[0]'), -1, 'put', row.key,
      coalesce(json_extract(row.value, '$[1].text'), json_extract(row.value, '$[1].base64'),
        iif(json_type(row.value, '$[1]') = 'text', json_extract(row.value, '$[1]'), '')),
      ifnull(json_extract(row.value, '$[1].encoding'), 0), ifnull(json_extract(row.value, '$[1].expires_ms'), 0)
    FROM slices, json_each(slices.state, '$[0]') AS row
    WHERE number >= (SELECT ifnull(max(number - place), 0) FROM slices WHERE is_last)
  ))
WHERE age = 1 AND kind = 'put' AND (expires_ms = 0 OR expires_ms > strftime('%s', 'now') * 1000)
  AND version > (SELECT ifnull(max(version), 0) FROM entries WHERE kind IN (5, 6))
ORDER BY key""",  # noqa: S608
    "kvstore": "CREATE VIEW kvstore(key, value) AS SELECT key, value FROM keyspace ORDER BY key",
}

INSERT_ENTRY = "INSERT OR REPLACE INTO entries VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)"
INSERT_SLICE = "INSERT INTO slices VALUES (?, ?, ?, ?, CAST(? AS TEXT), ?)"

# Text is selected as bytes, so that damage fails the checksum instead of the decoding in SQLite's binding.
SELECT_ENTRIES = (
    "SELECT version, epoch, kind, CAST(key AS BLOB), CAST(value AS BLOB), encoding, expires_ms,"
    " CAST(request_id AS BLOB), checksum FROM entries WHERE version BETWEEN ? AND ? ORDER BY version"
)
ANY_VERSION = (-1 << 63, (1 << 63) - 1)
"""The version bounds that select all rows, also those whose version is damaged."""

_SLICES = "SELECT number, version, place, is_last, CAST(state AS BLOB), checksum FROM slices"
SELECT_SLICES = f"{_SLICES} ORDER BY number"
SELECT_SLICES_FROM = f"{_SLICES} WHERE number >= ? ORDER BY number"
SELECT_SLICE_HEADS = "SELECT number, version, place, is_last FROM slices ORDER BY number"

StoredEntry = tuple[int, int, int, str, str | bytes, int, int, str, int]

# The fixed-size prefix of the checksummed bytes. The lengths delimit the key and the request id.
_pack_entry = struct.Struct("<qqqqqqq").pack
_pack_slice = struct.Struct("<qqqq").pack

_LONG_VALUE_BYTES = 1 << 20
_NOT_ESCAPED = b"\t\n\r" + bytes(range(0x20, 0x100))  # the bytes that JSON does not escape as \u00XX

_BATCH, _BYTES = int(Kind.BATCH), int(Encoding.BYTES)
_MARK = b'"encoding":%d' % _BYTES  # No key or value looks like this, because JSON escapes their quotes.

_encode = msgspec.json.Encoder().encode
_decode_state = msgspec.json.Decoder(
    tuple[dict[str, tuple[Number, str | RichValue]], dict[str, tuple[Number, Number]]]
).decode


class DamagedRow(Exception):
    """A corrupt or missing row."""

    def __init__(self, what: str, problem: str) -> None:
        super().__init__(what, problem)
        self.what = what  # which row
        self.problem = problem  # the symptom


def text_checksum(*fields: object) -> int:
    """CRC-32 of a row of a small table."""
    return crc32(" ".join(map(str, fields)).encode())


# --- entries ---


def row_of(entry: Entry) -> StoredEntry:
    """Encode an entry as a row."""
    version, epoch, kind, key, value, encoding, request_id, expires_ms = msgspec.structs.astuple(entry)
    raw_key, raw_id = key.encode(), request_id.encode()
    head = _pack_entry(version, epoch, kind, encoding, expires_ms, len(raw_key), len(raw_id))
    checksum = crc32(value, crc32(head + raw_key + raw_id))
    # Store text if that is lossless. A patch is never text, and the shell truncates text at a NUL.
    try:
        readable = value if encoding >= HASH or 0 in value else value.decode()
    except UnicodeDecodeError:
        readable = value
    return version, epoch, kind, key, readable, encoding, expires_ms, request_id, checksum


def format_of_entry(entry: Entry) -> int:
    """The format that a store needs for this entry."""
    is_marked = entry.value.find(_MARK) >= 0 if entry.kind == _BATCH else entry.encoding == _BYTES
    return BYTES_FORMAT if is_marked else FORMAT


def entries_of(rows: Iterable[Any]) -> Iterator[Entry]:
    """Decode the rows of `SELECT_ENTRIES`, verifying every checksum. Raises `DamagedRow`."""
    for version, epoch, kind, raw_key, value, encoding, expires_ms, raw_id, checksum in rows:
        try:
            head = _pack_entry(version, epoch, kind, encoding, expires_ms, len(raw_key), len(raw_id))
            valid = crc32(value, crc32(head + raw_key + raw_id)) == checksum
            entry = Entry(version, epoch, kind, raw_key.decode(), value, encoding, raw_id.decode(), expires_ms)
        except AttributeError, TypeError, ValueError, struct.error:
            valid = False
        if not valid:
            raise DamagedRow(f"version {version}", "its checksum is wrong")
        yield entry


def check_order(entries: Iterator[Entry], floor: int, trusted: int) -> Iterator[Entry]:
    """Yield the entries. Raises `DamagedRow` unless they are above `floor`, and none up to `trusted` is missing."""
    expected = floor + 1
    for entry in entries:
        if entry.version != expected and (expected <= trusted or entry.version <= floor):
            for _ in entries:  # A later row with a damaged version explains the gap better.
                pass
            break
        expected += 1
        yield entry
    else:
        if expected > trusted:
            return
    raise DamagedRow(f"version {expected}", "it is missing")


# --- slices ---


def encode_state(part: Slice) -> bytes:
    """Encode a slice as JSON. Accept epochs are omitted: they are irrelevant within the trusted prefix."""
    rows = {key: (row.version, _content_in_slice(row)) for key, row in part.rows.items()}
    return _encode((rows, part.requests))


def format_of_state(state: bytes) -> int:
    """The format that a store needs for this result of `encode_state`."""
    return BYTES_FORMAT if _MARK in state else FORMAT


def _content_in_slice(row: Row) -> str | RichValue:
    """The content of a row in a slice. A long value with many control characters becomes base64, which is shorter."""
    value = row.value
    if len(value) > _LONG_VALUE_BYTES and len(value.translate(None, _NOT_ESCAPED)) > len(value) // 16:
        return RichValue("", value, row.encoding, row.expires_ms)
    return content_of(value, row.encoding, row.expires_ms)


def slice_checksum(state: bytes, *numbers: int) -> int:
    """CRC-32 of a row of `slices`; `numbers` are the columns before the text."""
    return crc32(state, crc32(_pack_slice(*numbers)))


def last_checkpoint(heads: Iterable[Any]) -> tuple[int, int, int]:
    """The version and the first slice of the last complete checkpoint, and the next free slice number.

    `heads` come from `SELECT_SLICE_HEADS`. They are unverified, so the result counts only once `slices_of` has ended.
    """
    covered = first = end = gapless_from = 0
    for number, version, place, is_last in heads:
        if type(number) is not int:
            continue
        if number != end:
            gapless_from = number
        end = number + 1
        if is_last and type(version) is type(place) is int and number - place >= gapless_from:
            covered, first = version, number - place
    return covered, first, end


def check_slice(row: Any) -> tuple[int, int]:
    """Verify a row of `SELECT_SLICES`, and return its number and size. Raises `DamagedRow`."""
    number, version, place, is_last, state, checksum = row
    with suppress(TypeError, struct.error):
        if slice_checksum(state, number, version, place, is_last) == checksum:
            return number, len(state)
    raise DamagedRow(f"slice {number} of the state", "its checksum is wrong")


def slices_of(rows: Iterable[Any], first: int) -> Iterator[Slice]:
    """Verify all rows of `SELECT_SLICES`, and decode those from number `first` on. Raises `DamagedRow`."""
    for row in rows:
        check_slice(row)
        number, *_, state, _checksum = row
        if number < first:
            continue
        try:
            contents, requests = _decode_state(state)
        except ValueError, msgspec.DecodeError:
            raise DamagedRow(f"slice {number} of the state", "its checksum is wrong") from None
        yield Slice({key: make_row(at, 0, content) for key, (at, content) in contents.items()}, requests)
