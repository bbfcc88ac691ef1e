"""A simulated node: a driver of the core on virtual time, with its inbox, disk and failure modes.

In one cycle, the core handles all events in the inbox, and their saves are committed as one transaction (group commit).
No cycle runs while a commit is in flight. The other effects are performed once the transaction is durable; only new
entries are sent to the followers immediately. A crash loses the replica, the inbox, and at random the transaction in
flight. A paused node does nothing, but its disk completes the transaction in flight.
"""

import enum
import math
from collections.abc import Callable, Generator, Iterator, Mapping
from typing import TYPE_CHECKING, cast

import msgspec

from retinue.core.entries import Entry, Kind
from retinue.core.events import (
    SAVES,
    Announce,
    CloseLinks,
    Effect,
    Event,
    MetadataRequested,
    OpenLinks,
    Proposed,
    Received,
    Renounced,
    Replicate,
    Reply,
    ResetLinks,
    Save,
    Send,
    SendRange,
    SendSnapshot,
    ShutOut,
    SnapshotLeft,
    Started,
    StrongRead,
    Tick,
    Write,
)
from retinue.core.leader import Leadership
from retinue.core.messages import Append
from retinue.core.replica import Replica
from retinue.core.standing import ExclusionReason, judge, standing_of, was_rolled_back
from retinue.lab.simulator.disk import SimulatedDisk
from retinue.lab.simulator.invariants import broken_invariants
from retinue.lab.simulator.network import Query
from retinue.lab.simulator.oracle import BrokenPromise
from retinue.node.limits import StepLimits
from retinue.node.requests import Callback, Requests
from retinue.node.writes.executor import Executor
from retinue.node.writes.host import flag_request
from retinue.plumbing.settings import Settings

if TYPE_CHECKING:
    from retinue.lab.simulator.cluster import SimulatedCluster

SNAPSHOT_MS = 100.0
"""Sending a snapshot takes up to this long."""

BROKEN_STREAMS = 0.1
"""The share of snapshot streams that are aborted."""

TASK_SLICE_MS = 2.0

AGEING_MS = 700.0
"""How often a node marks its older versions as too old for the history of watches; see `_age_history`."""

_TICK = Tick()

_DEFAULT_SETTINGS = Settings()


class SimulatedNode:
    """One member of a simulated cluster."""

    def __init__(self, name: str, cluster: SimulatedCluster) -> None:
        self.name = name
        self.cluster = cluster
        self.time = cluster.time
        self.disks = 1
        """The number of disks that the node has had."""
        self.disk = cluster.part(SimulatedDisk)(f"{name}.1")
        self.former: list[SimulatedDisk] = []
        """The disks that were replaced."""
        self.replica: Replica | None = None
        self.incarnation = 0
        """Incremented by every start and crash. Actions scheduled in an earlier incarnation are dropped."""
        self.paused = False
        self.is_retired = False
        """The node was removed, and is never started again."""
        self.may_bootstrap = True
        """Whether the node's settings still let it bootstrap a cluster.

        They are corrected once it has bootstrapped a second cluster beside the first one.
        """
        self.verdict: ExclusionReason | None = None
        """Why the node has shut itself out of the cluster since its latest start; `None` if it has not."""
        self.commit_ms = cluster.setup.commit_ms
        self.inbox: list[Event | Query] = []
        self._scheduled = False
        self._is_due = False
        self._committing: tuple[list[Save], list[Effect]] | None = None
        self._held: list[Effect] | None = None

    # --- state ---

    @property
    def up(self) -> bool:
        """Whether the node's process is running; a paused one counts."""
        return self.replica is not None

    @property
    def cluster_id(self) -> str:
        """The id of the cluster that the node belongs to; empty if it belongs to none yet."""
        return (self.replica or self.disk.hard).cluster_id

    @property
    def is_astray(self) -> bool:
        """Whether the node belongs to a second cluster, which the oracle ignores and whose nodes clients do not use."""
        return self.cluster_id not in ("", self.cluster.cluster_id)

    @property
    def serving(self) -> bool:
        """Whether the node leads, as far as it knows, and has passed its recovery barrier."""
        return self.replica is not None and self.replica.serving

    @property
    def leadership(self) -> Leadership | None:
        """The node's leader state, if it believes that it leads. It may not be serving yet."""
        return None if self.replica is None else self.replica.leadership

    @property
    def has_quorum(self) -> bool:
        """Whether the node leads and can reach as many followers as a write needs."""
        return self.leadership is not None and self.leadership.reachable >= self.leadership.quorum

    @property
    def is_synced(self) -> bool:
        """Whether everything that the replica knows is durable."""
        return self._committing is None

    # --- lifecycle ---

    def start(self) -> None:
        """Start the process on what its disk holds. The first member is the configured leader."""
        assert self.replica is None
        cluster, setup = self.cluster, self.cluster.setup
        lead = self.name == setup.members[0] and self.may_bootstrap
        self.incarnation += 1
        self.paused, self.verdict = False, None
        cluster.oracle.holds(self.name, self.disk.hard)
        self.time.note(self.name, "starts" + (" to lead" if lead else ""))
        self.replica = cluster.part(Replica)(
            self.name, setup.members, self.disk.load(), write_quorum=setup.write_quorum, limits=setup.limits
        )
        # The executor's call ids are negative, to distinguish them from those of client calls.
        self._requests = Requests(call_id_stride=-1)
        host, limits = cluster.part(SimulatedHost)(self), StepLimits(_DEFAULT_SETTINGS)
        self.executor = cluster.part(Executor)(host, self.replica, self._requests, setup.write_timeout_ms, limits)
        self.deliver(Started(lead, cluster_id=f"{self.name}.{self.incarnation}"))
        self.time.after(self.time.random.random() * setup.tick_ms, self._tick, self.incarnation)

    def crash(self) -> None:
        """Stop immediately. A transaction in flight is kept or lost at random."""
        assert self.replica is not None
        detail = ""
        if self._committing is not None:
            kept = self.time.random.random() < 0.5
            if kept:
                self._make_durable(self._committing[0])
            detail = f", transaction {'kept' if kept else 'lost'}"
        self.time.note(self.name, f"crashes{detail}")
        self.replica = None
        self.incarnation += 1
        self.inbox = []
        self._scheduled = False
        self._committing = self._held = None
        self.cluster.network.close_links(self.name)

    def wipe(self) -> None:
        """Give the stopped node an empty disk."""
        assert self.replica is None
        self.disks += 1
        self.former.append(self.disk)
        self.disk = self.cluster.part(SimulatedDisk)(f"{self.name}.{self.disks}")
        self.time.note(self.name, "gets an empty disk")

    def lose_commits(self, left: SimulatedDisk) -> None:
        """Drop the newest commits of the stopped node; `left` is what its disk still has."""
        assert self.replica is None
        self.disks += 1
        self.disk = left
        left.notice_loss(f"{self.name}.{self.disks}")
        self.time.note(self.name, f"has lost commits, and trusts up to version {left.hard.trusted}")

    def put_back(self, disk: SimulatedDisk) -> None:
        """Give the stopped node one of the disks that it had before, with the data of that time."""
        assert self.replica is None
        self.former.remove(disk)
        self.former.append(self.disk)
        self.disk = disk
        self.time.note(self.name, f"gets its old disk {disk.hard.node_id} back")

    def roll_back(self, snapshot: SimulatedDisk) -> None:
        """Set the disk of the stopped node back to a snapshot. Nothing on the disk shows that it was set back."""
        assert self.replica is None
        self.disk = snapshot
        self.cluster.oracle.forget(self.name)
        self.time.note(self.name, f"is set back to a snapshot, and trusts up to version {snapshot.hard.trusted}")

    def hear_of(self, other: SimulatedNode, called: str = "") -> None:
        """Let this node judge its own membership by the standing of `other`, as a real node does after an inquiry.

        The simulated network reaches a node by its name, so no node is ever a clone.
        """
        if self.replica is None or other.replica is None or not other.is_synced or self.verdict:
            return
        standing = standing_of(other.replica, {}, other.verdict, self.cluster.cluster_id)
        self.verdict = judge(self.replica, standing, called)
        if self.verdict:
            self.time.note(self.name, f"is shut out by {other.name}: {self.verdict}")
            self.deliver(ShutOut(True))
            self.cluster.oracle.shut_out(self.name, self.verdict, is_astray=self.is_astray)
            if self.is_astray:
                self.cluster.on_second_cluster()
        elif was_rolled_back(self.replica, standing) and Renounced not in map(type, self.inbox):
            self.disks += 1
            self.deliver(Renounced(f"{self.name}.{self.disks}"))

    def pause(self) -> None:
        """Stop executing; messages wait."""
        self.paused = True
        self.time.note(self.name, "pauses")

    def announce_long_step(self) -> None:
        """Announce a long step as the watcher process does, unknown to the core.

        A pause stands in for the step itself.
        """
        assert self.replica is not None
        self.time.note(self.name, "is seen to work")
        self.cluster.network.announce(self.name, self.replica.long_steps.announcement(self.time.now_ms))

    def finish_long_step(self, begun_ms: float) -> None:
        """Continue after a long step, of which the core learns only now."""
        assert self.replica is not None
        now_ms = self.time.now_ms
        self.cluster.network.announce(self.name, self.replica.long_steps.announce(now_ms, now_ms - begun_ms))
        self.resume()

    def resume(self) -> None:
        """Continue after a pause."""
        self.paused = False
        self.time.note(self.name, "resumes")
        held, self._held = self._held, None
        if held is not None:
            self._perform(held)
        self._wake()

    # --- the inbox ---

    def deliver(self, event: Event | Query) -> None:
        """Put an event into the inbox. It is lost when the node is down."""
        if self.replica is not None:
            self.inbox.append(event)
            self._wake()

    def request_lease(self, deadline: float, on_result: Callback) -> None:
        """Request the core's permission to serve a committed read."""
        self.deliver(StrongRead(self._requests.enter(on_result), "", deadline, by_lease=True))

    def schedule(self) -> None:
        """Schedule a cycle, because the executor has work."""
        self._is_due = True
        self._wake()

    def _wake(self) -> None:
        if (self.inbox or self._is_due) and not self._scheduled and self._idle:
            self._scheduled = True
            self.time.after(0.05, self._run, self.incarnation)

    @property
    def _idle(self) -> bool:
        """Whether a cycle may run: no commit is in flight, and no effects wait for the end of a pause."""
        return not self.paused and self._committing is None and self._held is None

    def _tick(self, incarnation: int) -> None:
        if incarnation == self.incarnation:
            self.time.after(self.cluster.setup.tick_ms, self._tick, incarnation)
            if self._idle:
                self.executor.tick()
                if self.leadership is not None and incarnation % 3 != 2:  # Most leaders are read from all the time.
                    self.request_lease(self.time.now_ms + self.cluster.setup.write_timeout_ms, lambda _: None)
                self.inbox.append(_TICK)
                self._run(incarnation)

    def _age_history(self) -> None:
        """Every `AGEING_MS`, mark the versions up to a recent one as too old for the history of watches.

        The node does so only in two of every three values of `incarnation`, which counts its starts and crashes.
        """
        assert self.replica is not None
        if self.incarnation % 3 and self.time.now_ms % AGEING_MS < self.cluster.setup.tick_ms:
            compaction = self.replica.compaction
            compaction.aged = compaction.overdue = max(0, self.replica.log.trusted - self.incarnation % 2 * 5)

    def run_task(self, task: Generator[None]) -> None:
        """Run a task, one slice every `TASK_SLICE_MS`."""

        def run_slice() -> None:
            if not self.paused:
                try:
                    next(task)
                except StopIteration:
                    return
            self.run_task(task)

        _Timer(self, TASK_SLICE_MS, run_slice)

    def _run(self, incarnation: int) -> None:
        """Run one cycle: pass all queued events to the core, then commit its saves."""
        if incarnation != self.incarnation:
            return
        self._scheduled = False
        if not self._idle:
            return
        saves: list[Save] = []
        others: list[Effect] = []
        for event in self._events(others):
            for effect in self._handle(event):
                if type(effect) in SAVES:
                    saves.append(cast(Save, effect))
                elif type(effect) is Replicate:
                    self.cluster.network.replicate(self.name, effect.to, effect.message)
                else:
                    others.append(effect)
        self._check_invariants()
        self._age_history()
        if saves:
            self._commit(saves, others)
        else:
            self._perform(others)
            self._wake()

    def _check_invariants(self) -> None:
        """Raise `BrokenPromise` if the replica's state in memory breaks an invariant.

        A mutant replica is not checked here, because it must be caught by what clients and disks show.
        """
        assert self.replica is not None
        if type(self.replica) is Replica and (broken := next(broken_invariants(self.replica), None)):
            raise BrokenPromise(broken, f"{self.name} at {self.time.now_ms:.1f} ms")

    def _events(self, others: list[Effect]) -> Iterator[Event]:
        """Yield the events of one cycle: those in the inbox, then the executor's writes.

        The inbox's requests that need no event (`Query`) are served before any event, so that they see only durable
        state.
        """
        assert self.replica is not None
        waiting, self.inbox = self.inbox, []
        self._scheduled = True  # What these requests schedule is done in this cycle.
        for item in waiting:
            if not isinstance(item, msgspec.Struct):
                item(self.replica)
        self._scheduled = self._is_due = False
        yield from (item for item in waiting if isinstance(item, msgspec.Struct))
        if self.executor.has_work:
            writes, replies = self.executor.take()
            others += replies
            if writes:
                yield Proposed(writes)

    def _handle(self, event: Event) -> list[Effect]:
        replica = self.replica
        assert replica is not None
        try:
            effects = replica.handle(event, self.time.now_ms)
        except Exception as error:
            detail = f"{self.name} on {describe(event)}: {type(error).__name__}: {error}"
            raise BrokenPromise("the core goes on", detail) from error
        self.executor.follow_leadership()
        if self.time.trace is not None and (effects or event is not _TICK):
            self.time.note(self.name, describe(event))
            for effect in effects:
                self.time.note("", f"  -> {describe(effect)}")
        self.cluster.cluster_id = self.cluster.cluster_id or replica.cluster_id
        if replica.leadership is not None and replica.is_shut_out:
            self.cluster.oracle.report("a node that is shut out does not lead", f"{self.name}: {self.verdict}")
        if replica.leadership is not None and not self.is_astray:
            self.cluster.oracle.leads(self.name, replica.epoch)
            self._check_leases(replica.leadership)
        if self.cluster.on_event is not None and not self.is_astray:
            self.cluster.on_event(self, event, effects)
        return effects

    def _check_leases(self, leadership: Leadership) -> None:
        """Once a leader has committed an entry of its own, no earlier leader may have a lease, even a paused one."""
        if leadership.log.trusted < leadership.start and not (leadership.recovered and leadership.committed):
            return
        for other in self.cluster.nodes.values():
            old = None if other.is_astray else other.leadership
            if old is not None and old.epoch < leadership.epoch and self.time.now_ms < old.lease.until_ms:
                detail = f"{other.name} until {old.lease.until_ms:.0f} ms, {self.name} at {self.time.now_ms:.0f} ms"
                self.cluster.oracle.report("a replaced leader has no lease", detail)

    def _commit(self, saves: list[Save], others: list[Effect]) -> None:
        """Begin a transaction. The other effects wait until it is durable."""
        self._committing = (saves, others)
        self.time.after(self.time.random.uniform(*self.commit_ms), self._committed, self.incarnation)

    def _committed(self, incarnation: int) -> None:
        if incarnation != self.incarnation or self._committing is None:
            return
        saves, others = self._committing
        self._make_durable(saves)
        self._committing = None
        if self.paused:
            self._held = others
        else:
            self._perform(others)
            self._wake()

    def _make_durable(self, saves: list[Save]) -> None:
        self.disk.commit(saves)
        if not self.is_astray:
            self.cluster.oracle.committed(self.name, saves, self.disk)

    # --- effects ---

    def _perform(self, effects: list[Effect]) -> None:
        network = self.cluster.network
        for effect in effects:
            if isinstance(effect, Send):
                network.send(self.name, effect.to, effect.message)
            elif isinstance(effect, Reply):
                (self._requests if effect.call_id < 0 else self.cluster.calls).complete(effect.call_id, effect.result)
            elif isinstance(effect, SendRange):
                self._send_range(effect)
            elif isinstance(effect, SendSnapshot):
                left_ms = SNAPSHOT_MS * self.time.random.random()
                self.time.after(left_ms, self._end_snapshot, self.incarnation, effect)
            elif isinstance(effect, Announce):
                network.announce(self.name, effect.message)
            elif isinstance(effect, OpenLinks):
                network.open_links(self.name)
            elif isinstance(effect, CloseLinks):
                network.close_links(self.name)
            elif isinstance(effect, ResetLinks):
                network.reset_links(self.name)

    def _send_range(self, effect: SendRange) -> None:
        entries = self.disk.read_range(effect.after, effect.upto, self.cluster.setup.range_bytes)
        if isinstance(message := effect.message_with(entries), Append):
            self.cluster.network.send_range(self.name, effect.to, message)
        else:
            self.cluster.network.send(self.name, effect.to, message)
        if cut := effect.cut_after(entries):
            self.deliver(cut)

    def _end_snapshot(self, incarnation: int, effect: SendSnapshot) -> None:
        """Send the last chunk of a snapshot, unless the stream is aborted. The state is read only now."""
        if incarnation == self.incarnation:
            whole = self.time.random.random() > BROKEN_STREAMS
            if whole:
                slices = list(effect.state.cut(self.cluster.setup.limits.slice_bytes))
                self.cluster.network.send(self.name, effect.to, msgspec.structs.replace(effect.head, slices=slices))
            self.deliver(SnapshotLeft(effect.to, effect.head.trusted, whole))


class _Timer:
    """A timer on virtual time that is cancelled when its node crashes."""

    def __init__(self, node: SimulatedNode, delay_ms: float, callback: Callable[[], None]) -> None:
        self._node, self._life, self._callback = node, node.incarnation, callback
        node.time.after(delay_ms, self._fire)

    def cancel(self) -> None:
        self._life = 0

    def _fire(self) -> None:
        if self._life == self._node.incarnation:
            self._callback()


class SimulatedHost:
    """The executor's host on a simulated node. The wall clock is the virtual one."""

    is_loading = False

    commits_are_slow = False

    def __init__(self, node: SimulatedNode) -> None:
        self._node = node
        self.run_task = node.run_task

    @property
    def now_ms(self) -> float:
        """The clock of all deadlines."""
        return self._node.time.now_ms

    @property
    def separates_writes(self) -> bool:
        """Whether independent writes must not share an entry."""
        return not self._node.cluster.network.delays.quiet

    def request_flag(self, flag: Mapping[str, str]) -> None:
        """Begin to commit a feature flag."""
        node = self._node
        assert node.replica is not None
        request = flag_request(node.replica, node.cluster.calls.new_call_id(), math.inf, flag)
        if request is not None and MetadataRequested not in map(type, node.inbox):
            node.deliver(request)

    def earliest_ms(self) -> int:
        """The clock of TTLs, which is exact in the simulator."""
        return int(self.now_ms)

    latest_ms = earliest_ms

    def schedule(self) -> None:
        """Run the executor soon."""
        self._node.schedule()

    def post(self, event: Event) -> None:
        """Give the core an event."""
        self._node.deliver(event)

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> _Timer:
        """Set a timer in virtual time."""
        return _Timer(self._node, delay_s * 1000, callback)

    def on_write(self, write: Write, since_ms: float, traced: bool) -> None:
        """Do nothing: only the live page uses this hook."""

    def on_refused(self, commands: int) -> None:
        """Do nothing: only the live page uses this hook."""


# --- the trace ---

_SHOWN_ITEMS = 6


def describe(thing: object) -> str:
    """Any event, effect or message in one line, with entries as `version@epoch kind key=value`."""
    if isinstance(thing, Received):
        return f"from {thing.sender}: {describe(thing.message)}"
    if isinstance(thing, Entry):
        content = " ".join(f"{key}={describe(row.value)}" for key, row in thing.writes())
        request = f" <{thing.request_id}>" if thing.request_id else ""
        return f"{thing.version}@{thing.epoch} {Kind(thing.kind).name.lower()} {content}{request};"
    if isinstance(thing, enum.Enum):
        return str(thing.value)
    if isinstance(thing, list | tuple):
        more = f" ...{len(thing)} in all" if len(thing) > _SHOWN_ITEMS else ""
        return f"[{' '.join(map(describe, thing[:_SHOWN_ITEMS]))}{more}]"
    if isinstance(thing, msgspec.Struct):
        fields = (f"{name}={describe(getattr(thing, name))}" for name in thing.__struct_fields__)
        return f"{type(thing).__name__}({', '.join(fields)})"
    if isinstance(thing, bytes):
        return thing.decode("utf-8", "backslashreplace")
    return str(thing)
