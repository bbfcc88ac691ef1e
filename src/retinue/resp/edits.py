"""The changes that one command makes to collections. They reach the draft only if the command succeeds."""

from __future__ import annotations

from typing import Any

import msgspec

from retinue.core.collection import Collection, Patch
from retinue.core.entries import CollectionRow
from retinue.resp.draft import MAX_CHANGES, TOO_MANY_CHANGES, Aborted, Draft
from retinue.resp.keys import key_of, key_to_find
from retinue.resp.replies import WRONG_TYPE, CommandError
from retinue.resp.writes import StoredValue

MAX_ELEMENTS = 1_000_000
"""The size of a collection: a checkpoint copies its references in one step."""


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

    def put(self, field: Any, value: Any) -> Any:
        """See `Patch`. Raises `Aborted` beyond `MAX_CHANGES`."""
        if len(self.changes) > MAX_CHANGES:
            raise Aborted(TOO_MANY_CHANGES)
        return Patch.put(self, field, value)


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
