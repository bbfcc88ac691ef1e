"""Stored types: log entries, rows, the hard state, and the batch codec with its cache.

Their fields and field order are part of the store format and of the peer protocol. Versions start at 1; 0 means none.
"""

from __future__ import annotations

import enum
import json
import struct
from collections.abc import Iterator, Mapping, Sequence
from typing import Annotated

import msgspec
from zlib_ng.zlib_ng import crc32, crc32_combine


class Kind(enum.IntEnum):
    """What an entry does to the state."""

    NOOP = 0
    PUT = 1
    DELETE = 2
    BATCH = 3
    CONFIG = 4


KindNumber = Annotated[int, msgspec.Meta(ge=min(Kind).value, le=max(Kind).value)]
"""A `Kind`, as a plain number: a member of an enumeration costs a lookup each time."""


class Encoding(enum.IntEnum):
    """How the bytes of a value are meant.

    `RAW` is a string of bytes; a JSON string is stored as its UTF-8 bytes. `JSON` is the text of any other JSON value.
    """

    RAW = 0
    JSON = 1


Number = Annotated[int, msgspec.Meta(ge=0, lt=1 << 53)]
"""A version, an epoch or a count. Every client can read it from JSON. A message with another number is refused."""

Moment = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
"""Wall-clock time in milliseconds since 1970; 0 means never."""

EncodingNumber = Annotated[int, msgspec.Meta(ge=Encoding.RAW.value, le=Encoding.JSON.value)]
"""An `Encoding`, as a plain number."""


class Change(msgspec.Struct, frozen=True, gc=False):
    """What one write does: a key put or deleted, or (`kind` is `BATCH`, `key` is empty) several at once.

    From `expires_ms` on the value counts as absent. The core carries that time and never compares it with a clock.
    """

    kind: int
    key: str
    value: bytes = b""
    encoding: int = Encoding.RAW
    expires_ms: int = 0

    def at(self, version: int, epoch: int, request_id: str = "") -> Entry:
        """The log entry with this change."""
        return Entry(version, epoch, self.kind, self.key, self.value, self.encoding, request_id, self.expires_ms)

    def fingerprint(self) -> int:
        """CRC-32 of what a client asked for: equal for a retry, different for another request under the same id."""
        if self.kind == _BATCH and self.key:
            return decode_migrated(self.key).fingerprint
        checksum = crc32(self.value, crc32(f"{self.kind:d} {self.encoding:d} {self.key}".encode()))
        return crc32(b" %d" % self.expires_ms, checksum) if self.expires_ms else checksum


class Row(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of one key: the version that wrote it, the accept epoch of that entry, and the value."""

    version: Number
    epoch: Number
    value: bytes
    encoding: EncodingNumber = 0
    expires_ms: Moment = 0
    deleted: bool = False


# --- batches: several keys in one entry ---


class RichValue(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A value in a batch that is more than text: bytes (in base64), JSON (`encoding`), or a value that expires."""

    text: str = ""
    base64: bytes = b""
    encoding: EncodingNumber = 0
    expires_ms: Moment = 0

    @property
    def value(self) -> bytes:
        """The bytes of the value."""
        return self.base64 or self.text.encode()


Content = str | RichValue | None
"""What a key has after a batch: text, another value, or nothing."""

# The constraint also takes keys past msgspec's cache of short strings, which is slow where keys seldom repeat.
_decode_batch = msgspec.json.Decoder(dict[Annotated[str, msgspec.Meta(min_length=1)], Content]).decode
_encode_lines = msgspec.json.Encoder().encode_lines

# Keyed by the id of the bytes, because hashing them costs as much as decoding. Holding the bytes keeps their id unique.
_cached: dict[int, tuple[bytes, Mapping[str, Content]]] = {}
CACHED_BATCHES, CACHED_BATCH_BYTES = 8, 256 << 10


def _cache(batch: bytes, contents: Mapping[str, Content]) -> bytes:
    """Keep the contents for the next `decode_batch`: a node applies a batch soon after it has made or checked it."""
    if len(batch) <= CACHED_BATCH_BYTES:
        if len(_cached) >= CACHED_BATCHES:
            _cached.clear()
        _cached[id(batch)] = batch, contents
    return batch


_Uint32 = Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]


class Migrated(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The `key`, as JSON, of a batch that was migrated from store format 3. Any other batch has an empty key.

    Nodes that trusted the batch before the migration have its old encoding in their checksum chains. `crc` and `size`
    describe those bytes, so that a node which trusts it afterwards gets the same chain. A retry has `fingerprint`.
    """

    crc: _Uint32
    size: _Uint32
    fingerprint: _Uint32


decode_migrated = msgspec.json.Decoder(Migrated).decode


def check_batch(batch: bytes) -> None:
    """Raise `msgspec.MsgspecError` if the bytes are no batch."""
    _cache(batch, _decode_batch(batch))


def decode_batch(batch: bytes) -> Mapping[str, Content]:
    """The keys of a batch, each with its content; read-only. Raises `msgspec.MsgspecError` as `check_batch` does."""
    cached = _cached.pop(id(batch), None)
    return _decode_batch(batch) if cached is None else cached[1]


def content_of(value: bytes, encoding: int = Encoding.RAW, expires_ms: int = 0) -> str | RichValue:
    """A value as it stands in a batch."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return RichValue("", value, encoding, expires_ms)
    return RichValue(text, b"", encoding, expires_ms) if encoding or expires_ms else text


def make_row(version: int, epoch: int, content: Content) -> Row:
    """The row of a key that got this content in `version`."""
    if isinstance(content, str):
        return Row(version, epoch, content.encode())
    if content is None:
        return Row(version, epoch, b"", deleted=True)
    return Row(version, epoch, content.value, content.encoding, content.expires_ms)


def encode_batch(contents: Mapping[str, Content]) -> Change:
    """One change that sets the contents of all these keys. The caller must not change `contents` afterwards."""
    return Change(_BATCH, "", _cache(msgspec.json.encode(contents), contents))


def encode_parts(parts: Sequence[Mapping[str, Content]], contents: Mapping[str, Content]) -> Change:
    """One change with the writes of all `parts` in order; `contents` is what they leave behind. No part is empty."""
    # JSON escapes every newline inside a string, so these can only be the borders between parts.
    joined = _encode_lines(parts).replace(b"}\n{", b",")[:-1]
    return Change(_BATCH, "", _cache(joined, contents))


def encode_single(key: str, content: Content) -> Change:
    """The ordinary put or delete that gives a key this content."""
    if isinstance(content, str):
        return Change(_PUT, key, content.encode())
    if content is None:
        return Change(_DELETE, key)
    return Change(_PUT, key, content.value, content.encoding, content.expires_ms)


def merge_changes(changes: Sequence[Change]) -> Change:
    """One change that does what all of these do; of two changes to one key the later counts."""
    if len(changes) == 1:
        return changes[0]
    return encode_batch(
        {
            change.key: None if change.kind == _DELETE else content_of(change.value, change.encoding, change.expires_ms)
            for change in changes
        }
    )


# --- the log ---

ROW_BYTES = 80
"""What a row takes beside its key and value, about."""

_PUT, _DELETE, _BATCH = int(Kind.PUT), int(Kind.DELETE), int(Kind.BATCH)

_pack_head = struct.Struct("<qqqqIII").pack


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One slot of the log: what the leader gave `version` in `epoch`.

    `epoch` is the accept epoch: the epoch of the leader that last sent this copy. The copies of a committed version are
    equal in everything else. It is 0 for a provisional copy, which no leader has sent (see `Injected`). The value of a
    batch is a JSON object: each key with its new content (`decode_batch`). A key that is written several times
    appears that often, and the last one counts.
    """

    version: Number
    epoch: Number
    kind: KindNumber
    key: str = ""
    value: bytes = b""
    encoding: EncodingNumber = 0
    request_id: str = ""
    expires_ms: Moment = 0

    @property
    def size_bytes(self) -> int:
        """How much room the entry takes, about."""
        return ROW_BYTES + len(self.key) + len(self.value)

    @property
    def change(self) -> Change:
        """What the entry does, without its place in the log."""
        return Change(self.kind, self.key, self.value, self.encoding, self.expires_ms)

    def contents(self) -> Mapping[str, Content]:
        """The keys that this entry puts or deletes, each with its content; none for a noop or a configuration."""
        if self.kind == _BATCH:
            return decode_batch(self.value)
        if self.kind == _PUT:
            return {self.key: RichValue("", self.value, self.encoding, self.expires_ms)}
        return {self.key: None} if self.kind == _DELETE else {}

    def rows(self) -> dict[str, Row]:
        """The state that this entry gives its keys."""
        return {key: make_row(self.version, self.epoch, content) for key, content in self.contents().items()}

    def writes(self) -> list[tuple[str, Row]]:
        """Every write of this entry in order, also those that a later write of the same key replaces."""
        if self.kind != _BATCH:
            return list(self.rows().items())
        # msgspec keeps only the last of repeated keys. The hook turns nested objects into lists of pairs too.
        pairs = json.loads(self.value, object_pairs_hook=list)
        contents = [(key, msgspec.convert(dict(raw), RichValue) if type(raw) is list else raw) for key, raw in pairs]
        return [(key, make_row(self.version, self.epoch, content)) for key, content in contents]

    def checksum(self, before: int = 0) -> int:
        """CRC-32 of the content, continued from the checksum `before` of all earlier versions.

        The accept epoch is left out: copies of one version agree on all but that.
        """
        if self.kind == _BATCH and self.key:
            original = decode_migrated(self.key)
            return crc32_combine(before, original.crc, original.size)
        key, raw_id, value = self.key.encode(), self.request_id.encode(), self.value
        head = _pack_head(self.version, self.kind, self.encoding, self.expires_ms, len(key), len(raw_id), len(value))
        return crc32(value, crc32(head + key + raw_id, before))


class Configuration(msgspec.Struct, frozen=True):
    """What the log holds beside keys: the write quorum, and which disk votes for a member.

    `members` has the node id of that disk for each member whose disk was replaced. Any other member votes with its
    first disk.

    `surviving_voters` is set only if a person has accepted a loss, because too few members could vote to admit the new
    disks.
    It names the members that could still vote. Once all of them hold everything up to this configuration, its node ids
    count, whatever earlier configurations say.
    """

    write_quorum: Number
    members: dict[str, str] = {}
    surviving_voters: tuple[str, ...] = msgspec.field(default=(), name="witnesses")


class HardState(msgspec.Struct, frozen=True):
    """What a node must never forget: one row of the store, written in the same transaction as the entries.

    `node_id` is random and made with the data directory, so it names the disk: a wiped node gets another one.
    `cluster_id` is empty on a blank node. `nodes` is the fixed size of the cluster. `voter`: promises and
    acknowledgements of this node count. `first_node_ids`: the first node id seen under each name, which only the
    founder of the
    cluster keeps. `chain`: the checksum chain over versions 1 to `trusted`. `configuration`: the one in force at
    `trusted`; `None` on a blank node. `lost_commits`: the disk has lost some of what this node had promised or
    acknowledged, so the node has no vote.
    """

    node_id: str
    name: str = ""
    nodes: int = 0
    cluster_id: str = ""
    promised: int = 0
    trusted: int = 0
    floor: int = 0
    chain: int = 0
    configuration: Configuration | None = None
    configuration_version: int = 0
    voter: bool = False
    bootstrapped: bool = msgspec.field(default=False, name="founder")
    first_node_ids: dict[str, str] = msgspec.field(default_factory=dict, name="births")
    quarantined: bool = False
    lost_commits: bool = False

    def after_lost_commits(self, node_id: str) -> HardState:
        """The state of a node whose disk has lost commits: what is left, under another id and without a vote.

        The node also gives up `first_node_ids`, because it may have forgotten some.
        """
        return msgspec.structs.replace(
            self, node_id=node_id, voter=False, bootstrapped=False, first_node_ids={}, lost_commits=True
        )


class Slice(msgspec.Struct, frozen=True, array_like=True):
    """A part of the state at some trusted version: rows by key, and request ids that are still known.

    A request id stands for the version that it got, and the fingerprint of what was asked.
    """

    rows: Mapping[str, Row] = {}
    requests: dict[str, tuple[Number, Number]] = {}

    @property
    def size_bytes(self) -> int:
        """How much room the slice takes, about."""
        texts = sum([len(key) + len(row.value) for key, row in self.rows.items()])
        return texts + ROW_BYTES * (len(self.rows) + len(self.requests))

    def cut(self, size_bytes: int) -> Iterator[Slice]:
        """The same in slices of about this size; a larger value is in a slice with few others."""
        rows, requests, held = {}, {}, 0
        for key, row in self.rows.items():
            rows[key] = row
            held += ROW_BYTES + len(key) + len(row.value)
            if held >= size_bytes:
                yield Slice(rows, {})
                rows, held = {}, 0
        for request_id, known in self.requests.items():
            requests[request_id] = known
            held += ROW_BYTES
            if held >= size_bytes:
                yield Slice(rows, requests)
                rows, requests, held = {}, {}, 0
        yield Slice(rows, requests)


class Image(msgspec.Struct, frozen=True):
    """A node's whole durable state, as the store loads it.

    `slices`: the state as checkpoints have saved it, in the order in which they were saved; the last row of a key
    counts. `covered`: the version of the last complete checkpoint. `entries`: the log above the floor, in order. It has
    whatever the slices lack.
    """

    hard: HardState
    epochs: dict[int, int]
    entries: list[Entry]
    slices: list[Slice] = []
    covered: int = 0
