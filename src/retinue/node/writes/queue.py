"""The queue of a node's writes: the lanes and batches that have no version yet, and the delivery of their results."""

import logging
import math
from collections import deque
from collections.abc import Sequence
from functools import partial

from retinue.core.events import Outcome, Reason, Reply, Result, Write
from retinue.core.replica import Replica
from retinue.node.requests import UNKNOWN, CoreResult, Requests
from retinue.node.writes.batch import Batch
from retinue.node.writes.commands import Command, Lane, SoloWrite, Update
from retinue.node.writes.confirmations import Confirmations
from retinue.node.writes.host import Host
from retinue.node.writes.linger import Linger

log = logging.getLogger(__name__)

_UNDELIVERED = "a result could not be delivered"


class _AllKeys(set[str]):
    """A set that contains every key, for `WriteQueue.held` while all writes must wait."""

    def __contains__(self, key: object) -> bool:
        return True

    def __bool__(self) -> bool:
        return True


class WriteQueue:
    """Holds each write from its arrival until the core takes it, and gives it one result unless it is withdrawn."""

    batch_class = Batch

    def __init__(self, host: Host, replica: Replica, requests: Requests, timeout_ms: float) -> None:
        self.host, self.replica, self._requests, self.timeout_ms = host, replica, requests, timeout_ms
        self.pending, self.max_pending = 0, replica.limits.max_pending_writes
        """The number of commands without a result, and its limit."""
        self.lanes: list[Lane] = []
        self.held: set[str] = set()
        """The keys of the commands that a pass has left waiting."""
        self.updates: list[Update] = []
        self.updates_deadline = 0.0
        self.open: Batch | None = None
        """The batch that new writes join."""
        self.closed: list[Batch] = []
        """The batches that are ready for the core."""
        self.linger = Linger(host.call_later, self._wake)
        self.confirmations = Confirmations(host, replica, requests)
        self._replies: list[Reply] = []

    # --- lanes ---

    def submit(self, lane: Lane, command: Command | SoloWrite, *, is_limited: bool = True) -> None:
        """Run a command after the earlier ones of its lane. `is_limited`: `max_pending_writes` may refuse it."""
        if self.pending >= self.max_pending and is_limited:
            self.host.on_refused(1)
            result = Result(Outcome.NOT_WRITTEN, Reason.OVERLOADED)
            if lane.circuit is not None:
                lane.circuit.note_failure([command], result)
            command.finish(result)
            return
        self.pending += 1
        if not lane.commands:
            lane.mark = self.replica.log.names.mark
        lane.commands.append(command)
        if not lane.is_active:
            self._enqueue(lane)

    def withdraw(self, lane: Lane, count: int) -> None:
        """Remove the last `count` commands from a lane. They get no result.

        If the lane was refused already, it has none to remove.
        """
        for _ in range(min(count, len(lane.commands))):
            lane.commands.pop()
            self.pending -= 1

    def _enqueue(self, lane: Lane) -> None:
        first = lane.commands[0]
        lane.is_active = True
        self.lanes.append(lane)
        if isinstance(first, SoloWrite):
            lane.deadline = first.deadline
            self.linger.end()
            return
        lane.deadline = self.host.now_ms + self.timeout_ms
        if 0 < self.linger.enough <= self.pending and self.waiting() == self.linger.enough:
            self.linger.end()
        else:
            self.linger.begin()

    def lane_for(self, command: Command, *, is_internal: bool = False) -> Lane:
        """A lane for a command that arises during a pass. That pass must run it or hold it."""
        self.pending += 1
        deadline = self.host.now_ms + self.timeout_ms
        return Lane(deque([command]), is_active=True, is_internal=is_internal, deadline=deadline)

    def waiting(self) -> int:
        """How many clients wait for the next entry."""
        return len(self.lanes) + len(self.updates) + (0 if self.open is None else len(self.open.clients))

    def _wake(self) -> None:
        if self.open is not None or self.lanes or self.updates:
            self.host.schedule()

    def hold(self, lane: Lane) -> None:
        """Put a lane off to the next pass, and make later writes of its first command's keys queue behind it.

        This is the rule *held keys* in `executor.py`.
        """
        self.lanes.append(lane)
        if lane.holds_all_keys:
            self.held = _AllKeys()
        self.held.update(lane.commands[0].keys, lane.waiter_keys)

    # --- batches ---

    def batches(self) -> Sequence[Batch]:
        """All batches that have no version yet, in order."""
        return self.closed if self.open is None else [*self.closed, self.open]

    def join(self, batch: Batch, lane: Lane, ran: Sequence[Command | SoloWrite]) -> None:
        """Let the commands of a lane that have run wait for the result of `batch`.

        If that batch is new, it becomes the one that further writes join.
        """
        if not batch.clients:
            self.close_batch()
            self.open = batch
        batch.clients.append(partial(self._finish_lane, lane, ran))
        batch.commands += len(ran)
        if lane.is_internal:
            batch.internal_clients += 1
        if lane.deadline > batch.deadline:
            batch.deadline = lane.deadline

    def close_batch(self) -> None:
        """Let no more writes join the open batch."""
        if self.open is not None:
            self.closed.append(self.open)
            self.open = None

    def end_pass(self) -> None:
        """Close the open batch at the end of a pass.

        Further writes then wait for the result of the last batch that clients can share, to be batched too
        (`linger.py`).
        """
        self.close_batch()
        for batch in reversed(self.closed):
            if not isinstance(batch, SoloWrite) and not self.host.separates_writes:
                self.linger.follow(batch)
                break
        if self.lanes and (self.closed or self._replies):
            self.linger.begin()

    def take(self) -> tuple[list[Write], list[Reply]]:
        """Hand over the closed batches, and the replies that need no entry."""
        batches, self.closed = self.closed, []
        replies, self._replies = self._replies, []
        writes = []
        for batch in batches:
            call_id = self._requests.enter(partial(self._finish_batch, batch), batch.deadline, count=batch.commands)
            writes.append(batch.to_write(call_id))
            self.host.on_write(writes[-1], batch.since_ms, isinstance(batch, SoloWrite) and batch.traced)
        return writes, replies

    # --- results and refusals ---

    def reply(
        self,
        lane: Lane,
        ran: Sequence[Command | SoloWrite],
        result: Result,
        *,
        confirm: bool = False,
        by_lease: bool = False,
    ) -> None:
        """Deliver the result of commands that need no entry, once this cycle's saves are durable.

        With `confirm`, the followers must first confirm that this node leads. With `by_lease`, the read lease may
        replace that confirmation.
        """
        finish = partial(self._finish_without_entry, lane, ran)
        if confirm:
            deadline = lane.deadline if lane.circuit is None else max(lane.deadline, lane.circuit.deadline)
            self.confirmations.request(finish, result, deadline, by_lease=by_lease)
        else:
            self._replies.append(Reply(self._requests.enter(finish, self.host.now_ms + self.timeout_ms), result))

    def _finish_without_entry(self, lane: Lane, commands: Sequence[Command | SoloWrite], result: CoreResult) -> None:
        assert isinstance(result, Result)
        self.pending -= len(commands)
        self._finish_lane(lane, commands, result)

    def _finish_batch(self, batch: Batch, result: CoreResult) -> None:
        assert isinstance(result, Result)
        self.pending -= batch.commands
        waiting = self.waiting()
        clients, batch.clients = batch.clients, []  # A solo write is among its own clients: break that cycle.
        for finish in clients:
            try:
                finish(result)
            except Exception:  # The other clients of the entry must still get their results.
                log.exception(_UNDELIVERED)
        if batch is self.linger.behind:  # Only now: sending hundreds of replies would use up the wait.
            self.linger.finished(len(clients) - batch.internal_clients, waiting)
            if 0 < self.linger.enough <= self.waiting():
                self.linger.end()

    def _finish_lane(self, lane: Lane, commands: Sequence[Command | SoloWrite], result: Result) -> None:
        """Deliver a result. Only now may the next commands of the lane run (*one entry per lane*)."""
        if lane.circuit is not None and result.outcome is not Outcome.COMMITTED:
            if result.reason is Reason.TIMEOUT and result.version and lane.circuit.outwaits_timeout:
                self.pending += len(commands)
                finish = partial(self._finish_late, lane, commands, result)
                self.confirmations.await_commit(finish, result, lane.circuit.deadline)
                return
            lane.circuit.note_failure(commands, result)
        for command in commands:
            try:
                command.finish(result)
            except Exception:
                log.exception(_UNDELIVERED)
        lane.is_active = lane.holds_all_keys = False
        if lane.commands:
            self._enqueue(lane)

    def _finish_late(
        self, lane: Lane, commands: Sequence[Command | SoloWrite], result: Result, is_committed: bool
    ) -> None:
        committed = Result(Outcome.COMMITTED, Reason.OK, result.version, result.epoch)
        self._finish_without_entry(lane, commands, committed if is_committed else UNKNOWN)

    def refuse(self, reason: Reason, until_ms: float) -> None:
        """Refuse all writes without a version whose deadline is at most `until_ms`. None of them is written."""
        result = Result(Outcome.NOT_WRITTEN, reason)
        if self.updates and self.updates_deadline <= until_ms:
            updates, self.updates = self.updates, []
            self.refuse_lane(Lane(deque(updates)), result)
        if self.open is not None and self.open.deadline <= until_ms:
            self.close_batch()
        late = [batch for batch in self.closed if batch.deadline <= until_ms]
        self.closed = [batch for batch in self.closed if batch.deadline > until_ms]
        for batch in late:
            self.host.on_refused(batch.commands)
            self._finish_batch(batch, result)
        for lane in self.lanes if reason is Reason.EXPIRED else ():
            if lane.deadline <= until_ms and lane.circuit is not None and lane.circuit.outwaits_timeout:
                lane.deadline = self.host.now_ms + self.timeout_ms
        self.refuse_lanes(result, until_ms)

    def refuse_lanes(self, result: Result, until_ms: float = math.inf) -> None:
        """Refuse the queued lanes whose deadline is at most `until_ms`, and release their keys."""
        if refused := [lane for lane in self.lanes if lane.deadline <= until_ms]:
            self.lanes = [lane for lane in self.lanes if lane.deadline > until_ms]
            self.held &= {key for lane in self.lanes for key in lane.commands[0].keys}
            for lane in refused:
                self.refuse_lane(lane, result)

    def refuse_lane(self, lane: Lane, result: Result) -> None:
        """Refuse all commands of a lane that has left the queue."""
        commands = list(lane.commands)
        lane.commands.clear()
        self.host.on_refused(len(commands))
        self._finish_without_entry(lane, commands, result)


class InternalCommand(Command):
    """A command by which the leader maintains a key that clients cannot see, such as that of the pop receipts.

    No limit refuses it, and it is queued at most once at a time.
    """

    reads = True
    needs_confirmation = False
    keys: Sequence[str] = ()

    def __init__(self, queue: WriteQueue) -> None:
        self._queue, self._host, self._replica = queue, queue.host, queue.replica
        self._is_submitted = False

    @property
    def is_able(self) -> bool:
        """Whether this node leads, with the followers and the disk space for a write."""
        return (leadership := self._replica.leadership) is not None and leadership.able

    def claim(self) -> bool:
        """Reserve this command for one run, and return whether that has worked. If so, the caller must run it.

        It works if this node leads, and the command is neither queued nor in flight.
        """
        is_free = not self._is_submitted and self._replica.serving
        self._is_submitted |= is_free
        return is_free

    def submit(self) -> None:
        """Queue this command, unless it is queued or in flight already, or this node does not serve as the leader."""
        if self.claim():
            self._queue.submit(Lane(is_internal=True), self, is_limited=False)
