"""The executor: orders all writes of a node and batches them into log entries (write batching).

It does no I/O, so the simulator runs it too.

The rules, each with a mutant in `simulator/executor_mutants.py` or `collection_mutants.py`:

1. Commands run in the step of the core that gives their entry its version, and never during a leadership transfer. So
   no other write gets between what they read and what they write, and nothing is retried.
2. A command reads the batch that it joins, else committed state. It waits while another entry with a write of its keys
   is uncommitted, because that write may be dropped.
3. A connection (`Lane`) has writes in at most one entry in flight, because versions commit in any order.
4. A command that waits holds its keys: later writes of these keys queue behind it, blind ones only until the first
   waiting command has run. Writes of other keys pass.
5. Every write is logged, also one that the same entry overwrites. A reply waits for the entry, unless the command has
   neither written nor read the batch.
6. With simulated delays, commands share an entry only if they share a connection or read a key that it writes.
7. A put marks the transactions that watch its key (`watched_keys.py`).
8. A value that a command read as present does not expire before that command's entry is trusted (`ttl.py`).
9. No entry overtakes an earlier one that it would split for a reader (`core/commit_order.py`).
10. No patch or marked name gets a version before its flag is trusted. The first such command requests it, and waits.
11. A write that has no entry, because it changes nothing, waits for a confirmed leadership (`confirmations.py`).

A flush counts as a write of every key. A command that exceeds an entry, or that `max_data_bytes` has no room for
(`admission.py`), is refused alone. Blocking commands wait elsewhere (`waiters.py`).

An idle connection has two fast paths, which need no lane. Unconditional puts join the open batch on arrival
(`try_put`). A counter is updated when the batch leaves, if none of the rules concerns its key (`try_update`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import cache, partial
from operator import itemgetter

from retinue.core.entries import ROW_BYTES, Content, Row
from retinue.core.events import Outcome, Reason, Reply, Result, Write
from retinue.core.leader import Leadership
from retinue.core.names import MARK_START, TAKEN_JOBS_NAME
from retinue.core.replica import Replica
from retinue.core.sizes import LARGE_BYTES as LARGE_ENTRY_BYTES
from retinue.core.table import KEY_OVERHEAD_BYTES
from retinue.links.handshake import FLUSH_PROTOCOL, SHARED_IDS_PROTOCOL
from retinue.node.limits import LONG_ITEMS, StepLimits
from retinue.node.refusals import missing_flag
from retinue.node.requests import CoreResult, Requests
from retinue.node.ttl import is_pinned
from retinue.node.writes.admission import admit
from retinue.node.writes.batch import PIPELINE_BYTES, Batch, Finish, PatchContent, State, content_bytes
from retinue.node.writes.commands import Command, FailedCommand, Flush, Lane, SoloWrite, Update, Writes
from retinue.node.writes.confirmations import Confirmations
from retinue.node.writes.data_limit import DataLimit
from retinue.node.writes.host import Host
from retinue.node.writes.linger import Linger
from retinue.node.writes.pop_receipts import PopReceipts
from retinue.node.writes.reserve import Reserve
from retinue.node.writes.taken_jobs import TakenJobs
from retinue.node.writes.waiters import Waiters
from retinue.node.writes.watched_keys import WatchedKeys, Watchers
from retinue.settings import Settings

log = logging.getLogger("retinue.node.executor")

STEP_BYTES = 1 << 20
"""A step runs commands for about this many bytes of writes, so that followers can start while the rest waits."""

STEP_KEYS = 8192
"""A step runs commands for about this many keys, so that it does not block the event loop."""

LARGE_PENDING_BYTES = 32 << 20

_OVERLOADED = Result(Outcome.NOT_WRITTEN, Reason.OVERLOADED)
_UPDATE_BYTES = 2048  # More than a new counter with the longest key adds to the data.
_default_settings = cache(Settings)
_PUT_BYTES = itemgetter(2)
_UNDELIVERED = "a result could not be delivered"


class Executor:
    """Holds the commands that have not run yet, and the batches that have no version yet."""

    batch_class = Batch
    pop_receipts_class = PopReceipts
    waiters_class = Waiters

    def __init__(self, host: Host, replica: Replica, requests: Requests, timeout_ms: float) -> None:
        self.host = host
        self.replica = replica
        self.timeout_ms = timeout_ms
        self.pending = 0
        """Commands without a result; at most `max_pending_writes`."""
        self.on_tick: Callable[[], None] = lambda: None
        self.watchers = Watchers()
        self.data_limit = DataLimit(replica)
        self.limits = StepLimits(_default_settings())
        """Those of a large machine, until the node sets its own."""
        self.taken_jobs = TakenJobs(self)
        self.reserve = Reserve(self)
        self.pop_receipts = self.pop_receipts_class(self)
        self.waiters = self.waiters_class(self)
        self._names = replica.log.names
        self._requests = requests
        self._confirmations = Confirmations(host, replica, requests)
        self._max_pending = replica.limits.max_pending_writes
        self._linger = Linger(host.call_later, self._wake)
        self._open: Batch | None = None
        """The batch that new writes join."""
        self._closed: list[Batch] = []
        """Batches that are ready for the next step."""
        self._lanes: list[Lane] = []
        self._updates: list[Update] = []
        self._updates_deadline = 0.0
        self._flush_version = 0
        """That of the last flush, unless the core has refused a write of its step."""
        self._held: set[str] = set()
        """Keys of waiting commands (rule 4)."""
        # The rest is valid only while commands run.
        self._owners: dict[str, Batch] = {}  # the last batch of this step that reads or writes each key
        self._replies: list[Reply] = []
        self._step_bytes = self._step_keys = 0

    # --- the fast paths ---

    def try_put(self, key: str, content: Content, size_bytes: int, finish: Finish, exclusive: bool = False) -> bool:
        """The fast path of `SET`: add a small put to the open batch. If false, use `submit` instead.

        The connection must have no other write in flight, and start none until `finish`. `exclusive`: see `Batch`.
        """
        spare_bytes = self.data_limit.spare_bytes - size_bytes - KEY_OVERHEAD_BYTES
        if (self._held and key in self._held) or self.pending >= self._max_pending or spare_bytes < 0:
            return False
        if key[0] == MARK_START and not self._names.is_committed:
            return False
        self.data_limit.spare_bytes = spare_bytes
        batch = self._open
        if batch is None or size_bytes > batch.free_bytes or key in (batch.contents if exclusive else batch.exclusive):
            batch = self._open_batch()
        if exclusive:
            batch.exclusive.add(key)
        if self.watchers and key in self.watchers:
            self.watchers.mark(key)
        batch.write(key, content, size_bytes)
        batch.clients.append(finish)
        batch.commands += 1
        self.pending += 1
        # Each waiting client has a pending command, so the cheap first test spares most writes the second.
        if 0 < self._linger.enough <= self.pending and self.waiting() == self._linger.enough:
            self._linger.end()
        return True

    def try_put_all(self, puts: Sequence[tuple[str, Content, int]], finish: Finish) -> bool:
        """Like `try_put`, for a pipeline of puts with their sizes. They stay in one entry, so they have one result."""
        spare_bytes = self.data_limit.spare_bytes - sum(map(_PUT_BYTES, puts)) - KEY_OVERHEAD_BYTES * len(puts)
        if self.pending + len(puts) > self._max_pending or spare_bytes < 0:
            return False
        if self._held or self.watchers or (self._open is not None and self._open.exclusive):
            taken = self._held, self.watchers, () if self._open is None else self._open.exclusive
            if any(key in keys for keys in taken for key, _, _ in puts):
                return False
        if not self.try_put(*puts[0], finish):  # All are marked, or none.
            return False
        self.data_limit.spare_bytes = spare_bytes
        batch = self._open
        assert batch is not None
        for key, content, size_bytes in puts[1:]:
            batch.write(key, content, size_bytes)
        batch.commands += len(puts) - 1
        self.pending += len(puts) - 1
        return True

    def try_put_once(
        self, key: str, content: Content, size_bytes: int, finish: Finish, request_id: str, fingerprint: int
    ) -> bool:
        """An exclusive `try_put` for a request with an id. False for a retry, which must be a solo write."""
        if self.replica.log.request(request_id) is not None or not self.host.members_speak(SHARED_IDS_PROTOCOL):
            return False
        for batch in (*self._closed, self._open):
            if batch is not None and request_id in batch.fingerprints:
                return False
        if self.separates_writes or not self.try_put(key, content, size_bytes + len(request_id), finish, True):
            return False
        assert self._open is not None
        self._open.fingerprints[request_id] = fingerprint
        return True

    def try_update(self, command: Update) -> bool:
        """Run a command without a lane if possible. The caller has the same obligations as with `try_put`."""
        spare_bytes = self.data_limit.spare_bytes - _UPDATE_BYTES
        if self.pending >= self._max_pending or spare_bytes < 0 or not self.replica.serving:
            return False
        if command.keys[0][0] == MARK_START and not self._names.is_committed:
            return False
        self.data_limit.spare_bytes = spare_bytes
        self.pending += 1
        self._updates.append(command)
        if len(self._updates) == 1:
            self._updates_deadline = self.host.now_ms + self.timeout_ms
            self._linger.begin()
        if 0 < self._linger.enough <= self.pending and self.waiting() == self._linger.enough:
            self._linger.end()
        return True

    def _run_updates(self) -> None:
        """Add the updates to the open batch. Those that a rule may affect become ordinary commands."""
        updates, self._updates = self._updates, []
        leadership, deadline = self.replica.leadership, self._updates_deadline
        batch = self._open or self.batch_class(deadline - self.timeout_ms, deadline)
        may_run = leadership is not None and self._can_batch_updates(leadership)
        blocked = self._held | batch.exclusive
        pending, rows, watchers = self.replica.log.versions_of, self.replica.log.rows, self.watchers
        for command in updates:
            key = command.key
            is_free = may_run and key not in blocked and key not in pending and not (watchers and key in watchers)
            if not (is_free and batch.try_update(command, rows)):
                self._lanes.append(Lane.active(command, deadline))
        if batch.clients:
            self._open = batch

    def _can_batch_updates(self, leadership: Leadership) -> bool:
        """Whether this step may have one shared entry, and the core will give it a version."""
        if self._closed or self.separates_writes or not leadership.recovered or self.transfers_leadership(leadership):
            return False
        refusal = leadership.reason_to_refuse(None, leadership.reachable, leadership.quorum)
        return refusal is None and not leadership.log.flushes

    def _open_batch(self) -> Batch:
        """Close the open batch, and begin the next one."""
        if self._open is not None:
            self._linger.follow(self._open)
            self._close()
            self.host.schedule()
        now_ms = self.host.now_ms
        batch = self._open = self.batch_class(now_ms, now_ms + self.timeout_ms)
        if self.separates_writes:
            batch.free_bytes = 0
            self._linger.end()
        elif (self._lanes or self._updates) and self._closed:
            # Otherwise a stream of full batches could keep the queued commands waiting forever.
            self._linger.end()
        else:
            self._linger.begin()
        return batch

    def _close(self) -> None:
        if self._open is not None:
            self._closed.append(self._open)
            self._open = None

    @property
    def separates_writes(self) -> bool:
        """Rule 6."""
        return self.host.separates_writes

    # --- submitting commands ---

    def submit(self, lane: Lane, command: Command | SoloWrite, *, is_limited: bool = True) -> None:
        """Run a command after the earlier ones of its lane. `is_limited`: by `max_pending_writes`, as clients are."""
        if self.pending >= self._max_pending and is_limited:
            self.host.on_refused(1)
            command.finish(_OVERLOADED)
            return
        self.pending += 1
        if not lane.commands:
            lane.mark = self._names.mark
        lane.commands.append(command)
        if not lane.is_active:
            self._enqueue(lane)

    def _enqueue(self, lane: Lane) -> None:
        first = lane.commands[0]
        lane.is_active = True
        self._lanes.append(lane)
        if isinstance(first, SoloWrite):
            lane.deadline = first.deadline
            self._linger.end()
            return
        lane.deadline = self.host.now_ms + self.timeout_ms
        if 0 < self._linger.enough <= self.pending and self.waiting() == self._linger.enough:
            self._linger.end()
        else:
            self._linger.begin()

    def waiting(self) -> int:
        """How many clients wait for the next entry."""
        return len(self._lanes) + len(self._updates) + (0 if self._open is None else len(self._open.clients))

    @property
    def has_work(self) -> bool:
        """Whether `take` may return something."""
        return bool(self._closed) or (self._linger.behind is None and self.waiting() > 0)

    def _wake(self) -> None:
        if self._open is not None or self._lanes or self._updates:
            self.host.schedule()

    # --- running commands ---

    def take(self) -> tuple[list[Write], list[Reply]]:
        """Run all commands that can run now. The core must get the writes as its very next event.

        The replies are for commands that need no entry. They may be sent once this step is durable.
        """
        if self._linger.behind is None:
            if self._updates:
                self._run_updates()
            if self._lanes:
                self._run_lanes()
            self._close()
            shared = [batch for batch in self._closed if not isinstance(batch, SoloWrite)]
            if shared and not self.separates_writes:
                self._linger.follow(shared[-1])
            if self._lanes and (self._closed or self._replies):
                self._linger.begin()
        batches, self._closed = self._closed, []
        replies, self._replies = self._replies, []
        return [self._to_write(batch) for batch in batches], replies

    def _to_write(self, batch: Batch) -> Write:
        call_id = self._requests.enter(
            partial(self._finish_batch, batch), deadline=batch.deadline, count=batch.commands
        )
        write = batch.to_write(call_id)
        self.host.on_write(write, batch.since_ms, isinstance(batch, SoloWrite) and batch.traced)
        return write

    def _run_lanes(self) -> None:
        leadership = self.replica.leadership
        if leadership is None:
            why = Reason.RECOVERING if self.replica.is_candidate else Reason.NOT_LEADER
            self._refuse_lanes(lambda _: True, Result(Outcome.NOT_WRITTEN, why))
            return
        if self.transfers_leadership(leadership):
            self._held = {key for lane in self._lanes for key in lane.commands[0].keys}
            return
        lanes, self._lanes, self._held = self._lanes, [], set()
        self.taken_jobs.follow_leadership()
        self.data_limit.recount((*self._closed, self._open))
        for batch in (*self._closed, self._open):
            if batch is not None:
                self._owners.update(dict.fromkeys(batch.contents, batch))
        self._step_bytes, self._step_keys = self._byte_budget(lanes, leadership), STEP_KEYS
        now_ms, is_separate = self.host.wall_ms(), self.separates_writes
        reachable, quorum = leadership.reachable, leadership.quorum
        refusal = leadership.reason_to_refuse(None, reachable, quorum)
        for lane in lanes:
            first = lane.commands[0]
            if self._step_bytes <= 0 or self._step_keys <= 0:
                self.hold(lane)
            elif lane.mark and lane.mark != self._names.mark:  # The take-over has found another leader's flag.
                self._refuse_lane(lane, Result(Outcome.NOT_WRITTEN, Reason.RECOVERING))
            elif isinstance(first, SoloWrite):
                if isinstance(first, Flush):
                    self._run_flush(lane, first, leadership, now_ms)
                else:
                    reason = leadership.reason_to_refuse(first.acks, reachable, quorum) if first.conditions else None
                    self._run_solo(lane, first, leadership, reason, now_ms)
            elif refusal is not None:
                self._refuse_lane(lane, leadership.refusal(refusal, quorum))
            else:
                batch = self._batch_for(lane, is_separate)
                free_bytes = batch.free_bytes
                self._run_lane(lane, State(self.replica, batch, now_ms), leadership, free_bytes - PIPELINE_BYTES)
                self._step_bytes -= free_bytes - batch.free_bytes
        self._owners = {}

    def transfers_leadership(self, leadership: Leadership) -> bool:
        """Rule 1: the core would hold the entry back, and its keys would not count as undecided."""
        return bool(leadership.transfer.transferee)

    def _byte_budget(self, lanes: list[Lane], leadership: Leadership) -> int:
        """Bytes to run in this step. Above `max_pending_bytes` the core gets everything, and refuses the excess.

        Large entries wait instead: a step has one, and nothing runs while `LARGE_PENDING_BYTES` of them are pending.
        """
        if leadership.pending.large_bytes >= LARGE_PENDING_BYTES and leadership.able:
            return 0
        sizes = [first.size_bytes for lane in lanes if isinstance(first := lane.commands[0], SoloWrite)]
        waiting_bytes = sum(filter(LARGE_ENTRY_BYTES.__gt__, sizes))
        takes_all = self.host.commits_are_slow or waiting_bytes > self.replica.limits.max_pending_bytes
        return STEP_BYTES + waiting_bytes if takes_all else STEP_BYTES

    def _batch_for(self, lane: Lane, is_separate: bool) -> Batch:
        """The batch that the commands of a lane would join; a new one has no clients."""
        batch = self._open
        if is_separate:
            first = lane.commands[0]
            owners = map(self._owners.get, (*first.keys, *lane.waiter_keys) if first.reads else lane.waiter_keys)
            batch = next((owner for owner in owners if owner is not None), None)
        if batch is not None and batch.free_bytes > 0 and not lane.needs_own_batch:
            return batch
        return self.batch_class(lane.deadline - self.timeout_ms, lane.deadline)

    def _run_lane(
        self, lane: Lane, state: State, leadership: Leadership, min_free_bytes: int, is_woken: bool = False
    ) -> None:
        """Run the commands of a lane into one batch, as far as they may run now, and the waiters that they wake."""
        commands, batch, waiters = lane.commands, state.batch, self.waiters
        ran: list[Command] = []
        while commands and batch.free_bytes > min_free_bytes and self._step_keys > 0:
            command = commands[0]
            if isinstance(command, SoloWrite) or self.must_wait(command.keys, command.reads, state, leadership):
                break
            if lane.waiter_keys and self.must_wait(lane.waiter_keys, True, state, leadership):
                break
            if (known_keys := len(command.keys)) > LONG_ITEMS:
                self.host.announce_long_step()
            try:
                writes = command.run(state)
            except Exception:  # This is a step of the driver: an exception would stop the node.
                log.exception("a command failed and wrote nothing")
                command, writes = FailedCommand(command), ()
            used_keys = len(command.keys)
            self._step_keys -= (used_keys or 1) + state.work
            state.work = 0
            if used_keys > known_keys and self.must_wait(command.keys, True, state, leadership):
                break
            # The first command of a lane has either held its keys since before the wake, or is behind the waiter.
            if ran and waiters.deferred and waiters.is_deferred(command.keys):
                break
            size_bytes, no_flag = 0, None
            for key, content in writes:
                size_bytes += ROW_BYTES + len(key) + (0 if content is None else content_bytes(content))
                if type(content) is PatchContent and not self.allows_collections():
                    no_flag = no_flag or Reason.NO_COLLECTIONS
                no_flag = Reason.NO_DATABASES if key[0] == MARK_START and self._lacks_databases(key) else no_flag
            # Alone in its entry, a value needs no base64.
            lane.needs_own_batch = size_bytes > PIPELINE_BYTES and len(writes) == 1 and bool(batch.contents)
            if lane.needs_own_batch or (no_flag and self.host.request_flag(missing_flag(no_flag, self._names))):
                break
            if reason := no_flag or admit(self, lane, command, writes, size_bytes):
                self.host.on_refused(1)
                command = FailedCommand(command, reason)
            else:
                self._append(writes, size_bytes, state, saves_jobs=TAKEN_JOBS_NAME in command.keys)
            commands.popleft()
            ran.append(command)
            lane.waiter_keys = ()
            if waiters.deferred:
                waiters.resume(lane, command.keys)
            if waiters.ready and not is_woken and (keys := self._serve_waiters(state, leadership, min_free_bytes)):
                lane.waiter_keys = keys if commands else ()  # Else each further push might defer another waiter.
                break
        self._end_turn(lane, ran, state, leadership)

    def _end_turn(self, lane: Lane, ran: Sequence[Command], state: State, leadership: Leadership) -> None:
        """Decide what a lane waits for: a later step, the entry of the commands that have run, or only their reply."""
        if not ran:
            self.hold(lane)
        elif self.needs_entry(state):
            self._join(state.batch, state, lane, ran)
        else:
            confirm = any(each.needs_confirmation for each in ran) and self.may_be_replaced(leadership)
            self._reply(lane, ran, Result(Outcome.COMMITTED, Reason.OK, state.version), confirm=confirm)

    def _serve_waiters(self, state: State, leadership: Leadership, min_free_bytes: int) -> Sequence[str]:
        """Run the waiters that a command has woken into its batch. Returns the keys of the last that is deferred."""
        keys: Sequence[str] = ()
        for lane in self.waiters.turns(state, self.host.now_ms + self.timeout_ms):
            self.pending += 1
            self._run_lane(lane, State(self.replica, state.batch, state.now_ms), leadership, min_free_bytes, True)
            if lane.commands:
                keys = lane.commands[0].keys
        return keys

    def may_be_replaced(self, leadership: Leadership) -> bool:
        """Rule 11. If a write needs no follower, a take-over needs every node, and thus this one."""
        return leadership.required > 0

    def allows_collections(self) -> bool:
        """Rule 10."""
        return self.replica.trusted_configuration.allows_collections

    def _lacks_databases(self, name: str) -> bool:
        return not self._names.is_committed and name.startswith(self._names.mark)

    def _append(self, writes: Writes, size_bytes: int, state: State, *, saves_jobs: bool = False) -> None:
        """Add the writes of a command to the batch, and the ids of the jobs that it takes (`saved_jobs.py`)."""
        batch, watchers = state.batch, self.watchers
        batch.free_bytes -= size_bytes
        for key, content in writes:
            state.has_written = True
            self._owners[key] = batch
            if type(content) is PatchContent:
                self._step_keys -= len(content.patch.changes)
                batch.patch(key, content)
                if key in self.waiters:
                    self.waiters.ready[key] = None
            else:
                batch.write(key, content, 0)
            if watchers and content is not None and key in watchers:
                watchers.mark(key)
        if saves_jobs and size_bytes <= self.limits.entry_bytes // 2:  # A larger entry leaves the ids to the next tick.
            self._append(self.taken_jobs.saved.run(state), 0, state)

    def _run_solo(
        self, lane: Lane, write: SoloWrite, leadership: Leadership, refusal: Reason | None, now_ms: int
    ) -> None:
        """Check the conditions of a solo write. A retry skips them: the core returns the first attempt's result."""
        state = State(self.replica, write, now_ms)
        if write.fingerprints and self.host.members_speak(SHARED_IDS_PROTOCOL) is False:
            write.fingerprints.clear()
        if not (write.request_id and self.replica.log.request(write.request_id)):
            if refusal is not None:
                self._refuse_lane(lane, leadership.refusal(refusal, max(leadership.quorum, write.acks or 0)))
                return
            if self.must_wait(write.keys, bool(write.conditions), state, leadership):
                self.hold(lane)
                return
            if (failure := write.failure(state)) is not None:
                # To a client, "not found" means that its delete is done. A failed condition counts as a read.
                wants_quorum = write.acks is None or write.acks >= leadership.quorum
                confirm = failure.reason is Reason.NOT_FOUND and wants_quorum and self.may_be_replaced(leadership)
                self._reply(lane, [lane.commands.popleft()], failure, confirm=confirm)
                return
            if any(self._lacks_databases(key) for key in write.keys if key[0] == MARK_START):
                if self.host.request_flag(self._names.flag):
                    self.hold(lane)
                else:
                    self._reply(lane, [lane.commands.popleft()], Result(Outcome.NOT_WRITTEN, Reason.NO_DATABASES))
                return
            is_too_large = write.size_bytes > self.limits.entry_bytes and len(write.changes) > 1
            if is_too_large or not self.data_limit.admit_solo(write):
                self.host.on_refused(1)
                # A leader without its quorum may have a successor with room.
                reason = leadership.reason_to_refuse(None, leadership.reachable, leadership.quorum)
                reason = Reason.TOO_LARGE if is_too_large else reason or Reason.DATA_LIMIT
                self._reply(lane, [lane.commands.popleft()], leadership.refusal(reason, leadership.quorum))
                return
            for change in write.puts():
                if change.key in self.watchers:
                    self.watchers.mark(change.key)
            self._owners.update(dict.fromkeys(write.keys, write))
        self._step_bytes -= write.size_bytes
        self._step_keys -= len(write.keys)
        self._join(write, state, lane, [lane.commands.popleft()])
        self._close()

    def _run_flush(self, lane: Lane, flush: Flush, leadership: Leadership, now_ms: int) -> None:
        if not self.host.members_speak(FLUSH_PROTOCOL):
            self._reply(lane, [lane.commands.popleft()], Result(Outcome.NOT_WRITTEN, Reason.OLD_MEMBER))
            return
        is_deleting = leadership.log.trusted < self._flush_version <= leadership.log.last
        # A stream of flushes would starve the commands that wait for them, and a take-over may yet find the mark.
        if leadership.log.flushes or (flush.database is not None and (is_deleting or not leadership.recovered)):
            self.hold(lane)
            return
        if flush.receipts is None:
            flush.receipts = [] if flush.database is None or flush.rest else self.pop_receipts.drop_of(flush.database)
        if self.pop_receipts.is_any_due(flush.receipts):
            self.hold(lane)
            return
        unproposed = [batch.written_keys() for batch in (*self._closed, self._open) if batch is not None]
        flush.prepare(leadership.log, unproposed, self.host.announce_long_step)
        self._step_keys = 0  # The next step finds the flush in the log.
        self._join(flush, State(self.replica, flush, now_ms), lane, [lane.commands.popleft()])
        self._close()
        self._flush_version = leadership.log.last + len(self._closed)

    def must_wait(self, keys: Sequence[str], reads: bool, state: State, leadership: Leadership) -> bool:
        """Rules 2 and 4: whether a command on these keys cannot join the batch of `state` now."""
        batch = state.batch
        if reads and (not leadership.recovered or leadership.log.flushes):
            return True
        if not (self._held or self._owners or batch.exclusive or leadership.log.above):
            return False
        for key in keys:
            # A blind write delays no waiting command further if this step has an entry on its key anyway.
            if (key in self._held and (reads or key not in self._owners)) or key in batch.exclusive:
                return True
            # A blind write may follow another batch of this step, but not be put before it.
            if self._owners.get(key, batch) is not batch and (reads or (batch.clients and batch is not self._open)):
                return True
            if (
                reads
                and leadership.log.above
                and key not in batch.contents
                and self.is_about_to_change(key, state.now_ms)
            ):
                return True
        return False

    def is_about_to_change(self, key: str, now_ms: int) -> bool:
        """Whether the committed row of a key is about to change: by a pending write, or when its pin ends.

        A command that read a pinned value would pin it again, so the value might never expire.
        """
        replica, leadership = self.replica, self.replica.leadership
        assert leadership is not None
        if leadership.undecided(key):
            return True
        row = replica.read_committed(key) if leadership.commit_order.reads else None
        return row is not None and 0 < row.expires_ms <= now_ms and is_pinned(replica, key, row)

    is_unsettled = is_about_to_change  # the earlier name

    def hold(self, lane: Lane) -> None:
        """Rule 4: defer a lane to the next step, and hold its keys."""
        self._lanes.append(lane)
        self._held.update(lane.commands[0].keys, lane.waiter_keys)

    def needs_entry(self, state: State) -> bool:
        """Rule 5: whether the replies of a lane's commands must wait for their batch."""
        return state.has_written or state.has_read_batch

    def _join(self, batch: Batch, state: State, lane: Lane, ran: Sequence[Command | SoloWrite]) -> None:
        if not batch.clients:
            self._close()
            self._open = batch
        batch.clients.append(partial(self.finish_lane, lane, ran))
        batch.commands += len(ran)
        if lane.deadline > batch.deadline:
            batch.deadline = lane.deadline
        if state.reads:
            batch.reads |= state.reads
            for key in state.reads:
                self._owners.setdefault(key, batch)

    # --- results ---

    def _reply(
        self, lane: Lane, commands: Sequence[Command | SoloWrite], result: Result, *, confirm: bool = False
    ) -> None:
        """Finish commands that have no entry, when this step is durable. `confirm`: and after a confirmation."""
        batch = Batch(0.0, lane.deadline)
        batch.clients.append(partial(self.finish_lane, lane, commands))
        batch.commands = len(commands)
        finish = partial(self._finish_batch, batch)
        if confirm:
            self._confirmations.request(finish, result, lane.deadline)
        else:
            self._replies.append(Reply(self._requests.enter(finish, self.host.now_ms + self.timeout_ms), result))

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
        if batch is self._linger.behind:  # Only now: sending hundreds of replies would use up the wait.
            self._linger.finished(len(clients), waiting)
            if self.waiting() >= self._linger.enough > 0:
                self._linger.end()

    def finish_lane(self, lane: Lane, commands: Sequence[Command | SoloWrite], result: Result) -> None:
        """Rule 3: only now may the next commands of this lane run."""
        for command in commands:
            try:
                command.finish(result)
            except Exception:
                log.exception(_UNDELIVERED)
        lane.is_active = False
        if lane.commands:
            self._enqueue(lane)

    # --- refusals ---

    def tick(self) -> None:
        """Enforce the request timeout: refuse writes that have reached their deadline without getting a version."""
        self.on_tick()
        self.pop_receipts.tick()
        if self.waiters:
            self.waiters.tick()
        self.data_limit.recount((*self._closed, self._open))
        self.taken_jobs.follow_leadership()
        self.taken_jobs.saved.tick()
        if not self.pending:
            return
        self._confirmations.tick()
        leadership, now_ms = self.replica.leadership, self.host.now_ms
        is_leading = leadership is not None and leadership.recovered and not leadership.transfer.transferee
        self.refuse(Reason.EXPIRED if is_leading else Reason.RECOVERING, self.replica.long_steps.due_ms(now_ms))

    def refuse(self, reason: Reason, until_ms: float) -> None:
        """Refuse all writes without a version whose deadline is at most `until_ms`. None of them is written."""
        result = Result(Outcome.NOT_WRITTEN, reason)
        if self._updates and self._updates_deadline <= until_ms:
            lane = Lane()
            lane.commands += self._updates
            self._updates = []
            self._refuse_lane(lane, result)
        if self._open is not None and self._open.deadline <= until_ms:
            self._close()
        late = [batch for batch in self._closed if batch.deadline <= until_ms]
        self._closed = [batch for batch in self._closed if batch.deadline > until_ms]
        for batch in late:
            self.host.on_refused(batch.commands)
            self._finish_batch(batch, result)
        self._refuse_lanes(lambda lane: lane.deadline <= until_ms, result)

    def _refuse_lanes(self, is_refused: Callable[[Lane], bool], result: Result) -> None:
        refused = [lane for lane in self._lanes if is_refused(lane)]
        if refused:
            self._lanes = [lane for lane in self._lanes if not is_refused(lane)]
            self._held &= {key for lane in self._lanes for key in lane.commands[0].keys}
            for lane in refused:
                self._refuse_lane(lane, result)

    def _refuse_lane(self, lane: Lane, result: Result) -> None:
        commands = list(lane.commands)
        lane.commands.clear()
        self.pending -= len(commands)
        self.host.on_refused(len(commands))
        self.finish_lane(lane, commands, result)

    # --- WATCH ---

    def watch(self, watched: WatchedKeys, key: str, row: Row | None) -> None:
        """Watch a key whose current row is `row`. A pending write takes effect later, so it counts as a change."""
        self.watchers.add(watched, key, row, self.replica.epoch)
        leadership = self.replica.leadership
        if leadership is not None and (leadership.undecided(key) or leadership.transfer.held):
            watched.is_dirty = True
        if any(batch is not None and key in batch.contents for batch in (*self._closed, self._open)):
            watched.is_dirty = True
