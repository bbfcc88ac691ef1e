"""Mutants of collections, blocking pops and their pop receipts. See `mutants.py`."""

from collections.abc import Iterator, Mapping

import msgspec

from retinue.core.commit_order import CommitOrder
from retinue.core.entries import CollectionRow, Content, Row
from retinue.core.events import Outcome, Result
from retinue.core.keyspace.collection import STREAM, Collection
from retinue.core.keyspace.table import Table, TableSnapshot
from retinue.core.leader import Leadership
from retinue.core.log import Log
from retinue.core.transfer import LeadershipTransfer
from retinue.lab.simulator.faults import draw_collections, draw_waiting
from retinue.lab.simulator.mutant_registry import mutant
from retinue.node.writes.admission import Admission
from retinue.node.writes.batch import Batch, PatchContent, State
from retinue.node.writes.commands import Lane, LaneOwner
from retinue.node.writes.pop_receipts import Popped, PopReceipts
from retinue.node.writes.waiters import Waiter, Waiters

# --- patches ---


@mutant("a patch commits in log order", draw_collections)
class _PatchesOvertake(CommitOrder):
    def has_patch(self, version: int) -> bool:
        return False


@mutant("a local read applies no patch beyond a hole", draw_collections)
class _ReadsPastHoles(Log):
    def unbroken_end(self, epoch: int) -> int:
        return min((version - 1 for version, entry in self.above.items() if entry.epoch != epoch), default=self.last)


@mutant("a local read applies no patch at or beyond an entry of an earlier epoch", draw_collections)
class _ReadsStalePatches(Log):
    def unbroken_end(self, epoch: int) -> int:
        return next(version for version in range(self.trusted, self.last + 1) if version + 1 not in self.above)


@mutant("a chunk adds to its collection", draw_collections)
class _ChunksReplace(Table):
    def load(self, loaded: Mapping[str, Row]) -> None:
        assert self._small is not None
        for key in loaded:
            self._delete(self._small, key)
        super().load(loaded)


@mutant("a snapshot has the collections of its own time", draw_collections)
class _SnapshotsShareContainers(Table):
    def snapshot(self) -> TableSnapshot:
        frozen = _SnapshotsShareContainers()
        frozen._small = {
            key: msgspec.structs.replace(row, collection=Collection(row.encoding, row.collection.open()))
            if isinstance(row, CollectionRow)
            else row
            for key, row in self.items()
        }
        return TableSnapshot(frozen)


@mutant("a batch merges its patches of one key", draw_collections)
class _PatchesNotMerged(Batch):
    def patch(self, key: str, content: PatchContent) -> None:
        self.has_patches = True
        self.write(key, content, 0)


@mutant("a command leaves the collection that it has read as it was", draw_collections)
class _ChangesStayInContainer(Batch):
    def patch(self, key: str, content: PatchContent) -> None:
        content.patch.base._difference.clear()
        super().patch(key, content)


@mutant("no patch gets a version before the collections flag", draw_collections)
class _NoCollectionsFlag(Admission):
    def begin_pass(self, leadership: Leadership) -> None:
        super().begin_pass(leadership)
        self._has_collections_flag = True


# --- pop receipts ---


@mutant("the entry of a blocking pop stores its element in a pop receipt", draw_collections)
class _NoReceipt(PopReceipts):
    def issue(self, state: State, popped: Popped, owner: LaneOwner | None = None) -> tuple[bytes, tuple[str, Content]]:
        return super().issue(state, msgspec.structs.replace(popped, elements=[]))


@mutant("a new leader gives back the elements of all pop receipts", draw_collections)
class _InheritedReceiptsDropped(PopReceipts):
    def inherited(self) -> list[bytes]:
        for pop_receipt in super().inherited():
            self.hold(pop_receipt, pop_receipt)
        return []


@mutant("a pop with an unknown outcome is given back", draw_collections)
class _UnknownPopsKept(Waiters):
    def is_delivered(self, waiter: Waiter, result: Result) -> bool:
        return not waiter.command.is_abandoned


@mutant("a pop whose client has gone is given back", draw_collections)
class _AbandonedPopsKept(Waiters):
    def is_delivered(self, waiter: Waiter, result: Result) -> bool:
        return result.outcome is Outcome.COMMITTED


@mutant("a leadership transfer waits until the pop receipts are drained", draw_collections)
class _TransfersUndrained(LeadershipTransfer):
    def is_drained(self) -> bool:
        return True


# --- waiters ---


@mutant("a waiter that takes nothing passes the wake on", draw_waiting)
class _WakeNotPassedOn(Waiters):
    """Breaks both places in which a waiter wakes the next: on a healthy cluster either makes up for the other."""

    def turns(self, state: State) -> Iterator[Lane]:
        for lane in super().turns(state):
            free_bytes = state.batch.free_bytes
            yield lane
            if not lane.commands and state.batch.free_bytes == free_bytes:
                self.ready.clear()
                return

    def leave(self, waiter: Waiter) -> None:
        waiter.type = STREAM  # whose readers have nothing to pass on
        super().leave(waiter)


@mutant("the oldest waiter is served first", draw_collections)
class _YoungestWaiterFirst(Waiters):
    def join(self, waiter: Waiter) -> None:
        for key in waiter.keys:
            self[key] = {waiter: None} | self.get(key, {})
        super().join(waiter)
