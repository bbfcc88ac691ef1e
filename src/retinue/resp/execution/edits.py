"""The changes that one command makes to collections. They reach the draft only if the command succeeds."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from retinue.core.collection import CONTAINER_BYTES, ELEMENT_BYTES, ZSET, Changes, Collection, Patch, size_of
from retinue.core.entries import CollectionRow
from retinue.node.limits import ITEM_BYTES
from retinue.resp.execution.draft import Draft
from retinue.resp.execution.writes import StoredValue
from retinue.resp.protocol.replies import WRONG_TYPE, CommandError


def _elements(edit: Edit, spans: Sequence[range]) -> Changes:
    """The fields with these ranks, and their values."""
    order, step = edit.open().order, -1 if edit.base.type == ZSET else 1
    return dict([pair[::step] for span in spans for pair in order[span.start : span.stop]])


def _length(edit: Edit, spans: Sequence[range]) -> int:
    """The bytes of the elements with these ranks."""
    elements = _elements(edit, spans)
    return size_of(edit.base.type, elements) - len(elements) * ELEMENT_BYTES[edit.base.type]


class Edit(Patch):
    """A command's patch of one key."""

    __slots__ = ("expires_ms",)

    def __init__(self, base: Collection, expires_ms: int, *, is_fresh: bool) -> None:
        super().__init__(base, is_fresh=is_fresh)
        self.expires_ms = expires_ms

    @property
    def count(self) -> int:
        """The number of elements, with the changes so far."""
        return self.collection.count

    def open(self) -> Any:
        """The container, with the changes so far; see `Collection.open`."""
        return self.collection.open()


class Edits:
    """The edits of one command, by key."""

    def __init__(self, draft: Draft) -> None:
        self.draft = draft
        self.protocol = draft.client.protocol
        self._edits: dict[bytes, Edit] = {}

    def of(self, raw_key: bytes, type_: int) -> Edit:
        """The edit of a key's collection, which is empty if it has none. Raises `CommandError` for another type."""
        if (edit := self._edits.get(raw_key)) is None:
            if (row := self.draft.find(self.draft.name_of(raw_key))) is None:
                return self.replace(raw_key, type_)
            if row.encoding != type_ or not isinstance(row, CollectionRow):
                raise CommandError(WRONG_TYPE)
            edit = self._edits[raw_key] = Edit(row.collection, row.expires_ms, is_fresh=False)
        return edit

    def replace(self, raw_key: bytes, type_: int, expires_ms: int = 0) -> Edit:
        """The edit of an empty collection that replaces whatever the key has."""
        edit = self._edits[raw_key] = Edit(Collection(type_), expires_ms, is_fresh=True)
        return edit

    def store(self, raw_key: bytes, type_: int, elements: Changes, expires_ms: int = 0) -> None:
        """Replace whatever the key has with these elements."""
        self.draft.expect(len(elements))
        self.replace(raw_key, type_, expires_ms).update(elements)

    def remove(self, raw_key: bytes, type_: int, *spans: range) -> None:
        """Remove the elements with these ascending ranks. If that is cheaper, the others are written again instead."""
        edit, spans = self.of(raw_key, type_), tuple(filter(None, spans))
        if not (removed := sum(map(len, spans))):
            return
        kept = edit.count - removed
        self.draft.expect(min(kept, removed))
        if kept < removed or type_ == ZSET:
            rest = list(map(range, [0, *[span.stop for span in spans]], [*[span.start for span in spans], edit.count]))
            all_bytes = edit.collection.size_bytes - CONTAINER_BYTES - edit.count * ELEMENT_BYTES[type_]
            kept_bytes = _length(edit, rest) if kept < removed else all_bytes - _length(edit, spans)
            # Only the removals of a sorted set name their elements in the log.
            removed_bytes = all_bytes - kept_bytes if type_ == ZSET else 0
            if self._cost(kept, kept_bytes + CONTAINER_BYTES) < self._cost(removed, removed_bytes):
                self.store(raw_key, type_, _elements(edit, rest), edit.expires_ms)
                return
            self.draft.expect(removed)
        edit.update(dict.fromkeys(_elements(edit, spans)))

    def _cost(self, count: int, size_bytes: int) -> tuple[bool, int]:
        """Whether writing so many elements would exceed `batch_limit_bytes`, and the memory that it takes."""
        is_refused = count > 1 and size_bytes > self.draft.limits.batch_bytes
        return is_refused, count * ITEM_BYTES + size_bytes

    def pop(self, raw_key: bytes, type_: int, most: int, *, is_first: bool) -> list[tuple[Any, bytes]]:
        """Remove up to so many elements at one end. Returns their pairs in the container's `order`, from that end."""
        edit = self.of(raw_key, type_)
        span = range(min(most, edit.count)) if is_first else range(max(edit.count - most, 0), edit.count)
        self.draft.expect(len(span))
        pairs: list[tuple[Any, bytes]] = edit.open().order[span.start : span.stop]
        self.remove(raw_key, type_, span)
        if pairs:
            self.draft.take([element for _, element in pairs])
        return pairs if is_first else pairs[::-1]

    def keep(self) -> None:
        """Put the edits into the draft, all or none. An empty collection is deleted. Raises `CommandError`."""
        draft = self.draft
        changed: dict[str, StoredValue | None] = {}
        for raw_key, edit in self._edits.items():
            if not edit.count:
                if draft.find(key := self.draft.name_of(raw_key)) is not None:
                    draft.changed_elements += len(edit.changes)
                    changed[key] = None
            elif edit.changes:
                changed[self.draft.name_to_write(raw_key)] = StoredValue(b"", edit.base.type, edit.expires_ms, edit)
        for key, stored in changed.items():
            draft.put(key, stored)


def copy_of(draft: Draft, stored: StoredValue) -> StoredValue:
    """A value for another key. A collection is written again whole; raises `StepTooLarge` if it is too large."""
    if stored.patch is None:
        return stored
    draft.expect(stored.patch.collection.count)
    patch = Patch(Collection(stored.encoding), is_fresh=True)
    patch.update(dict(stored.patch.collection.elements()))
    return msgspec.structs.replace(stored, patch=patch)
