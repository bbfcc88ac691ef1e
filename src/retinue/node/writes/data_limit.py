"""Admission control for `max_data_bytes`: whether the data, with all pending writes, has room for another write.

The limit keeps a balance. Far from the limit, a write is charged as if all its keys were new, which needs no lookup.
Near it, the executor's fast paths are closed, and a write is charged what it really adds. `recount` replaces the
charges of trusted entries by the size of the table.

Only the executor asks, so replication, take-over and a start are never refused.
"""

from collections import deque
from collections.abc import Iterable, Mapping

from retinue.core.entries import Change, Content, Kind, RichValue, Row
from retinue.core.keyspace.collection import HASH, Collection
from retinue.core.keyspace.names import POP_RECEIPTS_NAME, TAKEN_JOBS_NAME
from retinue.core.keyspace.table import KEY_OVERHEAD_BYTES, TTL_OVERHEAD_BYTES
from retinue.core.replica import Replica
from retinue.node.writes.batch import Batch, PatchContent, content_bytes
from retinue.node.writes.commands import CollectionLoad, SoloWrite, Writes

NEAR_FRACTION, NEAR_BYTES = 1 / 32, 8 << 20
"""When the data counts as near its limit: with less room than `NEAR_FRACTION` of the limit, or than `NEAR_BYTES`.

From then on, each write is counted by what it really adds.
"""

TTL_FRACTION = 1 / 8
"""A write that adds only TTLs may exceed the limit by this fraction: it is a way to free memory."""

_UNLIMITED_BYTES = 1 << 59
_NEW_KEY_BYTES = KEY_OVERHEAD_BYTES + TTL_OVERHEAD_BYTES

_Size = tuple[int, bool]
"""What a key adds to `Table.data_bytes` apart from its TTL, and whether it has one."""

_ABSENT: _Size = (0, False)


class DataLimit:
    """The room that is left for the writes of one node."""

    def __init__(self, replica: Replica) -> None:
        self.max_bytes = 0
        """The limit; 0 for none. A change takes effect at the next `recount`."""
        self.spare_bytes = 0
        """The bytes that writes may add before the data is near its limit; negative from then on.

        The fast paths subtract their writes from this field directly.
        """
        self.refused_at_s: float | None = None
        """When the limit last refused a write, by the monotonic clock."""
        self._replica = replica
        self._near_bytes = 0
        self._recounted_bytes = 0
        """`spare_bytes` as the last `recount` found it, before it subtracted the batches that had no version yet.

        Its difference to `spare_bytes` is the size of the admitted writes that are not in `_pending` yet.
        """
        self._pending: deque[tuple[int, int]] = deque()
        """Pairs of a version and a byte count, for the admitted writes that are not trusted yet.

        Once that version is trusted, the size of the table includes these bytes.
        """
        self._pending_bytes = 0
        # The writes since the last `recount`, which the log may not have yet.
        self._sizes: dict[str, _Size] = {}
        self._request_ids: set[str] = set()
        self.recount(())

    @property
    def has_room_for_key(self) -> bool:
        """Whether the smallest new key would be admitted."""
        return self.spare_bytes + self._near_bytes > KEY_OVERHEAD_BYTES

    @property
    def excess_bytes(self) -> int:
        """How far the data, with all pending writes, is above the limit."""
        return -self.spare_bytes - self._near_bytes

    @property
    def used_bytes(self) -> int:
        """The size of the trusted data without the list of taken jobs, which takes no room from clients."""
        rows = self._replica.log.rows
        taken_bytes, _ = _size_of_row(TAKEN_JOBS_NAME, rows.find(TAKEN_JOBS_NAME))
        return rows.data_bytes - taken_bytes

    def recount(self, unproposed: Iterable[Batch]) -> None:
        """Compute `spare_bytes` anew, from the size of the table and of the writes that are not trusted yet.

        All writes admitted so far must have reached the core, or be in `unproposed`.
        """
        log, pending = self._replica.log, self._pending
        if (charged := self._recounted_bytes - self.spare_bytes) > 0:
            pending.append((log.last, charged))
            self._pending_bytes += charged
        while pending and (pending[0][0] <= log.trusted or not log.above):
            _, charged = pending.popleft()
            self._pending_bytes -= charged
        self._near_bytes = max(int(self.max_bytes * NEAR_FRACTION), NEAR_BYTES)
        room_bytes = (self.max_bytes or _UNLIMITED_BYTES) - log.rows.data_bytes - self._pending_bytes
        if room_bytes < 2 * self._near_bytes:
            room_bytes = self.max_bytes - self.used_bytes - self._pending_bytes
        self.spare_bytes = self._recounted_bytes = room_bytes - self._near_bytes
        for batch in unproposed if self.max_bytes else ():
            for key, content in batch.contents.items():
                self.spare_bytes -= KEY_OVERHEAD_BYTES + len(key) + content_bytes(content)
        self._sizes.clear()
        self._request_ids.clear()

    def admit(self, writes: Writes, size_bytes: int, reserve_bytes: int = 0) -> bool:
        """Count one command's writes, of at most `size_bytes`, towards the data limit.

        Returns false if they add data and there is no room. They may exceed the limit by `reserve_bytes`. Moving
        elements to their pop receipts and back is free, or a full queue could not be emptied.
        """
        if (spare_bytes := self.spare_bytes - size_bytes - _NEW_KEY_BYTES * len(writes)) >= 0:
            self.spare_bytes = spare_bytes
            return True
        sizes = {key: _size_of_content(key, content) for key, content in writes}
        return POP_RECEIPTS_NAME in sizes or self._admit_exactly(sizes, reserve_bytes)

    def admit_solo(self, write: SoloWrite) -> bool:
        """Count a write with an entry of its own towards the data limit. False if it adds data and there is no room.

        The retry of a write that was admitted since the last `recount` is free: the core returns the first result.
        """
        if write.request_id in self._request_ids:
            return True
        loaded = write.collections if isinstance(write, CollectionLoad) else {}
        as_new_bytes = write.size_bytes + len(write.keys[0]) + _NEW_KEY_BYTES * len(write.changes)
        as_new_bytes += sum(collection.size_bytes for collection in loaded.values())
        if as_new_bytes <= self.spare_bytes:
            self.spare_bytes -= as_new_bytes
        elif not self._admit_exactly({each.key: self._size_of_change(each, loaded) for each in write.changes}):
            return False
        if write.request_id:
            self._request_ids.add(write.request_id)
        return True

    def _size_of_change(self, change: Change, loaded: Mapping[str, Collection]) -> _Size:
        """The size that a key has after this change of a `SoloWrite`.

        A patch of a collection that is not in `loaded` only sets another expiry, so the key keeps all its elements.
        """
        kept = (loaded.get(change.key) or self._replica.read_committed(change.key)) if change.encoding >= HASH else None
        value_bytes = len(change.value) if kept is None else kept.size_bytes
        return _size(change.key, value_bytes, change.expires_ms) if change.kind == Kind.PUT else _ABSENT

    def _admit_exactly(self, sizes: dict[str, _Size], reserve_bytes: int = 0) -> bool:
        added_bytes = added_ttls = 0
        for key, (size_bytes, has_ttl) in sizes.items():
            old_bytes, had_ttl = self._sizes.get(key) or _size_of_row(key, self._replica.read_local(key))
            added_bytes += size_bytes - old_bytes
            added_ttls += has_ttl - had_ttl
        charge = added_bytes + TTL_OVERHEAD_BYTES * added_ttls
        grace_bytes = 0 if added_bytes > 0 else int(self.max_bytes * TTL_FRACTION)
        if charge > max(0, self.spare_bytes + self._near_bytes + max(grace_bytes, reserve_bytes)):
            return False
        self.spare_bytes -= charge
        self._sizes |= sizes
        return True


def _size(key: str, value_bytes: int, expires_ms: int) -> _Size:
    return KEY_OVERHEAD_BYTES + len(key) + value_bytes, expires_ms > 0


def _size_of_row(key: str, row: Row | None) -> _Size:
    return _ABSENT if row is None else _size(key, row.size_bytes, row.expires_ms)


def _size_of_content(key: str, content: Content) -> _Size:
    if content is None:
        return _ABSENT
    if isinstance(content, PatchContent):
        return _size(key, content.patch.collection.size_bytes, content.expires_ms)
    return _size(key, content_bytes(content), content.expires_ms if isinstance(content, RichValue) else 0)
