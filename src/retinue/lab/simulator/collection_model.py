"""A model of collections that shares no code with them: plain tuples, changed by commands or by the log."""

from bisect import bisect_right
from collections.abc import Collection, Iterable
from operator import itemgetter
from typing import Any, NamedTuple

import msgspec

from retinue.core.entries import CollectionRow, Entry, Row
from retinue.core.keyspace.collection import HASH, LIST, ZSET
from retinue.core.keyspace.datatypes import SortedSet
from retinue.core.keyspace.names import POP_RECEIPTS_NAME

QUEUES = ("queue/a", "queue/b")
"""Lists that are only pushed to and popped from, so that each element can be accounted for."""

USUAL_KEY = {LIST: "mixed/list", HASH: "mixed/hash", ZSET: "mixed/zset"}
MIXED_KEYS = tuple(USUAL_KEY.values())
COLLECTION_KEYS = (*QUEUES, *MIXED_KEYS, POP_RECEIPTS_NAME)


class Value(NamedTuple):
    """The state of a key that exists."""

    type: int
    elements: tuple[Any, ...]
    """The elements of a list, the bytes of a string, or else sorted pairs of field and value."""
    expires_ms: int = 0


def value_of(row: Row | None) -> Value | None:
    """Convert a row of the store to the model's `Value`; `None` for an absent key."""
    if row is None:
        return None
    if not isinstance(row, CollectionRow):
        return Value(0, (row.value,), row.expires_ms)
    if row.encoding == ZSET:
        return _value(row, [(member, score) for score, member in SortedSet(row.collection).in_order()])
    return _value(row, row.collection.elements())


def _value(row: Row, pairs: Iterable[tuple[Any, Any]]) -> Value:
    ordered = sorted(pairs)
    return Value(row.encoding, tuple(map(itemgetter(1), ordered) if row.encoding == LIST else ordered), row.expires_ms)


def visible(value: Value | None, now_ms: int, ignored: Collection[bytes] = ()) -> Value | None:
    """A value without the `ignored` elements or fields; `None` if it is empty or has expired."""
    if value is None or 0 < value.expires_ms <= now_ms:
        return None
    if ignored:
        kept = (each for each in value.elements if (each[0] if isinstance(each, tuple) else each) not in ignored)
        value = value._replace(elements=tuple(kept))
    return value if value.elements else None


class ModelCommand(NamedTuple):
    """A command on one key."""

    name: str
    """The command: `push`, `pop`, `put`, `expire` or `read`; or `set` or `delete`, which do not read the key."""
    key: str
    type: int = 0
    argument: Any = None
    is_left: bool = False

    @property
    def reads(self) -> bool:
        """Whether the command depends on the key's current value."""
        return self.name not in ("set", "delete")

    def outcome(self, old: Value | None) -> Value | None:
        """The value that the key has after this command, if it had `old` before; `None` for an absent key."""
        if not self.reads:
            return None if self.argument is None else Value(0, (self.argument,))
        if self.name == "read" or (old is not None and old.type != self.type):
            return old
        _, elements, expires_ms = old or Value(self.type, ())
        if self.name == "push":
            elements = (*reversed(self.argument), *elements) if self.is_left else (*elements, *self.argument)
        elif self.name == "pop" and self.type == ZSET:
            elements = tuple(sorted(sorted(elements, key=itemgetter(1, 0))[1:]))
        elif self.name == "pop":
            elements = elements[1:] if self.is_left else elements[:-1]
        elif self.name == "put":
            elements = tuple(sorted(pair for pair in (dict(elements) | self.argument).items() if pair[1] is not None))
        else:
            expires_ms = self.argument
        return Value(self.type, elements, expires_ms) if elements else None


class KeyHistory:
    """The successive values of one key, computed from its writes in a log."""

    def __init__(self, writes: Iterable[Row]) -> None:
        self.versions = [0]
        self.values: list[Value | None] = [None]
        fields: dict[Any, Any] = {}
        for row in writes:
            if row.encoding < HASH:
                fields, value = {}, None if row.deleted else value_of(row)
            else:
                is_fresh, changes = msgspec.msgpack.decode(row.value)
                has_base = (old := self.values[-1]) is not None and old.type == row.encoding
                merged = fields | changes if has_base and not is_fresh else changes
                fields = {field: each for field, each in merged.items() if each is not None}
                value = _value(row, fields.items())
            self.versions.append(row.version)
            self.values.append(value)

    def between(self, first: int, last: int) -> list[Value | None]:
        """The values that the key has had after the versions from `first` to `last`, in order."""
        return self.values[bisect_right(self.versions, first) - 1 : bisect_right(self.versions, last)]

    def at(self, version: int) -> Value | None:
        """The state after a version."""
        return self.between(version, version)[0]


def writes_by_key(entries: Iterable[Entry]) -> dict[str, list[Row]]:
    """What these entries write to each key of the model."""
    writes: dict[str, list[Row]] = {key: [] for key in COLLECTION_KEYS}
    for entry in entries:
        if not entry.key or entry.key in writes:
            for key, row in entry.rows().items():
                if key in writes:
                    writes[key].append(row)
    return writes
