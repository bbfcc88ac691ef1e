"""Result types of the clients, and how they are taken from a response."""

from collections import OrderedDict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from retinue.client.exchange import Response
from retinue.errors import RetinueError, Unreachable

MAX_PROVISIONAL_TAGS = 10_000


@dataclass(frozen=True, kw_only=True)
class KeyValue[V = Any]:
    """A key with its value and version. After a read with `type=Session`, it is a `KeyValue[Session]`."""

    key: str
    """The key, as text."""
    value: V
    """The decoded JSON value, or bytes. For a collection, `get` gives its elements, and `scan` and `watch` give `None`.

    A string in a collection is a `str` if it is valid UTF-8, and `bytes` otherwise.
    """
    version: int
    """The version of the key's last write. Pass it as `if_version` for a compare-and-set."""
    answer: Mapping[str, Any] = field(repr=False)
    """All fields of the node's HTTP response."""
    etag: str = field(default="", repr=False, compare=False)
    """The entity tag, set by `get` and `get_many`. As `if_version` it identifies this value, even if uncommitted."""
    expires_ms: int | None = None
    """When the value expires, as a Unix timestamp in milliseconds; `None` without a TTL."""
    type: str = "string"
    """`string` for all that `put` stores; of a collection `hash`, `set`, `zset`, `list` or `stream`."""


@dataclass(frozen=True, kw_only=True)
class Listing[V = Any]:
    """The result of `scan`. Iterate over it for the keys, in order."""

    items: list[KeyValue[V]]
    """The keys with their values, in order."""
    next: str | None
    """Pass it as `after` to continue; `None` after the last key."""
    version: int
    """The version whose state all these keys show. A watch from it misses no change."""
    left_out: list[str] = field(default_factory=list)
    """Sentences that name the binary and long keys with the prefix, which only Redis clients can read."""

    def __iter__(self) -> Iterator[KeyValue[V]]:
        return iter(self.items)

    def __len__(self) -> int:
        return len(self.items)


@dataclass(frozen=True, kw_only=True)
class WriteReceipt:
    """The result of an acknowledged write."""

    version: int
    """The version that the write gave to its keys."""
    committed: bool
    """False only if the write required fewer acknowledgements than the write quorum."""
    acks: int
    """The number of followers that had acknowledged it."""
    required_quorum: int
    """The number of acknowledgements that it required."""
    session: str
    """A session token. Pass it as `min_version` to read this write from another client."""
    answer: Mapping[str, Any] = field(repr=False)
    """All fields of the node's HTTP response."""
    etag: str = field(default="", repr=False, compare=False)
    """The entity tag. As `if_version` it identifies exactly this write, even if it is not committed."""
    expires_ms: int | None = None
    """When the value expires, as a Unix timestamp in milliseconds; `None` without a TTL.

    It is also `None` if a retry was answered after the value had been replaced or deleted.
    """


class ProvisionalTags:
    """The ETags of the most recent uncommitted values that a client has returned, by key and version.

    If an uncommitted write is lost, another write gets its version number. So when a program passes such a version as
    `if_version`, the client sends the ETag instead.

    If the client has returned two writes with one version, the number is ambiguous. The older tag is then kept until a
    write with it has failed its condition, after which that caller reads again.
    """

    def __init__(self) -> None:
        # The tags of each version, oldest first, each with whether it was rejected. "" is a committed value.
        self._tags: OrderedDict[tuple[str, int], dict[str, bool]] = OrderedDict()

    def __getstate__(self) -> dict[str, object]:
        """Pickle a copy, because other threads may record tags meanwhile."""
        return {"_tags": self._tags.copy()}

    def record(self, key: str, fields: Mapping[str, Any], etag: str = "") -> None:
        """Record the version and `ETag` that a response returned for `key`."""
        entry, tag = (key, fields.get("version", 0)), "" if fields.get("committed", True) else etag
        if tag or entry in self._tags:
            kept = {older: False for older, is_rejected in self._tags.get(entry, {}).items() if not is_rejected}
            self._tags[entry] = kept | {tag: False}
            if len(self._tags) > MAX_PROVISIONAL_TAGS:
                self._tags.popitem(last=False)

    def resolve(self, key: str, version: object) -> object:
        """Return the ETag if `version` was provisional, else `version` unchanged."""
        tags = self._tags_of(key, version)
        if not tags:
            return version
        *_, newest = tags
        return next((older for older, is_rejected in tags.items() if not is_rejected), newest) or version

    def reject(self, key: str, version: object, sent: object) -> None:
        """Record that a write has failed its condition on the ETag `sent`, which `resolve` had returned."""
        tags = self._tags_of(key, version)
        if isinstance(sent, str) and sent in tags:
            tags[sent] = True

    def _tags_of(self, key: str, version: object) -> dict[str, bool]:
        return self._tags.get((key, version), {}) if type(version) is int else {}


def key_value(fields: Mapping[str, Any], etag: str = "") -> KeyValue:
    """Build a `KeyValue` from the fields of a response."""
    value, type_ = fields.get("value"), fields.get("type", "string")
    if fields.get("encoding") == "base64" and isinstance(value, str):
        value = msgspec.convert(value, bytes)
    elif type_ != "string" and value is not None:
        value = _elements(type_, value)
    key, version, expires_ms = fields.get("key", ""), fields.get("version", 0), fields.get("expires_ms")
    return KeyValue(key=key, value=value, version=version, answer=fields, etag=etag, expires_ms=expires_ms, type=type_)


def _elements(type_: str, value: Any) -> object:
    """Decode the JSON of a collection: bytes for base64, and floats for scores."""
    if type_ == "hash":
        return {_string(name): _string(text) for name, text in (value.items() if isinstance(value, dict) else value)}
    if type_ == "zset":
        return [[_string(member), float(score)] for member, score in value]
    if type_ == "stream":
        return [[id_, [*map(_string, words)]] for id_, words in value]
    return [*map(_string, value)] if type_ in ("set", "list") else value


def _string(text: str | dict[str, str]) -> str | bytes:
    return text if isinstance(text, str) else msgspec.convert(text["base64"], bytes)


def write_receipt(fields: Mapping[str, Any], etag: str) -> WriteReceipt:
    """Build a `WriteReceipt` from the fields of a response."""
    return WriteReceipt(
        version=fields.get("version", 0),
        committed=fields.get("committed", True),
        acks=fields.get("acks", 0),
        required_quorum=fields.get("required_quorum", 0),
        session=fields.get("session", ""),
        answer=fields,
        etag=etag,
        expires_ms=fields.get("expires_ms"),
    )


def checked_fields(
    response: Response, key: str | None = None, incomplete: type[RetinueError] = Unreachable
) -> dict[str, Any]:
    """The fields of a successful read or write of `key`. Raises `incomplete` if the result is missing."""
    fields = response.json_object
    if "version" not in fields and (key is None or "value" not in fields):
        raise incomplete("The response has no result: it was truncated, or the server is not a retinue node.")
    check_key(fields, key)
    return fields


def check_key(fields: Mapping[str, object], key: str | None) -> None:
    """Raise if a response is about another key than `key`."""
    if key is not None and fields.get("key", key) != key:
        raise RetinueError(
            f"The request for key {key!r} reached the node as one for {fields['key']!r}: make the proxy pass paths "
            "unchanged (nginx: proxy_pass without a path)."
        )
