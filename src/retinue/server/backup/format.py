"""The backup format: JSON lines with a header, records of the keys, and a trailer with a checksum.

docs/reference/backup.md specifies it. Every later release must read what an earlier one wrote.
"""

import hashlib
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Annotated, Any

import msgspec
from msgspec import UNSET, UnsetType

from retinue.core.entries import CollectionRow, Encoding, Number, Row, Timestamp, encoding_of_bytes
from retinue.core.keyspace.collection import COLLECTION_NAMES, STREAM, Collection, encode_patch
from retinue.core.keyspace.names import DATABASES, Names
from retinue.core.keyspace.stream_copy import StreamCopy
from retinue.errors import RetinueError
from retinue.server.backup import streams
from retinue.server.backup.chunks import decode_chunk, encode_chunks
from retinue.server.backup.words import Binary

FORMAT = "retinue-backup"
FORMAT_VERSION = 1
COLLECTIONS_VERSION = 2
"""The version that adds collections. A backup gets the lowest version that it needs, so that older releases read it."""

DATABASES_VERSION = 3
"""The version that adds the field `db`, and keys that are empty, very long or not UTF-8."""

GROUPS_VERSION = NEWEST_VERSION = 4
"""The version that adds the counters and the consumer groups of streams."""

_Database = Annotated[int, msgspec.Meta(ge=0, lt=DATABASES)]

_COLLECTION_TYPES = {name: type_ for type_, name in COLLECTION_NAMES.items()}
_BYTES, _JSON, _RAW = int(Encoding.BYTES), int(Encoding.JSON), int(Encoding.RAW)
_encode_lines = msgspec.json.Encoder().encode_lines
_check_json = msgspec.json.Decoder(msgspec.Raw).decode


class BackupError(RetinueError):
    """A backup cannot be written or read, or it is damaged."""

    title = "Backup not usable"


class Header(msgspec.Struct, frozen=True):
    """The first line of a backup, which names its format and its origin."""

    format: str
    format_version: int
    cluster_id: str
    version: Number
    """The backup is the state at this version."""
    taken_ms: Annotated[int, msgspec.Meta(ge=0, lt=(1 << 53) // 1000)]
    node: str = ""
    """The member that served the backup."""
    label: str | UnsetType = UNSET
    """The operator's name for the member that served the backup."""
    nodes: int | UnsetType = UNSET
    """How many members the cluster had."""


class KeyRecord(msgspec.Struct, omit_defaults=True, gc=False):
    """A backup's line for a key that is not a collection. Exactly one of `text`, `json` and `base64` is its value."""

    key: Annotated[str, msgspec.Meta(min_length=1)] | Binary
    version: Number
    text: str | UnsetType = UNSET
    json: str | UnsetType = UNSET
    """JSON as text, so that numbers keep their digits in any tool."""
    base64: bytes | UnsetType = UNSET
    expires_ms: Timestamp = 0
    db: _Database = 0

    def stored(self) -> tuple[bytes, int]:
        """The value's bytes and encoding. Raises `ValueError` unless there is exactly one, valid value."""
        text, json, raw = self.text, self.json, self.base64
        if text is not UNSET and json is raw is UNSET:
            return text.encode(), _RAW
        if json is not UNSET and text is raw is UNSET:
            value = json.encode()
            _check_json(value)
            return value, _JSON
        if raw is not UNSET and text is json is UNSET:
            return raw, int(encoding_of_bytes(raw))
        raise ValueError(f"key {self.key!r} needs exactly one of text, json and base64")


class ChunkRecord(msgspec.Struct, omit_defaults=True, kw_only=True):
    """The line of a backup for one chunk of a collection. The records of one key follow each other."""

    key: Annotated[str, msgspec.Meta(min_length=1)] | Binary
    version: Number
    type: str
    count: Number
    """The number of elements in the whole collection."""
    offset: Number = 0
    """The number of elements in the earlier records of the collection."""
    last_id: str = ""
    max_deleted_id: str = ""
    entries_added: str = ""
    expires_ms: Timestamp = 0
    db: _Database = 0
    elements: list[Any]

    @property
    def end(self) -> int:
        """The offset of the next record."""
        return self.offset + len(self.elements)

    def follows(self, before: ChunkRecord) -> bool:
        """Whether this record comes directly after `before` in the same collection."""
        return self == msgspec.structs.replace(before, offset=before.end, elements=self.elements)

    def stored(self, known_parts: set[bytes]) -> tuple[bytes, int]:
        """Convert this record's elements to their stored form. Returns the encoded patch and the collection's type.

        Raises `ValueError` and `msgspec.MsgspecError` unless the record is valid. `known_parts` collects the groups,
        consumers and pending entries of a stream. Pass the same set, which is empty at first, for all records of a key.
        """
        if self.type not in _COLLECTION_TYPES:
            raise ValueError(f"key {self.key!r} cannot have the type {self.type!r}")
        type_ = _COLLECTION_TYPES[self.type]
        if self.end > self.count or not (self.elements or (type_ == STREAM and not self.count)):
            raise ValueError(f"key {self.key!r} has no elements, or more than its count")
        if type_ == STREAM:
            head = streams.decode_head(self.last_id, self.max_deleted_id, self.entries_added)
            changes = streams.decode_elements(head, self.elements, known_parts)
        else:
            changes = decode_chunk(type_, self.elements, self.offset)
        return encode_patch((not self.offset, changes)), type_


class Trailer(msgspec.Struct, frozen=True):
    """The last line of a backup, which proves that it is complete."""

    keys: int
    sha256: str
    """The checksum of all earlier lines, each in UTF-8 and with one line feed."""


class Encoder:
    """Encodes one backup: call `header`, then `records` or `parts` any number of times, then `trailer`.

    `names` translates the stored name of each row into a database and a key. Without it, each name is a key of
    database 0.
    """

    def __init__(self, names: Names | None = None) -> None:
        self._names = names
        self._digest = hashlib.sha256()
        self._keys = 0

    def header(
        self,
        cluster_id: str,
        version: int,
        taken_ms: int,
        node: str,
        label: str = "",
        *,
        has_collections: bool = False,
        has_databases: bool = False,
        has_counters: bool = False,
        nodes: int = 0,
    ) -> bytes:
        """Encode the header, with the lowest format version that can hold the keys.

        `has_databases`: some key is not a text key of database 0. `has_counters`: some stream may have counters.
        """
        needs = {COLLECTIONS_VERSION: has_collections, DATABASES_VERSION: has_databases, GROUPS_VERSION: has_counters}
        format_version = max([number for number, is_needed in needs.items() if is_needed], default=FORMAT_VERSION)
        return self._lines(
            [Header(FORMAT, format_version, cluster_id, version, taken_ms, node, label or UNSET, nodes or UNSET)]
        )

    def records(self, rows: Iterable[tuple[str, Row]]) -> bytes:
        """Encode these rows as lines of the backup."""
        return b"".join(self.parts(rows))

    def parts(self, rows: Iterable[tuple[str, Row]]) -> Iterator[bytes]:
        """Encode rows in parts: all strings at once, then each chunk of a collection on demand. No row is kept."""
        strings, collections = [], []
        for name, row in rows:
            db, key = _database_and_key(self._names, name)
            if isinstance(row, CollectionRow):
                collections.append(_chunk_records(db, key, row.version, row.expires_ms, row.collection.detached()))
            else:
                strings.append(_record(db, key, row))
        self._keys += len(strings) + len(collections)
        return chain([self._lines(strings)], (self._lines([record]) for each in collections for record in each))

    def trailer(self) -> bytes:
        """Encode the trailer, with the number of keys and the checksum of all lines so far."""
        return _encode_lines([Trailer(self._keys, self._digest.hexdigest())])

    def _lines(self, items: Iterable[msgspec.Struct]) -> bytes:
        lines = _encode_lines(items)
        self._digest.update(lines)
        return lines


def _database_and_key(names: Names | None, name: str) -> tuple[int, str | Binary]:
    if names is None or not name.startswith(names.mark):
        return 0, name
    number = names.number_of(name)
    return number, names.databases[number].text_of(name) or Binary(names.key_of(name))


def _chunk_records(
    db: int, key: str | Binary, version: int, expires_ms: int, collection: Collection
) -> Iterator[ChunkRecord]:
    if collection.type == STREAM:
        stream = StreamCopy(collection)
        stored, count = stream.at(range(stream.parts.stop)), len(stream.entries) + len(stream.parts)
        head = streams.encode_head(stream.head)
    else:
        stored, count, head = iter(collection.elements()), collection.count, {}
    record = ChunkRecord(
        key=key,
        version=version,
        type=COLLECTION_NAMES[collection.type],
        count=count,
        expires_ms=expires_ms,
        db=db,
        elements=[],
        **head,
    )
    for elements in encode_chunks(collection.type, stored):
        record = msgspec.structs.replace(record, offset=record.end, elements=elements)
        yield record


def _record(db: int, key: str | Binary, row: Row) -> KeyRecord:
    try:
        text = None if row.encoding == _BYTES else row.value.decode()
    except UnicodeDecodeError:
        text = None
    if text is None:
        return KeyRecord(key, row.version, UNSET, UNSET, row.value, row.expires_ms, db)
    if row.encoding == _JSON:
        return KeyRecord(key, row.version, UNSET, text, UNSET, row.expires_ms, db)
    return KeyRecord(key, row.version, text, UNSET, UNSET, row.expires_ms, db)
