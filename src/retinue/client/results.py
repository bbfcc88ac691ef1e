"""What the clients return."""

from __future__ import annotations

import base64
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

MAX_PROVISIONAL_TAGS = 10_000


@dataclass(frozen=True, kw_only=True)
class KeyValue:
    """A key with its value (JSON, or bytes) and its version.

    `answer` has all that the node told, named as in docs/http.md.
    """

    key: str
    value: Any
    version: int
    answer: Mapping[str, Any] = field(repr=False)
    etag: str = field(default="", repr=False, compare=False)
    """From `get` only. As `if_version` it names this very value, also if that is not committed."""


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
    etag: str = field(default="", repr=False, compare=False)
    """As `if_version` it names this very write, also if that is not committed."""


class ProvisionalTags:
    """The ETags of the newest uncommitted values that a client has returned, by key and version.

    If such a write is lost, another one gets its version. So as `if_version`, that version stands for the ETag.
    """

    def __init__(self) -> None:
        self._tags: OrderedDict[tuple[str, int], str] = OrderedDict()

    def note(self, key: str, fields: Mapping[str, Any], etag: str) -> None:
        """A response has shown a version of `key`, with this `ETag`."""
        place = key, fields.get("version", 0)
        if fields.get("committed", True) or not etag:
            self._tags.pop(place, None)
            return
        self._tags[place] = etag
        if len(self._tags) > MAX_PROVISIONAL_TAGS:
            self._tags.popitem(last=False)

    def resolve(self, key: str, version: object) -> object:
        """The ETag for a version that was provisional; any other `if_version` as it is."""
        return self._tags.get((key, version), version) if type(version) is int else version


def key_value(told: Mapping[str, Any], etag: str = "") -> KeyValue:
    """A key as a node told it."""
    value = told.get("value")
    if told.get("encoding") == "base64" and isinstance(value, str):
        value = base64.b64decode(value)
    return KeyValue(key=told.get("key", ""), value=value, version=told.get("version", 0), answer=told, etag=etag)
