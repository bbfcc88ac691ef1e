"""Pop receipts: an element that a blocking pop took is given back if its client may not have it.

A leader can die after it has replicated a pop and before it has replied. So the pop's entry also stores the element in
an internal hash. The leader gives it back if the client has gone or the outcome is unknown, and a new leader
gives back all that it finds. Otherwise the receipt is dropped at the client's next blocking pop, or after `hold_ms`.
Having sent the reply is not enough: Celery records a job in a second write, which a failover can break. If
that write is refused, the job is given back too.

Before a planned transfer or stop the receipts are *drained*: no pop takes anything, and each receipt is dropped
`DRAIN_HOLD_MS` after its reply. So the next leader finds none.

The simulator's mutants override the small methods, to show that the tests notice when a rule is missing.
"""

from __future__ import annotations

import itertools
import struct
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from retinue.core.collection import HASH, LIST, Collection, Patch
from retinue.core.entries import CollectionRow, Content
from retinue.core.events import Outcome, Result
from retinue.core.names import INTERNAL_EXPIRES_MS, POP_RECEIPTS_NAME, Database
from retinue.node.limits import WORKER_BYTES, WORKER_KEYS, with_envelope
from retinue.node.writes.batch import PIPELINE_BYTES, State, patch_content
from retinue.node.writes.commands import Lane, Writes

if TYPE_CHECKING:
    from retinue.node.writes.executor import Executor

HOLD_MS = 5000.0
DRAIN_HOLD_MS = 500.0

COMMAND_RECEIPTS = 1000
"""One command drops or gives back at most so many."""

MIN_JOB_BYTES = 64
"""A shorter element, such as an id, may be part of a value that is not its record."""

_ID = struct.Struct(">QQ")  # the last version before the pop, and a counter


class Popped(msgspec.Struct, frozen=True, array_like=True):
    """What a pop has taken from a list or a sorted set. Part of the store format."""

    key: str
    type: int
    elements: list[Any]
    """In the order in which they were taken; of a sorted set, pairs of score and member."""
    is_left: bool = False
    expires_ms: int = 0


_decode = msgspec.msgpack.Decoder(Popped).decode


class PopReceipts:
    """The receipts of one node, and the command that drops them or gives their elements back."""

    reads = True
    needs_confirmation = False

    def __init__(self, executor: Executor) -> None:
        self.hold_ms = HOLD_MS
        """0: pops get no receipts."""
        self.is_stopping = False
        self.keys = [POP_RECEIPTS_NAME]
        self._executor = executor
        self._replica = executor.replica
        self._numbers = itertools.count()
        self._epoch = 0
        self._held: dict[object, tuple[bytes, float]] = {}
        """The receipt of each client's last pop with the time of its reply, oldest first."""
        self._due: dict[bytes, bool] = {}
        """Receipts to remove, and whether to give their elements back."""
        self._removed: list[bytes] = []
        self._is_submitted = False

    @property
    def is_draining(self) -> bool:
        """Whether a pop that would need a receipt must not take anything."""
        leadership = self._replica.leadership
        return self.is_stopping or (leadership is not None and bool(leadership.transfer.requester))

    @property
    def is_busy(self) -> bool:
        """Whether `tick` has something to do."""
        return bool(self._held or self._due)

    # --- the life of a receipt ---

    def issue(self, state: State, popped: Popped) -> tuple[bytes, tuple[str, Content]]:
        """A new receipt, and the write that stores it."""
        self._follow_leadership()
        receipt, patch = _ID.pack(self._replica.log.last, next(self._numbers)), _receipts_in(state)
        patch.put(receipt, msgspec.msgpack.encode(popped))
        return receipt, (POP_RECEIPTS_NAME, patch_content(patch, INTERNAL_EXPIRES_MS))

    def hold(self, client: object, receipt: bytes) -> None:
        """The reply is on its way to the client."""
        self._held[client] = receipt, self._executor.host.now_ms

    def drop(self, client: object) -> None:
        """The client has had time to take care of its last elements."""
        if (held := self._held.pop(client, None)) is not None:
            self._due[held[0]] = False
            self._submit()

    def give_back(self, receipt: bytes) -> None:
        """The client does not get these elements. If the pop has not happened, there is no such receipt."""
        self._due[receipt] = True
        self._submit()

    def recorded_in(self, values: Sequence[bytes]) -> list[object]:
        """The clients whose last job is inside one of these values. A worker may record it on another connection."""
        if not (self._held and self._replica.serving and 0 < len(values) <= WORKER_KEYS):
            return []
        stored, clients, most_bytes = self._stored(), [], max(map(len, values)) + WORKER_BYTES
        for client, (receipt, _) in self._held.items():
            if 0 < len(stored.get(receipt, b"")) < most_bytes and (popped := _decode(stored[receipt])).type == LIST:
                job = popped.elements[0]
                if any(
                    MIN_JOB_BYTES <= len(job) <= len(each) <= with_envelope(len(job)) and job in each for each in values
                ):
                    clients.append(client)
        return clients

    def give_back_recorded(self, values: Sequence[bytes]) -> None:
        """A write of these values has failed. If it was the record of a job, its worker drops that job."""
        for client in self.recorded_in(values):
            self.give_back(self._held.pop(client)[0])

    def inherited(self) -> list[bytes]:
        """The receipts that earlier leaders have left."""
        return list(self._stored())

    def _stored(self) -> dict[bytes, bytes]:
        row = self._replica.read_committed(POP_RECEIPTS_NAME)
        return row.collection.open().items if isinstance(row, CollectionRow) else {}

    def drop_of(self, database: Database) -> list[bytes]:
        """Drop the receipts of a database that is about to be flushed, and return them."""
        self._follow_leadership()
        receipts = [receipt for receipt, stored in self._stored().items() if database.among([_decode(stored).key])]
        if receipts:
            self._due |= dict.fromkeys(receipts, False)
            self._submit()
        return receipts

    def is_any_due(self, receipts: list[bytes]) -> bool:
        """Whether one of these receipts still waits for its removal."""
        return not self._due.keys().isdisjoint(receipts)

    def tick(self) -> None:
        """Drop the receipts whose time is over, and retry."""
        self._follow_leadership()
        if self._held:
            hold_ms = min(self.hold_ms, DRAIN_HOLD_MS) if self.is_draining else self.hold_ms
            before_ms = self._replica.long_steps.due_ms(self._executor.host.now_ms) - hold_ms
            for client, _ in list(itertools.takewhile(lambda item: item[1][1] <= before_ms, self._held.items())):
                self.drop(client)
        if self._due:
            self._submit()

    def _follow_leadership(self) -> None:
        """Receipts belong to the next leader, even if that is this node."""
        replica = self._replica
        epoch = replica.epoch if replica.serving else 0
        if epoch != self._epoch or not epoch:
            self._epoch, self._held = epoch, {}
            self._due = dict.fromkeys(self.inherited(), True) if epoch else {}

    def _submit(self) -> None:
        if not self._is_submitted and self._replica.serving:
            self._is_submitted = True
            self._executor.submit(Lane(), self, is_limited=False)

    # --- the command ---

    def run(self, state: State) -> Writes:
        """Remove receipts that are due, the latest first, so that elements return in their old order."""
        self._follow_leadership()
        receipts, size_bytes = _receipts_in(state), 0
        patches = {POP_RECEIPTS_NAME: (receipts, INTERNAL_EXPIRES_MS)}
        self._removed = []
        for receipt in sorted(self._due, reverse=True)[:COMMAND_RECEIPTS]:
            self._removed.append(receipt)
            if (stored := receipts.put(receipt, None)) is not None and self._due[receipt]:
                popped = _decode(stored)
                if popped.key not in self.keys:  # They only grow: the executor checks them again if their number has.
                    self.keys.append(popped.key)
                _restore(popped, state, patches)
                if (size_bytes := size_bytes + len(stored)) > PIPELINE_BYTES:
                    break
        return [(key, patch_content(*each)) for key, each in patches.items() if each[0].changes]

    def finish(self, result: Result) -> None:
        """Go on with the rest; after a failure, at the next tick."""
        self._is_submitted, self.keys = False, [POP_RECEIPTS_NAME]
        removed, self._removed = self._removed, []
        if result.outcome is Outcome.COMMITTED:
            for receipt in removed:
                self._due.pop(receipt, None)
            if self._due:
                self._submit()


def _receipts_in(state: State) -> Patch:
    row = state.stored(POP_RECEIPTS_NAME)
    if isinstance(row, CollectionRow) and row.encoding == HASH:
        return Patch(row.collection)
    return Patch(Collection(HASH), is_fresh=True)


def _restore(popped: Popped, state: State, patches: dict[str, tuple[Patch, int]]) -> None:
    """Put elements back where they were, unless their key has expired or has another type by now."""
    if popped.key not in patches:
        row = state.get(popped.key)
        if isinstance(row, CollectionRow):
            patches[popped.key] = Patch(row.collection), row.expires_ms
        elif row is None and not 0 < popped.expires_ms <= state.now_ms:
            patches[popped.key] = Patch(Collection(popped.type), is_fresh=True), popped.expires_ms
        else:
            return
    patch = patches[popped.key][0]
    for element in reversed(popped.elements) if patch.base.type == popped.type else ():
        if popped.type == LIST:
            patch.push(element, is_left=popped.is_left)
        elif element[1] not in patch.collection.open().items:
            patch.put(element[1], element[0])
