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

    When the client has returned two writes under one version, a number cannot say which is meant. So the older tag
    stays until it has been used once: that write fails its condition, and its caller reads again.
    """

    def __init__(self) -> None:
        # The tags of each version, oldest first, each with whether it has been used. "" is a committed value.
        self._tags: OrderedDict[tuple[str, int], dict[str, bool]] = OrderedDict()

    def note(self, key: str, fields: Mapping[str, Any], etag: str) -> None:
        """A response has shown a version of `key`, with this `ETag`."""
        place, tag = (key, fields.get("version", 0)), "" if fields.get("committed", True) else etag
        if tag or place in self._tags:
            unused = {older: False for older, is_used in self._tags.get(place, {}).items() if not is_used}
            self._tags[place] = unused | {tag: False}
            if len(self._tags) > MAX_PROVISIONAL_TAGS:
                self._tags.popitem(last=False)

    def resolve(self, key: str, version: object) -> object:
        """The ETag for a version that was provisional; any other `if_version` as it is."""
        tags = self._tags.get((key, version)) if type(version) is int else None
        if not tags:
            return version
        *_, newest = tags
        tag = next((older for older, is_used in tags.items() if not is_used), newest)
        tags[tag] = True
        return tag or version


def key_value(told: Mapping[str, Any], etag: str = "") -> KeyValue:
    """A key as a node told it."""
    value = told.get("value")
    if told.get("encoding") == "base64" and isinstance(value, str):
        value = base64.b64decode(value)
    return KeyValue(key=told.get("key", ""), value=value, version=told.get("version", 0), answer=told, etag=etag)
