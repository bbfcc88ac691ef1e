"""Blocking commands: one that finds nothing waits outside the executor, where it holds no key.

A patch makes its key *ready*. Before the next command runs, even one of the same pipeline, the waiters of that key run,
oldest first, while it has elements. They join the batch of the patch, so delivery costs no second commit.

A waiter that cannot join that batch is *deferred* to a later pass, and no pipeline overtakes it. A waiter that leaves
without having run hands its turn to the next. Reading a stream leaves its entries in it, so all its waiters are woken,
as far as their groups have entries left. The reader of a group also ends if its stream is gone, which the next tick
finds.

A pop that draining (`pop_receipts.py`) keeps from an element does not time out, because that would call its key empty.
A pop that a full store (`jobs/reserve.py`) keeps from an element does: that may last for hours, and workers exit if
their socket times out.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice
from typing import NamedTuple, Protocol

from retinue.core.entries import CollectionRow, Row
from retinue.core.events import Outcome, Reason, Result
from retinue.core.keyspace.collection import STREAM
from retinue.core.keyspace.datatypes import Group, Stream
from retinue.node.writes.batch import State
from retinue.node.writes.commands import Lane, LaneOwner, Writes
from retinue.node.writes.pop_receipts import Popped, PopReceipts
from retinue.node.writes.queue import WriteQueue

DEPOSED = Result(Outcome.NOT_WRITTEN, Reason.LEADERSHIP_LOST)
"""The result of a command that was waiting when its node stopped leading."""


class Found(NamedTuple):
    """What an attempt of a blocking command has found: its keys, its writes, and any popped elements."""

    keys: Sequence[str]
    """All keys that the command has read or written."""
    writes: Writes
    popped: Popped | None = None
    """The elements that the command has removed from the store, if any. They need a pop receipt."""
    keeps_waiting: bool = False
    """Whether the command has found nothing, and has only created its consumer in a stream's group.

    It then begins to wait at once, so that no other reader overtakes it.
    """


NO_ROOM = Found((), ())
"""The command has found jobs, but must wait until the store has room for their outcomes."""


class WaitingCommand(Protocol):
    """A command that may have to wait for elements."""

    @property
    def commit_reply(self) -> bytes:
        """The reply of the last attempt that found something."""

    @property
    def is_abandoned(self) -> bool:
        """Whether the command's client would not get a reply."""

    def attempt(self, state: State) -> Found | None:
        """Run the command once, keep its reply, and return what it has found; `None` if it must wait.

        If this is called several times, only the last call counts.
        """

    def end(self, result: Result | None) -> None:
        """Send the reply. `result` is `None` if the command has given up waiting. Called exactly once."""


class Waiter:
    """A blocking command of `client`, from its first attempt to its reply."""

    def __init__(
        self, waiters: Waiters, command: WaitingCommand, client: object, keys: Sequence[str], type_: int
    ) -> None:
        self.waiters = waiters
        self.command = command
        self.client = client
        self.keys = keys
        self.type = type_
        self.circuit: LaneOwner | None = None
        self.after_id = 0
        """If not 0, the command waits for an entry of a stream with an id above this one."""
        self.group: bytes | None = None
        """The consumer group that the command reads, if any."""
        self.attempt: _Attempt | None = None
        """The current attempt, while the command is about to run or has found something; `None` while it waits."""
        self.is_pop = False
        """The command takes elements out of the store, so no patch wakes it while pop receipts are being drained."""
        self.is_creating = False
        """Whether the command has created a consumer that is not committed yet. It must not time out before that."""
        self.has_given_up = self.is_overdue = self._has_ended = False

    def may_find(self, row: Row) -> bool:
        """Whether `row`, the value of one of the command's keys, may have something that is worth another run."""
        if not isinstance(row, CollectionRow) or row.encoding != self.type:
            return False
        if self.group is not None:
            group = Group(Stream(row.collection), self.group)
            return not group.exists or bool(group.unread())
        return not self.after_id or Stream(row.collection).last_id > self.after_id

    def wake(self) -> _Attempt:
        """Create the next attempt, which the caller gives to the executor."""
        self.attempt = _Attempt(self)
        return self.attempt

    def begin_attempt(self, attempt: _Attempt) -> bool:
        """Make `attempt` the current run of the command if there is none, and return whether it may run.

        An attempt that has found nothing may be repeated after a wake, or after the timeout.
        """
        if self.attempt is None and not self._has_ended:
            self.attempt = attempt
        return self.attempt is attempt

    def time_out(self) -> None:
        """Handle the command's timeout: wait no longer for new elements.

        If a run of the command is in flight, its outcome decides the reply.
        """
        self.is_overdue = True
        if self.attempt is None and not (self.is_creating or self.waiters.holds_back(self)):
            self.end(None)

    def give_up(self) -> None:
        """Stop waiting for good, even for an element that the command has missed.

        If a run of the command is in flight, its outcome decides the reply.
        """
        self.has_given_up = True
        if self.attempt is None:
            self.end(None)

    def end(self, result: Result | None) -> None:
        """Send the command's reply, and remove it from the waiters of its keys.

        Does nothing if it has ended already.
        """
        if not self._has_ended:
            self._has_ended, self.attempt = True, None
            self.waiters.leave(self)
            self.command.end(result)


class _Attempt:
    """One run of a blocking command."""

    reads = True
    needs_confirmation = False

    def __init__(self, waiter: Waiter) -> None:
        self.keys = waiter.keys
        self._waiter = waiter
        self._pop_receipt = b""

    @property
    def commit_reply(self) -> bytes | None:
        """The reply for a circuit's record; `None` for a pop with a pop receipt, which needs no record."""
        has_reply = self._waiter.attempt is self and not self._pop_receipt
        return self._waiter.command.commit_reply if has_reply else None

    def run(self, state: State) -> Writes:
        waiter, pop_receipts = self._waiter, self._waiter.waiters.pop_receipts
        self._pop_receipt = b""
        if not waiter.begin_attempt(self):
            return ()
        found = None if waiter.command.is_abandoned else waiter.command.attempt(state)
        if found is None or found is NO_ROOM or (found.popped is not None and pop_receipts.is_draining):
            if found is NO_ROOM:
                waiter.waiters.awaits_room = True
            waiter.attempt = None
            waiter.waiters.join(waiter)  # Now, so that no later push of this pass is missed.
            return ()
        keys, writes = found.keys, found.writes
        if found.keeps_waiting:
            waiter.attempt, waiter.is_creating = None, True
            waiter.waiters.join(waiter)
        if found.popped is not None and pop_receipts.hold_ms:
            self._pop_receipt, write = pop_receipts.issue(state, found.popped, waiter.circuit)
            keys, writes = [*keys, write[0]], [*writes, write]
        self.keys = list(dict.fromkeys([*self.keys, *keys]))
        return writes

    def finish(self, result: Result) -> None:
        waiter, pop_receipts = self._waiter, self._waiter.waiters.pop_receipts
        is_committed = result.outcome is Outcome.COMMITTED
        waiter.is_creating = False
        if waiter.attempt is self:
            if self._pop_receipt and waiter.waiters.is_delivered(waiter, result):
                if waiter.circuit is None:
                    pop_receipts.hold(waiter.client, self._pop_receipt)
                else:
                    waiter.circuit.pop_receipt = self._pop_receipt
            elif self._pop_receipt and waiter.circuit is not None and waiter.circuit.may_resume:
                pop_receipts.await_owner(self._pop_receipt)
            elif self._pop_receipt and is_committed and (circuit := waiter.circuit) is not None and circuit.is_live:
                # The null must wait: a later leader would take the pop receipt of an answered pop for delivered.
                waiter.waiters.leave(waiter)
                pop_receipts.settle(circuit.id, circuit.position, partial(waiter.end, None))
                return
            elif self._pop_receipt:
                pop_receipts.give_back(self._pop_receipt)
                if is_committed:  # A client that has only ended its input would still read a reply.
                    waiter.end(None)
            waiter.end(result)
        elif waiter.attempt is None and (waiter.has_given_up or not is_committed):
            # The attempt found nothing. A failed batch may have hidden elements, for which no patch wakes it.
            waiter.end(None if is_committed else result)
        elif waiter.is_overdue:
            waiter.time_out()


class _Deferred(NamedTuple):
    """A waiter that was woken, and runs in a later pass."""

    lane: Lane
    """The lane in which the woken command is queued. It has no commands if that command was refused."""
    passes_wake_on: bool
    """Whether the later waiters of the key must be woken once this one has run."""


class Waiters(dict[str, dict[Waiter, None]]):
    """The waiters of each key, oldest first."""

    def __init__(self, queue: WriteQueue, pop_receipts: PopReceipts) -> None:
        self.pop_receipts = pop_receipts
        self.ready: dict[str, None] = {}
        """The keys with waiters that the last command has patched."""
        self.deferred: dict[str, _Deferred] = {}
        """By key, the last blocking command that was woken, but must wait for a later pass to run."""
        self.awaits_room = False
        """Whether a waiter was kept from an element because the store hands out no jobs."""
        self._queue = queue
        self._group_keys: set[str] = set()
        """The keys whose waiters may include the reader of a group."""
        self._may_have_missed = False
        """Whether a key may have got elements without its waiters being woken.

        That can happen while pop receipts are drained (`pop_receipts.py`), or between two leaderships.
        """

    def begin(self, lane: Lane, command: WaitingCommand, client: object, keys: Sequence[str], type_: int) -> Waiter:
        """Run a command after the earlier ones of its lane, and again whenever one of `keys` gets such elements."""
        client = client if lane.circuit is None else lane.circuit.id
        self.pop_receipts.drop(client, keys)
        waiter = Waiter(self, command, client, keys, type_)
        waiter.circuit = lane.circuit
        self._queue.submit(lane, waiter.wake())
        return waiter

    def join(self, waiter: Waiter) -> None:
        """Add a waiter. One that has waited before keeps its place."""
        self._may_have_missed |= self.pop_receipts.is_draining
        for key in waiter.keys:
            self.setdefault(key, {})[waiter] = None
        if waiter.group is not None:
            self._group_keys.update(waiter.keys)

    def leave(self, waiter: Waiter) -> None:
        """Remove a waiter. It may have been woken for an element that it has not taken."""
        for key in waiter.keys:
            if (others := self.get(key)) is not None:
                others.pop(waiter, None)
                if not others:
                    del self[key]
                    self._group_keys.discard(key)
                    self.deferred.pop(key, None)
                elif waiter.type != STREAM:
                    self.look_again(key)

    def holds_back(self, waiter: Waiter) -> bool:
        """Whether a blocking pop still waits although one of its keys has an element for it.

        It was not woken for that element, so `tick` runs it again.
        """
        rows = map(self._queue.replica.read_committed, waiter.keys)
        return self._may_have_missed and waiter.is_pop and any(row and waiter.may_find(row) for row in rows)

    def is_delivered(self, waiter: Waiter, result: Result) -> bool:
        """Whether the client gets the elements of its pop: the pop is committed, and the reply can reach it."""
        is_cut = waiter.circuit is not None and not waiter.circuit.is_live
        return result.outcome is Outcome.COMMITTED and not (waiter.command.is_abandoned or is_cut)

    def turns(self, state: State) -> Iterator[Lane]:
        """Wake the waiters of the ready keys, one at a time. The caller runs or defers each lane before the next."""
        is_draining = self.pop_receipts.is_draining
        self._may_have_missed |= is_draining  # Then `tick` wakes those that are skipped here.
        while self.ready:
            key, drained_groups = next(iter(self.ready)), set()
            for waiter in self[key]:
                if waiter.attempt is not None or (is_draining and waiter.is_pop) or waiter.group in drained_groups:
                    continue
                if (row := state.get(key)) is None:
                    break
                if waiter.may_find(row):
                    lane = self._queue.lane_for(waiter.wake())
                    lane.circuit = waiter.circuit
                    yield lane
                    if lane.commands:
                        self.deferred[key] = deferred = _Deferred(lane, not self._wakes_all(waiter.type))
                        if deferred.passes_wake_on:
                            break
                elif waiter.group is not None:
                    drained_groups.add(waiter.group)
            del self.ready[key]

    def resume(self, lane: Lane, keys: Sequence[str]) -> None:
        """Note that a command of `lane` has run on `keys`.

        If it was a woken waiter that had been put off to this pass, the next waiters of its key now have their turn.
        """
        for key in keys:
            if (deferred := self.deferred.get(key)) is not None and deferred.lane is lane:
                del self.deferred[key]
                if deferred.passes_wake_on:
                    self.ready[key] = None

    def is_deferred(self, keys: Sequence[str]) -> bool:
        """Whether a waiter was woken for one of these keys, and has yet to run."""
        return any(self.deferred[key].lane.commands for key in keys if key in self.deferred)

    def _wakes_all(self, type_: int) -> bool:
        """Whether all waiters of a key of this type are woken, and not only the first.

        That is so for a stream, and while pop receipts are drained (`pop_receipts.py`). Pops then take nothing, and
        must not keep a blocking move behind them from its turn.
        """
        return type_ == STREAM or self.pop_receipts.is_draining

    def look_again(self, key: str) -> None:
        """If `key` has elements now, run its first idle waiter again, or all of them if `_wakes_all`."""
        replica = self._queue.replica
        if replica.serving and (row := replica.read_local(key)) is not None:
            idle = (waiter for waiter in self[key] if waiter.attempt is None and waiter.type == row.encoding)
            for waiter in idle if self._wakes_all(row.encoding) else islice(idle, 1):
                self.submit(waiter)

    def wake_for_room(self) -> None:
        """The store hands out jobs again, so wake the waiters whose keys have elements."""
        self.awaits_room = False
        for key in list(self):
            self.look_again(key)

    def submit(self, waiter: Waiter) -> None:
        """Give a waiter another attempt."""
        self._queue.submit(Lane(circuit=waiter.circuit), waiter.wake(), is_limited=False)

    def _idle(self) -> list[Waiter]:
        return [*{waiter: None for waiters in self.values() for waiter in waiters if waiter.attempt is None}]

    def reset(self) -> None:
        """Note a change of leadership, during which waiters may have missed elements.

        If this node serves as the leader again before the next tick, that tick wakes them.
        """
        self._may_have_missed = bool(self)

    def tick(self) -> None:
        """End all waits if this node no longer leads, and wake the waiters that may have missed a patch."""
        replica = self._queue.replica
        if not replica.serving:
            for waiter in self._idle():
                waiter.end(DEPOSED)
        elif self._may_have_missed and not self.pop_receipts.is_draining:
            self._may_have_missed = False
            for key in list(self):
                self.look_again(key)
            for waiter in self._idle():
                if waiter.is_overdue:
                    self.submit(waiter)
        else:
            self._wake_readers_without_stream()

    def _wake_readers_without_stream(self) -> None:
        """Wake the commands that wait to read a consumer group whose stream is gone.

        This must be polled: keys are deleted in many ways, and none of them is a patch, which would wake the waiters.
        """
        for key in self._group_keys:
            row = self._queue.replica.read_committed(key)
            if row is None or row.encoding != STREAM:
                for waiter in self[key]:
                    if waiter.group is not None and waiter.attempt is None:
                        self.submit(waiter)
