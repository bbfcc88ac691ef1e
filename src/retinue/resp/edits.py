"""The changes that one command makes to collections. They reach the draft only if the command succeeds."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from retinue.core.collection import CONTAINER_BYTES, ELEMENT_BYTES, ZSET, Changes, Collection, Patch
from retinue.core.entries import CollectionRow
from retinue.resp.draft import MAX_CHANGES, TOO_MANY_CHANGES, Aborted, Draft
from retinue.resp.keys import View, key_of, key_to_find
from retinue.resp.replies import WRONG_TYPE, CommandError
from retinue.resp.writes import StoredValue

MAX_ELEMENTS = 1_000_000
"""The size of a collection: a checkpoint copies its references in one step."""

MAX_VISITS = 50_000
"""The elements that work without a pause may read: a write, a transaction or a script."""

SEARCHED_PER_VISIT, KEY_VISITS = 10, 5
"""Comparing so many elements of a list counts as one visit, and looking up one of several keys as so many."""

TOO_MANY_VISITS = (
    f"ERR a write, transaction or script visits at most {MAX_VISITS} elements, or searches "
    f"{MAX_VISITS * SEARCHED_PER_VISIT} of a list. Nothing was written: use smaller ranges, counts or keys, or read "
    "outside of transactions and scripts."
)


def visit(view: View, count: float) -> None:
    """Charge atomic work for reading so many elements. Raises `Aborted` beyond `MAX_VISITS`."""
    if isinstance(view, Draft):
        view.visits += count
        view.budget.work += count
        if view.visits > MAX_VISITS:
            raise Aborted(TOO_MANY_VISITS)


def visit_at_once(view: View, count: float) -> None:
    """Like `visit`, for a step that not even a job can divide. Raises `CommandError` there."""
    visit(view, count)
    if count > MAX_VISITS:
        raise CommandError(
            f"ERR this command visits at most {MAX_VISITS} elements at once: use fewer arguments, a smaller count or a "
            "shorter pattern"
        )


def fits_batch(order: Any, spans: Sequence[range], limit_bytes: int) -> bool:
    """Whether one batch can write the elements with these ranks."""
    if (count := sum(map(len, spans))) <= 1 or count > MAX_CHANGES:
        return count <= 1
    return sum(len(each) for pair in _pairs(order, spans) for each in pair if isinstance(each, bytes)) <= limit_bytes


def _pairs(order: Any, spans: Sequence[range]) -> list[Any]:
    return [pair for span in spans for pair in order[span.start : span.stop]]


class Edit(Patch):
    """A command's patch of one key."""

    __slots__ = ("expires_ms", "puts")

    def __init__(self, base: Collection, expires_ms: int, *, is_fresh: bool) -> None:
        super().__init__(base, is_fresh=is_fresh)
        self.expires_ms = expires_ms
        self.puts = 0
        """The changes so far; a field counts each time."""

    @property
    def count(self) -> int:
        """The number of elements, with the changes so far."""
        return self.collection.count

    def open(self) -> Any:
        """The container, with the changes so far; see `Collection.open`."""
        return self.collection.open()

    def put(self, field: Any, value: Any) -> Any:
        """See `Patch`. Raises `Aborted` beyond `MAX_CHANGES`."""
        old = Patch.put(self, field, value)
        self.puts += old is not None or value is not None
        if self.puts > MAX_CHANGES:
            raise Aborted(TOO_MANY_CHANGES)
        return old


class Edits:
    """The edits of one command, by key."""

    def __init__(self, draft: Draft) -> None:
        self.draft = draft
        self.protocol = draft.client.protocol
        self._edits: dict[bytes, Edit] = {}

    def of(self, raw_key: bytes, type_: int) -> Edit:
        """The edit of a key's collection, which is empty if it has none. Raises `CommandError` for another type."""
        if (edit := self._edits.get(raw_key)) is None:
            if (row := self.draft.find(key_to_find(raw_key))) is None:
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
        if len(elements) > MAX_CHANGES:
            raise Aborted(TOO_MANY_CHANGES)
        self.replace(raw_key, type_, expires_ms).update(elements)

    def remove(self, raw_key: bytes, type_: int, *spans: range) -> None:
        """Remove the elements with these ascending ranks. If that is cheaper, the others are written again instead."""
        edit, spans = self.of(raw_key, type_), tuple(filter(None, spans))
        if not (removed := sum(map(len, spans))):
            return
        kept, order = edit.count - removed, edit.open().order
        if min(kept, removed) > MAX_CHANGES:
            raise Aborted(TOO_MANY_CHANGES)
        limit_bytes = self.draft.client.node.settings.batch_limit_bytes
        is_cheaper = kept * edit.collection.size_bytes < removed * edit.count * ELEMENT_BYTES[type_]
        # Only the removals of a sorted set name their elements in the log.
        if is_cheaper or removed > MAX_CHANGES or (type_ == ZSET and not fits_batch(order, spans, limit_bytes)):
            rest = list(map(range, [0, *[span.stop for span in spans]], [*[span.start for span in spans], edit.count]))
            if removed > MAX_CHANGES or fits_batch(order, rest, limit_bytes - CONTAINER_BYTES):
                elements = dict(pair[::-1] if type_ == ZSET else pair for pair in _pairs(order, rest))
                self.store(raw_key, type_, elements, edit.expires_ms)
                return
        edit.update({pair[type_ == ZSET]: None for pair in _pairs(order, spans)})

    def pop(self, raw_key: bytes, type_: int, most: int, *, is_first: bool) -> list[tuple[Any, bytes]]:
        """Remove up to so many elements at one end. Returns their pairs in the container's `order`, from that end."""
        edit = self.of(raw_key, type_)
        span = range(min(most, edit.count)) if is_first else range(max(edit.count - most, 0), edit.count)
        visit(self.draft, len(span))
        pairs: list[tuple[Any, bytes]] = edit.open().order[span.start : span.stop]
        self.remove(raw_key, type_, span)
        return pairs if is_first else pairs[::-1]

    def keep(self) -> None:
        """Put the edits into the draft, all or none. An empty collection is deleted. Raises `CommandError`."""
        draft = self.draft
        changed: dict[str, StoredValue | None] = {}
        for raw_key, edit in self._edits.items():
            if edit.count > MAX_ELEMENTS and edit.count > edit.base.count:
                raise CommandError(
                    f"ERR a collection has at most {MAX_ELEMENTS} elements. Nothing was written: remove some, or use "
                    "another key."
                )
            if not edit.count:
                if draft.find(key := key_to_find(raw_key)) is not None:
                    draft.changed_elements += len(edit.changes)
                    changed[key] = None
            elif edit.changes:
                changed[key_of(raw_key)] = StoredValue(b"", edit.base.type, edit.expires_ms, edit)
        for key, stored in changed.items():
            draft.put(key, stored)


def copy_of(stored: StoredValue) -> StoredValue:
    """A value for another key. A collection is written again whole; raises `Aborted` if it is too large."""
    if stored.patch is None:
        return stored
    if stored.patch.collection.count > MAX_CHANGES:
        raise Aborted(TOO_MANY_CHANGES)
    patch = Patch(Collection(stored.encoding), is_fresh=True)
    patch.update(dict(stored.patch.collection.elements()))
    return msgspec.structs.replace(stored, patch=patch)
