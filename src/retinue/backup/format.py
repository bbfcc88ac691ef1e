"""The backup format: JSON lines with a header, one record for each key, and a trailer with a checksum.

docs/backup.md specifies it. Every later release must read what an earlier one wrote.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Annotated

import msgspec
from msgspec import UNSET, UnsetType

from retinue.core.entries import Encoding, Number, Row, Timestamp
from retinue.errors import RetinueError

FORMAT = "retinue-backup"
FORMAT_VERSION = 1

_JSON, _RAW = int(Encoding.JSON), int(Encoding.RAW)
_encode_lines = msgspec.json.Encoder().encode_lines
_check_json = msgspec.json.Decoder(msgspec.Raw).decode


class BackupError(RetinueError):
    """A backup cannot be written or read, or it is damaged."""

    title = "Backup not usable"


class Header(msgspec.Struct, frozen=True):
    """The first line."""

    format: str
    format_version: int
    cluster_id: str
    version: Number
    """The backup is the state at this version."""
    taken_ms: Annotated[int, msgspec.Meta(ge=0, lt=(1 << 53) // 1000)]
    node: str = ""
    """The member that served it."""
    label: str | UnsetType = UNSET
    """The operator's name for that member."""


class KeyRecord(msgspec.Struct, omit_defaults=True, gc=False):
    """One key. Exactly one of `text`, `json` and `base64` is its value."""

    key: Annotated[str, msgspec.Meta(min_length=1)]
    version: Number
    text: str | UnsetType = UNSET
    json: str | UnsetType = UNSET
    """JSON as text, so that numbers keep their digits in any tool."""
    base64: bytes | UnsetType = UNSET
    expires_ms: Timestamp = 0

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
            return raw, _RAW
        raise ValueError(f"key {self.key!r} needs exactly one of text, json and base64")


class Trailer(msgspec.Struct, frozen=True):
    """The last line."""

    keys: int
    sha256: str
    """Of all earlier lines, each in UTF-8 and with one line feed."""


class Encoder:
    """Encodes one backup: call `header`, then `records` any number of times, then `trailer`."""

    def __init__(self) -> None:
        self._digest = hashlib.sha256()
        self._keys = 0

    def header(self, cluster_id: str, version: int, taken_ms: int, node: str, label: str = "") -> bytes:
        """The first line."""
        return self._lines([Header(FORMAT, FORMAT_VERSION, cluster_id, version, taken_ms, node, label or UNSET)])

    def records(self, rows: Iterable[tuple[str, Row]]) -> bytes:
        """A line for each row."""
        records = [_record(key, row) for key, row in rows]
        self._keys += len(records)
        return self._lines(records)

    def trailer(self) -> bytes:
        """The last line."""
        return _encode_lines([Trailer(self._keys, self._digest.hexdigest())])

    def _lines(self, items: Iterable[msgspec.Struct]) -> bytes:
        lines = _encode_lines(items)
        self._digest.update(lines)
        return lines


def _record(key: str, row: Row) -> KeyRecord:
    try:
        text = row.value.decode()
    except UnicodeDecodeError:
        return KeyRecord(key, row.version, UNSET, UNSET, row.value, row.expires_ms)
    if row.encoding == _JSON:
        return KeyRecord(key, row.version, UNSET, text, UNSET, row.expires_ms)
    return KeyRecord(key, row.version, text, UNSET, UNSET, row.expires_ms)
