"""The changes that one command makes to collections. They reach the draft only if the command succeeds."""

from collections.abc import Mapping

import msgspec

from retinue.core.entries import CollectionRow
from retinue.core.keyspace.collection import Collection, Patch
from retinue.core.keyspace.datatypes import Datatype, Hash, Keyed, List, Set, SortedSet, Stream
from retinue.core.keyspace.names import KEY_BYTES
from retinue.node.limits import ITEM_BYTES
from retinue.server.resp.execution.draft import Draft
from retinue.server.resp.execution.writes import StoredValue
from retinue.server.resp.protocol.replies import WRONG_TYPE, CommandError


class Edits(msgspec.Struct):
    """The collections that one command changes, and the `Budget` for that.

    A key without a value gives an empty collection. A key of another type raises `CommandError`.
    """

    draft: Draft
    _edits: dict[bytes, tuple[Datatype, str, int]] = {}
    """For each key as the client has sent it: the edited collection, the key's stored name, and when it expires."""

    @property
    def protocol(self) -> int:
        """The client's version of RESP."""
        return self.draft.client.protocol

    def hash(self, raw_key: bytes) -> Hash:
        """The hash of a key."""
        return self._of(raw_key, Hash)

    def set(self, raw_key: bytes) -> Set:
        """The set of a key."""
        return self._of(raw_key, Set)

    def sorted_set(self, raw_key: bytes) -> SortedSet:
        """The sorted set of a key."""
        return self._of(raw_key, SortedSet)

    def list(self, raw_key: bytes) -> List:
        """The list of a key."""
        return self._of(raw_key, List)

    def stream(self, raw_key: bytes) -> Stream:
        """The stream of a key."""
        return self._of(raw_key, Stream)

    def _of[D: Datatype](self, raw_key: bytes, datatype: type[D]) -> D:
        if raw_key in self._edits:
            earlier, _, _ = self._edits[raw_key]
            assert isinstance(earlier, datatype)
            return earlier
        if (row := self.draft.find(key := self.draft.name_of(raw_key))) is None:
            edit, expires_ms = datatype.fresh(), 0
        elif row.encoding == datatype.TYPE and isinstance(row, CollectionRow):
            edit, expires_ms = datatype(row.collection), row.expires_ms
        else:
            raise CommandError(WRONG_TYPE)
        self._edits[raw_key] = edit, key, expires_ms
        return edit

    def store[V](self, raw_key: bytes, datatype: type[Keyed[V]], elements: Mapping[bytes, V]) -> None:
        """Replace whatever the key has with these elements."""
        self.expect(len(elements))
        edit = datatype.fresh()
        edit.update(elements)
        self._edits[raw_key] = edit, self.draft.name_of(raw_key), 0

    def expect(self, count: int) -> None:
        """Raise `StepTooLarge` if work on `count` elements would need too much memory."""
        self.draft.expect(count)

    def cost(self, count: int, size_bytes: int) -> tuple[bool, int]:
        """Whether writing `count` elements would exceed `batch_limit_bytes`, and the memory that it takes."""
        return count > 1 and size_bytes > self.draft.limits.batch_bytes, count * ITEM_BYTES + size_bytes

    def keep(self) -> None:
        """Put the edited collections into the draft, all or none. Raises `CommandError`.

        The key of a collection that has become empty is deleted.
        """
        draft = self.draft
        for raw_key in self._edits:
            if len(raw_key) > KEY_BYTES:
                edit, _, _ = self._edits[raw_key]
                if edit.count and edit.changes:
                    draft.name_to_write(raw_key)  # This refuses the key, before anything is put.
        for edit, key, expires_ms in self._edits.values():
            if not edit.collection.count:
                if not edit.is_fresh or draft.find(key) is not None:
                    draft.changed_elements += len(edit.changes)
                    draft.put(key, None)
            elif edit.changes:
                draft.put(key, StoredValue(b"", edit.base.type, expires_ms, edit))


def copy_of(draft: Draft, stored: StoredValue) -> StoredValue:
    """Copy a stored value for another key. A collection is written again whole, which may raise `StepTooLarge`."""
    if stored.patch is None:
        return stored
    draft.expect(stored.patch.collection.count)
    patch = Patch(Collection(stored.encoding), is_fresh=True)
    patch.update(dict(stored.patch.collection.elements()))
    return msgspec.structs.replace(stored, patch=patch)
