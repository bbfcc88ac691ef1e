"""The executor: orders all writes of a node and batches them into log entries (write batching).

Commands wait in the queue (`queue.py`) until the driver calls `take`. Then a *pass* (`passes.py`) runs those whose keys
are free (`conflicts.py`), and batches the writes that the limits allow (`admission.py`). The simplest writes take
`fast_paths.py`, and blocking commands wait in `waiters.py`. No part does I/O, so the simulator runs them too.

The rules, each with a mutant in `lab/simulator/executor_mutants.py` or `collection_mutants.py`:

- *Same cycle.* Commands run in the cycle of the driver that gives their entry its version, and never during a
  leadership transfer. So no other write gets between what they read and what they write, and nothing is retried.
- *No dirty reads.* A command reads the batch that it joins, else committed state. It waits while another entry with a
  write of its keys is uncommitted, because that write may be dropped. A flush counts as a write of every key.
- *One entry per lane.* A connection has writes in at most one entry in flight, because versions commit in any order.
- *Held keys.* A command that waits holds its keys: later writes of these keys queue behind it. A blind write, which
  reads nothing, waits only until the first waiting command has run. Writes of other keys pass.
- *Log, then reply.* Every write is logged, also one that the same entry overwrites. A reply waits for the entry, unless
  the command has neither written nor read the batch.
- *Separate delays.* With simulated delays, commands share an entry only if they share a lane or read a key of it.
- *Watched keys.* A put marks the transactions that watch its key (`watched_keys.py`).
- *Pinned TTLs.* A value that a command read as present does not expire before its entry is trusted (`node/ttl.py`).
- *Commit order.* No entry overtakes an earlier one that it would split for a reader (`core/commit_order.py`).
- *Flag first.* No patch or marked name gets a version before its feature flag is trusted. Its command requests the
  flag, and waits.
- *Confirmed no-ops.* A write that changes nothing has no entry, and waits for a confirmation (`confirmations.py`).
- *Final failures.* If the condition of a retry fails, a noop keeps earlier attempts from committing (`failures.py`).

`circuits.py` has further rules for the connections of a proxy, and `numeric.py` for commands with a request id.
"""

from collections.abc import Callable

from retinue.core.entries import Row
from retinue.core.events import Reason, Reply, Write
from retinue.core.leader import Leadership
from retinue.core.replica import Replica
from retinue.node.limits import StepLimits
from retinue.node.requests import Requests
from retinue.node.writes.admission import Admission
from retinue.node.writes.circuits import Circuits
from retinue.node.writes.conflicts import KeyConflicts
from retinue.node.writes.data_limit import DataLimit
from retinue.node.writes.expiry import Expiry
from retinue.node.writes.fast_paths import FastPaths
from retinue.node.writes.host import Host
from retinue.node.writes.jobs.workers import Workers
from retinue.node.writes.messages import MessageLog
from retinue.node.writes.passes import PassRunner
from retinue.node.writes.pop_receipts import PopReceipts
from retinue.node.writes.queue import WriteQueue
from retinue.node.writes.saved_scripts import SavedScripts
from retinue.node.writes.waiters import Waiters
from retinue.node.writes.watched_keys import WatchedIndex, WatchedKeys


class Executor:
    """Connects the parts of the write path, and drives them. A mutant replaces the class of one part."""

    queue_class = WriteQueue
    conflicts_class = KeyConflicts
    admission_class = Admission
    runner_class = PassRunner
    pop_receipts_class = PopReceipts
    waiters_class = Waiters
    messages_class = MessageLog
    circuits_class = Circuits

    def __init__(self, host: Host, replica: Replica, requests: Requests, timeout_ms: float, limits: StepLimits) -> None:
        self.host, self.replica, self.limits = host, replica, limits
        self.leadership: Leadership | None = None
        """The leadership in which this node serves, if any."""
        self.on_tick: Callable[[], None] = lambda: None
        self.queue = queue = self.queue_class(host, replica, requests, timeout_ms)
        self.submit, self.refuse = queue.submit, queue.refuse
        self.watched_keys = WatchedIndex()
        self.data_limit = DataLimit(replica)
        self.pop_receipts = self.pop_receipts_class(queue)
        self.waiters = self.waiters_class(queue, self.pop_receipts)
        self.workers = Workers(queue, limits, self.data_limit, self.pop_receipts)
        self.admission = self.admission_class(queue, limits, self.data_limit, self.workers)
        conflicts = self.conflicts_class(queue)
        self.fast_paths = FastPaths(queue, conflicts, self.data_limit, self.watched_keys, self.admission.chosen_ids)
        self.saved_scripts = SavedScripts(queue)
        self.messages = messages = self.messages_class(queue)
        self.circuits = self.circuits_class(queue, self.pop_receipts, messages)
        self.expiry = Expiry(queue, limits)
        self._runner = self.runner_class(queue, conflicts, self.admission, self.waiters, self.watched_keys, messages)

    @property
    def has_work(self) -> bool:
        """Whether `take` may return something."""
        queue = self.queue
        return bool(queue.closed or (queue.linger.behind is None and (queue.lanes or queue.open or queue.updates)))

    def take(self) -> tuple[list[Write], list[Reply]]:
        """Run all commands that can run now. The core must get the writes as its very next event.

        The replies are for commands that need no entry. They may be sent once this cycle's saves are durable.
        """
        queue = self.queue
        if queue.linger.behind is None:
            if queue.updates:
                self.fast_paths.run_updates()
            if queue.lanes or (self.pop_receipts.due and queue.open is not None):
                self._runner.run()
            queue.end_pass()
        return queue.take()

    def follow_leadership(self) -> None:
        """Reset the executor's components if this node has begun or ceased to serve as the leader.

        A driver calls this after each event. The circuits come first, because a link that is cut hands its pop receipt
        over to `pop_receipts`.
        """
        leadership = self.replica.leadership if self.replica.serving else None
        if leadership is not self.leadership:
            self.leadership = leadership
            self.circuits.reset()
            self.pop_receipts.reset()
            self.messages.reset()
            self.saved_scripts.reset()
            self.admission.reset()
            self.waiters.reset()
            self.expiry.reset()

    def tick(self) -> None:
        """Do the periodic work of the executor's components.

        This also refuses the writes that have reached their deadline without getting a version.
        """
        self.on_tick()
        self.pop_receipts.tick()
        if self.waiters:
            self.waiters.tick()
        if self.circuits.attached or self.replica.log.rows.internal_strings:
            self.circuits.tick()
        if not self.host.is_loading:
            self.admission.refresh()
        self.workers.saved_jobs.tick()
        if self.waiters.awaits_room and not self.workers.is_paused:
            self.waiters.wake_for_room()
        if self.queue.pending:
            self.queue.confirmations.tick()
            leadership, due_ms = self.replica.leadership, self.replica.long_steps.due_ms(self.host.now_ms)
            is_leading = leadership is not None and leadership.recovered and not leadership.transfer.transferee
            self.refuse(Reason.EXPIRED if is_leading else Reason.RECOVERING, due_ms)
        self.expiry.tick()

    def watch(self, watched: WatchedKeys, key: str, row: Row | None) -> None:
        """Watch a key whose current row is `row`. A pending write takes effect later, so it counts as a change."""
        if not watched.versions:
            watched.since = self.replica.log.trusted
        self.watched_keys.add(watched, key, row, self.replica.epoch)
        leadership = self.replica.leadership
        if leadership is not None and (leadership.undecided(key) or leadership.transfer.held):
            watched.is_dirty = True
        if any(key in batch.contents for batch in self.queue.batches()):
            watched.is_dirty = True
