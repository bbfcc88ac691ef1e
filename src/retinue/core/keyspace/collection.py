"""Collections: hashes, sets, sorted sets, lists and streams as immutable values, and the patches that change them.

The log has a *patch*: the new value of each field that has changed, `None` if it is gone. A *fresh* patch replaces the
key. So a patch is idempotent, as a put is, and may be replayed over a fuzzy checkpoint.

A change gives a new `Collection` in O(log n), and the old one stays valid. All collections that descend from one
another share one container (`containers.py`), which holds the elements of the one that was opened last. Every other
collection stores its difference from a neighbour, and `open` applies the differences on the way: Baker's rerooting. So
a command can work on the outcome of its batch while readers see the committed state, and a batch that is refused needs
no undoing.

This module treats all types alike. Commands use the typed classes of `datatypes/`.
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from typing import Any

import msgspec
from zlib_ng.zlib_ng import crc32

from retinue.core.keyspace.containers import SMALL_ELEMENTS, Container, Elements, Map, ScoredMap, Series
from retinue.core.keyspace.garbage import Garbage

HASH, SET, ZSET, LIST, STREAM = range(2, 7)
"""The types of collections, as the `encoding` of a row. Lower encodings are those of strings."""

COLLECTION_NAMES = {HASH: "hash", SET: "set", ZSET: "zset", LIST: "list", STREAM: "stream"}

TYPE_NAMES = dict.fromkeys(range(-1, HASH), "string") | COLLECTION_NAMES
"""What Redis calls the type of each `encoding`."""

ELEMENT_BYTES = {HASH: 140, SET: 100, ZSET: 200, LIST: 150, STREAM: 160}
"""The approximate memory that an element takes beside its own bytes."""

CONTAINER_BYTES = 900

POSITION_GAP = 1 << 16
"""The distance between the positions of pushed elements, which leaves room for insertions."""

DIGEST_CHUNK = 2000

Changes = dict[Any, Any]
"""Fields with their new values; `None` removes."""

_CONTAINERS: dict[int, Callable[[Changes], Container]] = {
    HASH: Map,
    SET: Map,
    ZSET: ScoredMap,
    LIST: Series,
    STREAM: Series,
}

Page = list[tuple[Any, Any]]
"""Some fields of a collection with their values."""

encode_patch = msgspec.msgpack.Encoder().encode
decode_patch = msgspec.msgpack.Decoder(tuple[bool, dict[bytes | int, bytes | float | None]]).decode
"""Decodes a patch into two parts: whether it is fresh (it replaces the key's whole value), and its changes."""


def element_bytes(type_: int, field: Any, value: Any) -> int:
    """What an element adds to the size of its collection."""
    return ELEMENT_BYTES[type_] + (0 if type_ == LIST else len(field)) + (0 if type_ == ZSET else len(value))


def own_bytes_of(type_: int, elements: Changes) -> int:
    """The length of these fields and values. Positions and scores do not count."""
    fields_bytes = 0 if type_ == LIST else sum(map(len, elements))
    return fields_bytes + (0 if type_ == ZSET else sum(map(len, elements.values())))


def pages_of(type_: int, elements: Iterable[tuple[Any, Any]], size_bytes: int) -> Iterator[tuple[Page, int]]:
    """The elements in pages of about this size, each with its actual size."""
    page: Page = []
    held = 0
    for element in elements:
        page.append(element)
        held += element_bytes(type_, *element)
        if held >= size_bytes:
            yield page, held
            page, held = [], 0
    if page:
        yield page, held


class Collection:
    """One state of a collection; a new one is empty."""

    __slots__ = ("_container", "_difference", "_neighbour", "_patched", "count", "size_bytes", "type")

    def __init__(
        self, type_: int, container: Container | None = None, count: int = 0, size_bytes: int = CONTAINER_BYTES
    ) -> None:
        self.type = type_
        self.count = count
        self.size_bytes = size_bytes
        """The approximate memory that the collection takes."""
        self._container = _CONTAINERS[type_]({}) if container is None else container
        self._neighbour: Collection | None = None
        """The state from which this one is stored as a difference; `None` if the container holds this state."""
        self._difference: Changes = {}
        """The changes that turn the elements of the collection `_neighbour` into those of this one."""
        self._patched: tuple[bytes, Collection] | None = None
        """A cache for `patched`: an encoded patch to this collection that is in the log, and its result."""

    @property
    def own_bytes(self) -> int:
        """The length of all fields and values; see `own_bytes_of`."""
        return self.size_bytes - CONTAINER_BYTES - self.count * ELEMENT_BYTES[self.type]

    def open(self) -> Container:
        """Make the container, which related collections share, hold this collection's elements, and return it.

        The caller may only read it, and only until another collection that shares it is used.
        """
        container = self._container
        if self._neighbour is not None:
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
        return self.open().copy()

    def detached(self, *, with_elements: bool = True) -> Collection:
        """A copy that may be kept for long, but cannot be opened. Keeping the original would keep all later changes."""
        return _Detached(self, self.elements() if with_elements else Elements(None, []))

    def leave_to(self, garbage: Garbage) -> None:
        """If the collection is large, have its container and each copy freed in slices when their last user ends."""
        container = self._container
        if container.garbage is None and self.count > SMALL_ELEMENTS:
            container.garbage = garbage
            garbage.add_after(container, container.parts())

    def _with(self, changes: Changes) -> Collection:
        """The collection that results from these changes.

        This takes half the time of a `Patch`, which matters because every follower does it for every write.
        """
        container, difference = self.open(), {}
        type_, count, size_bytes = self.type, self.count, self.size_bytes
        for field, value in changes.items():
            old = difference[field] = container.put(field, value)
            if added := (old is None) - (value is None):  # 1 for a new element, -1 for a removed one
                count += added
                size_bytes += added * (ELEMENT_BYTES[type_] + (0 if type_ == LIST else len(field)))
            if type_ != ZSET:
                size_bytes += len(value or b"") - len(old or b"")
        self._neighbour, self._difference = Collection(type_, container, count, size_bytes), difference
        return self._neighbour

    def patched(self, patch: bytes, *, is_final: bool = False) -> Collection:
        """The collection that results from applying an encoded patch to this one.

        The result is cached for another call with the same patch, unless `is_final` says that none will follow.
        """
        if self._patched is None or self._patched[0] != patch:
            is_fresh, changes = decode_patch(patch)
            self._patched = patch, collection_of(self.type, changes) if is_fresh else self._with(changes)
        collection = self._patched[1]
        if is_final:
            self._patched = None
            collection.open()  # From now on the outcome does not refer to this state, which can be freed.
        return collection

    def chunks(self, size_bytes: int) -> Iterator[bytes]:
        """The elements, encoded as patches of about `size_bytes` each.

        None of the patches is fresh, so each adds to the elements of those before it.
        """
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
        """A task that computes a checksum of the elements, which is the same on every node."""
        total = 0
        for number, element in enumerate(self.elements(), 1):
            total += crc32(encode_patch(element))
            if not number % DIGEST_CHUNK:
                yield
        return total


class _Detached(Collection):
    """A state that has a copy of its elements, and no container."""

    __slots__ = ("_elements",)

    def __init__(self, original: Collection, elements: Elements) -> None:
        self.type, self.count, self.size_bytes = original.type, original.count, original.size_bytes
        self._elements = elements

    def elements(self) -> Elements:
        return self._elements


def collection_of(type_: int, changes: Changes) -> Collection:
    """The collection that a fresh patch creates, built by one sort. It may keep the dictionary `changes`."""
    if None in changes.values():
        changes = {field: value for field, value in changes.items() if value is not None}
    size_bytes = CONTAINER_BYTES + len(changes) * ELEMENT_BYTES[type_] + own_bytes_of(type_, changes)
    return Collection(type_, _CONTAINERS[type_](changes), len(changes), size_bytes)


class Patch:
    """A patch under construction: changes to the collection `base`, which itself stays as it is."""

    __slots__ = ("_before", "base", "changes", "collection", "is_fresh", "size_bytes")

    def __init__(self, base: Collection, is_fresh: bool = False) -> None:
        self.base = base
        self.is_fresh = is_fresh
        """Whether the patch replaces whatever the key has. If so, `base` is empty."""
        self.collection = base
        """The collection that results from the changes so far."""
        self.changes: Changes = {}
        self.size_bytes = CONTAINER_BYTES if is_fresh else 0
        """An upper bound of the patch's size in the log, and of what it adds to the data."""
        self._before: Collection | None = None
        """The earlier collection that is stored as its difference from `collection`, which each `put` extends.

        It is `None` if the next `put` must make a new `collection`, and may not change the present one in place.
        """

    def _open(self) -> Container:
        """The container with the elements of `collection`, the result of the changes so far. See `Collection.open`."""
        collection = self.collection
        return collection._container if collection._neighbour is None else collection.open()

    def put(self, field: Any, value: Any, /) -> Any:
        """Set a field, or remove it if `value` is `None`. Returns its previous value."""
        # Every write of an element comes here, so `_open` and `element_bytes` are inlined.
        collection, before = self.collection, self._before
        container = collection._container if collection._neighbour is None else collection.open()
        old = container.put(field, value)
        if old is None and value is None:
            return None
        type_ = collection.type
        if before is None:
            before = self._before = collection
            collection = Collection(type_, container, before.count, before.size_bytes)
            self.collection = before._neighbour = collection
        before._difference.setdefault(field, old)
        self.changes[field] = value
        field_bytes = ELEMENT_BYTES[type_] if type_ == LIST else ELEMENT_BYTES[type_] + len(field)
        value_bytes = 0 if value is None or type_ == ZSET else len(value)
        self.size_bytes += field_bytes + value_bytes
        if old is None:
            collection.count += 1
            collection.size_bytes += field_bytes + value_bytes
        elif value is None:
            collection.count -= 1
            collection.size_bytes -= field_bytes if type_ == ZSET else field_bytes + len(old)
        elif type_ != ZSET:
            collection.size_bytes += value_bytes - len(old)
        return old

    def update(self, changes: Mapping[Any, Any], /) -> None:
        """Put each of these fields. If they are all of a large new collection, it is built by one sort."""
        if self.is_fresh and not self.changes and len(changes) > SMALL_ELEMENTS and None not in changes.values():
            self.changes = dict(changes)
            self.collection = collection_of(self.base.type, self.changes.copy())
            self.size_bytes = self.collection.size_bytes
            return
        for field, value in changes.items():
            self.put(field, value)

    def absorb(self, later: Patch) -> None:
        """Merge a later patch into this one. Its base must be the collection that this patch has produced."""
        self.changes |= later.changes
        self.size_bytes += later.size_bytes
        self.collection, self._before = later.collection, None

    def encode(self) -> bytes:
        """Encode this patch for the log. Its result may be cached in `base`, so that applying it there reuses that."""
        encoded = encode_patch((self.is_fresh, self.changes))
        if self.collection is not self.base and not self.is_fresh:
            self.base._patched = encoded, self.collection
        return encoded
