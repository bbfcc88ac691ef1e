"""What the clients return."""

from __future__ import annotations

import base64
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any


class ProvisionalVersion(int):
    """The version of a write that is not known to be committed. If it is lost, another write gets the same number.

    As `if_version` it stands for its `etag`, which names only this write.
    """

    etag: str


@dataclass(frozen=True, kw_only=True)
class KeyValue:
    """A key with its value (JSON, or bytes) and its version.

    `answer` has all that the node told, named as in docs/http.md.
    """

    key: str
    value: Any
    version: int
    answer: Mapping[str, Any] = field(repr=False)


@dataclass(frozen=True, kw_only=True)
class Listing:
    """Keys in order, to iterate over. `next` continues the list as `after`; it is `None` at the end of all keys.

    `version` is that of the state which the last keys were read from.
    """

    items: list[KeyValue]
    next: str | None
    version: int

    def __iter__(self) -> Iterator[KeyValue]:
        return iter(self.items)

    def __len__(self) -> int:
        return len(self.items)


@dataclass(frozen=True, kw_only=True)
class WriteReceipt:
    """A write that was acknowledged: its version, and how many followers had it. `answer` has all that the node told.

    `committed` is false only for a write that asked for fewer acknowledgements than the write quorum.
    """

    version: int
    committed: bool
    acks: int
    required_quorum: int
    session: str
    answer: Mapping[str, Any] = field(repr=False)


def version_in(fields: Mapping[str, Any], etag: str = "") -> int:
    """The version in a response, which has this `ETag`."""
    version: int = fields.get("version", 0)
    if fields.get("committed", True) or not etag:
        return version
    provisional = ProvisionalVersion(version)
    provisional.etag = etag
    return provisional


def key_value(told: Mapping[str, Any], etag: str = "") -> KeyValue:
    """A key as a node told it."""
    value = told.get("value")
    if told.get("encoding") == "base64" and isinstance(value, str):
        value = base64.b64decode(value)
    return KeyValue(key=told.get("key", ""), value=value, version=version_in(told, etag), answer=told)
