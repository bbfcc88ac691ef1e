"""Collections: hashes, sets, sorted sets, lists and streams as immutable values, and the patches that change them.

The log has a *patch*: the new value of each field that has changed, `None` if it is gone. A *fresh* patch replaces the
key. So a patch is idempotent, as a put is, and may be replayed over a fuzzy checkpoint.

A change gives a new `Collection` in O(log n), and the old one stays valid. All that descend from one another share one
container (`containers.py`), which holds the elements of the one that was opened last. Each other one has its difference
from a neighbour, and `open` applies the differences on the way: Baker's rerooting. So a command can work on the outcome
of its batch while readers see the committed state, and a batch that is refused needs no undoing.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping
from typing import Any

import msgspec
from zlib_ng.zlib_ng import crc32

from retinue.core.containers import Container, Elements, Map, ScoredMap, Series

HASH, SET, ZSET, LIST, STREAM = range(2, 7)
"""The types, as the `encoding` of a row. Lower ones are strings."""

TYPE_NAMES = ("string", "string", "hash", "set", "zset", "list", "stream")

ELEMENT_BYTES = {HASH: 140, SET: 100, ZSET: 200, LIST: 150, STREAM: 160}
"""The memory that an element takes beside its own bytes, about."""

CONTAINER_BYTES = 900

POSITION_GAP = 1 << 16
"""The distance between the positions of pushed elements, which leaves room for insertions."""

DRAIN_MS = 1500.0
"""How long a planned transfer or stop waits for pop receipts to be removed."""

DIGEST_STEP = 2000

_CONTAINERS: dict[int, type[Container]] = {HASH: Map, SET: Map, ZSET: ScoredMap, LIST: Series, STREAM: Series}

Changes = dict[Any, Any]
"""Fields with their new values; `None` removes."""

encode_patch = msgspec.msgpack.Encoder().encode
decode_patch = msgspec.msgpack.Decoder(tuple[bool, dict[bytes | int, bytes | float | None]]).decode
"""Whether a patch is fresh, and its changes."""


def element_bytes(type_: int, field: Any, value: Any) -> int:
    """What an element adds to the size of its collection."""
    return ELEMENT_BYTES[type_] + (0 if type_ == LIST else len(field)) + (0 if type_ == ZSET else len(value))


def size_of(type_: int, elements: Changes) -> int:
    """What these elements add to the size of their collection."""
    fields_bytes = 0 if type_ == LIST else sum(map(len, elements))
    return (
        ELEMENT_BYTES[type_] * len(elements) + fields_bytes + (0 if type_ == ZSET else sum(map(len, elements.values())))
    )


class Collection:
    """One state of a collection; a new one is empty."""

    __slots__ = ("_container", "_difference", "_neighbour", "_patched", "count", "size_bytes", "type")

    def __init__(self, type_: int, container: Container | Elements | None = None) -> None:
        self.type = type_
        self.count = 0
        self.size_bytes = CONTAINER_BYTES
        """The memory that it takes, about."""
        self._container = container or _CONTAINERS[type_]()
        self._neighbour: Collection | None = None
        """`None` if the container holds this state."""
        self._difference: Changes = {}
        """What turns the neighbour into this state."""
        self._patched: tuple[bytes, Collection] | None = None
        """A patch in the log above this state, with its outcome."""

    def open(self) -> Any:
        """The container with this state, to be read only, and only until a related collection is used."""
        container = self._container
        if self._neighbour is not None:
            assert isinstance(container, Container)
            path = [self]
            while (neighbour := path[-1]._neighbour) is not None:
                path.append(neighbour)
            held = path.pop()
            for each in reversed(path):
                held._difference = {field: container.put(field, value) for field, value in each._difference.items()}
                held._neighbour, each._neighbour, each._difference = each, None, {}
                held = each
        return container

    def elements(self) -> Elements:
        """A copy of the fields with their values. It takes about 20 ms for a million."""
        return self._container if isinstance(self._container, Elements) else self.open().copy()

    def detached(self, *, with_elements: bool = True) -> Collection:
        """A copy to keep for long, which cannot be opened. This one would keep all later changes in memory."""
        return self._like(self.elements() if with_elements else Elements([]))

    def _like(self, container: Container | Elements) -> Collection:
        other = Collection(self.type, container)
        other.count, other.size_bytes = self.count, self.size_bytes
        return other

    def _with(self, changes: Changes) -> Collection:
        """Like a `Patch` with these changes, in half the time: every follower does this for every write."""
        container = self.open()
        other = self._neighbour = self._like(container)
        self._difference = dict(zip(changes, map(container.put, changes, changes.values()), strict=True))
        for sign, elements in ((1, changes), (-1, self._difference)):
            present = {field: value for field, value in elements.items() if value is not None}
            other.count += sign * len(present)
            other.size_bytes += sign * size_of(self.type, present)
        return other

    def patched(self, patch: bytes, *, is_final: bool = False) -> Collection:
        """The outcome of an encoded patch. Unless it `is_final` for this state, the next call gets it for free."""
        if self._patched is None or self._patched[0] != patch:
            is_fresh, changes = decode_patch(patch)
            self._patched = patch, (Collection(self.type) if is_fresh else self)._with(changes)
        collection = self._patched[1]
        if is_final:
            self._patched = None
            collection.open()  # From now on it does not refer to this state, which can be freed.
        return collection

    def chunks(self, size_bytes: int) -> Iterator[bytes]:
        """The elements, as patches of about this size that are not fresh."""
        chunk: Changes = {}
        held = 0
        for field, value in self.elements():
            if held >= size_bytes:
                yield encode_patch((False, chunk))
                chunk, held = {}, 0
            chunk[field] = value
            held += element_bytes(self.type, field, value)
        yield encode_patch((False, chunk))

    def digest(self) -> Generator[None, None, int]:
        """Compute in steps a checksum of the elements that is the same on every node."""
        total = 0
        for number, element in enumerate(self.elements(), 1):
            total += crc32(encode_patch(element))
            if not number % DIGEST_STEP:
                yield
        return total


class Patch:
    """Changes to the collection `base` that are being made."""

    __slots__ = ("_before", "base", "changes", "collection", "is_fresh", "size_bytes")

    def __init__(self, base: Collection, *, is_fresh: bool = False) -> None:
        self.base = base
        self.is_fresh = is_fresh
        """`base` is empty, and the patch replaces whatever the key has."""
        self.collection = base
        """The outcome so far."""
        self.changes: Changes = {}
        self.size_bytes = CONTAINER_BYTES if is_fresh else 0
        """At least what it takes in the log, and what it adds to the data."""
        self._before: Collection | None = None
        """The neighbour of `collection`, as long as `put` may change that."""

    def put(self, field: Any, value: Any) -> Any:
        """Set a field, or remove it if `value` is `None`. Returns its previous value."""
        collection, before = self.collection, self._before
        container: Any = collection._container if collection._neighbour is None else collection.open()
        old = container.put(field, value)
        if old is None and value is None:
            return None
        if before is None:
            before = self._before = collection
            collection = self.collection = before._neighbour = before._like(container)
        before._difference.setdefault(field, old)
        self.changes[field] = value
        type_ = collection.type
        if value is not None:
            self.size_bytes += (added_bytes := element_bytes(type_, field, value))
            collection.count += 1
            collection.size_bytes += added_bytes
        else:
            self.size_bytes += element_bytes(type_, field, b"")
        if old is not None:
            collection.count -= 1
            collection.size_bytes -= element_bytes(type_, field, old)
        return old

    def update(self, changes: Mapping[Any, Any]) -> None:
        """Put each of these."""
        for field, value in changes.items():
            self.put(field, value)

    def push(self, element: bytes, *, is_left: bool) -> None:
        """Add an element at one end of a list."""
        order = self.collection.open().order
        self.put((order[0][0] - POSITION_GAP if is_left else order[-1][0] + POSITION_GAP) if order else 0, element)

    def absorb(self, later: Patch) -> None:
        """Include a patch whose base is the outcome of this one."""
        self.changes |= later.changes
        self.size_bytes += later.size_bytes
        self.collection, self._before = later.collection, None

    def encode(self) -> bytes:
        """The patch for the log. When it is applied to `base`, its outcome is used again."""
        encoded = encode_patch((self.is_fresh, self.changes))
        if self.collection is not self.base and not self.is_fresh:
            self.base._patched = encoded, self.collection
        return encoded
