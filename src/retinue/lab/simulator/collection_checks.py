"""The checks of a run with collections, against the model in `collection_model.py`.

* A read, a restart or a snapshot shows a state that the key had in the log of some leader; a committed read is current.
* The commands of an entry, run on the model, lead from the state before it to the state after it.
* An acknowledged job is still in its queue or was delivered; twice only after an undrained change of the leader.
* No patch comes before the collections flag.
"""

import itertools
from collections import Counter, defaultdict
from collections.abc import Sequence
from operator import attrgetter, itemgetter
from typing import NamedTuple

import msgspec

from retinue.core.entries import Entry, Kind, Row
from retinue.core.events import Effect, Event, Install, Outcome, Received, Result, SaveEntries, Send, Started
from retinue.core.keyspace.collection import HASH, LIST
from retinue.core.keyspace.names import POP_RECEIPTS_NAME
from retinue.core.log import Log, decode_configuration
from retinue.core.messages import TransferReady, TransferRequest
from retinue.core.replica import Replica
from retinue.core.takeover import DRAIN_MS
from retinue.lab.simulator.cluster import SimulatedCluster
from retinue.lab.simulator.collection_model import (
    COLLECTION_KEYS,
    QUEUES,
    KeyHistory,
    ModelCommand,
    Value,
    value_of,
    visible,
    writes_by_key,
)
from retinue.lab.simulator.node import SimulatedNode


class CommandRun(msgspec.Struct):
    """The last run of a command."""

    action: ModelCommand
    number: int
    now_ms: int
    found: Value | None
    is_blocking: bool
    result: Result | None = None
    is_heard: bool = True
    """The command's client was still connected when the reply came."""

    @property
    def popped(self) -> bytes:
        """The element or member that a pop has taken."""
        assert self.found is not None
        elements, is_list = self.found.elements, self.found.type == LIST
        taken: bytes = elements[0 if self.action.is_left else -1] if is_list else min(elements, key=itemgetter(1, 0))[0]
        return taken


class _Shown(NamedTuple):
    """A value of a key that a node has shown, to be checked against the log at the end.

    The key must have had this value after one of the versions `first` to `last`.
    """

    how: str
    key: str
    value: Value | None
    first: int
    last: int
    epoch: int = 0
    """If not 0, the value need not be committed, as long as the key had it in the log of this epoch's leader."""


class _Delivery(NamedTuple):
    version: int
    epoch: int
    has_receipt: bool


class CollectionLedger:
    """Records what nodes and clients do with collections, and checks it against the model at the end."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.report = cluster.oracle.report
        self.runs: dict[object, CommandRun] = {}
        """The last run of each command."""
        self.numbers = itertools.count(1)
        self._shown: list[_Shown] = []
        self._acknowledged = dict.fromkeys(COLLECTION_KEYS, 0)
        self._trusted: dict[int, Entry] = {}
        self._proposed: dict[int, dict[int, Entry]] = defaultdict(dict)  # by version and epoch
        self._requested_ms: dict[tuple[int, str], float] = {}
        self._drained: dict[int, int] = {}  # by epoch, the last version before a transfer that had time to drain

    # --- observing ---

    def note_event(self, replica: Replica, event: Event, effects: Sequence[Effect]) -> None:
        """Note the entries, restarts, snapshots and transfers of one event."""
        if type(event) is Started:
            self.note_trusted(f"{replica.name} after a restart", replica.log)
            replica.log.on_trusted = lambda entry: self._trusted.update({entry.version: entry})
        elif type(event) is Received and type(event.message) is TransferRequest:
            self._requested_ms.setdefault((replica.epoch, event.sender), replica.now)
        for effect in effects:
            if type(effect) is SaveEntries:
                for entry in effect.entries:
                    self._proposed[entry.version][entry.epoch] = entry
                    if type(event) is Started and entry.version <= replica.log.trusted:
                        self._trusted[entry.version] = entry  # A single node takes over before `on_trusted` is set.
            elif type(effect) is Install:
                self.note_trusted(f"{replica.name} after a snapshot", replica.log)
            elif type(effect) is Send and type(effect.message) is TransferReady:
                requested_ms = self._requested_ms.get((replica.epoch, effect.to))
                if requested_ms is not None and replica.now < requested_ms + DRAIN_MS:
                    self._drained[replica.epoch] = replica.log.last

    def note_trusted(self, how: str, log: Log) -> None:
        """Note the value of each collection key at the trusted prefix of `log`, for `check`.

        `how` describes the source of the values in the message of a violation.
        """
        for key in COLLECTION_KEYS:
            self._shown.append(_Shown(how, key, value_of(log.rows.find(key)), log.trusted, log.trusted))

    def read(self, replica: Replica) -> None:
        """Read all collection keys at a node, and note the values for `check`.

        A leader gets committed reads, and any node gets local reads.
        """
        log, is_current = replica.log, replica.epoch == self.cluster.oracle.last_epoch
        for key in COLLECTION_KEYS:
            if replica.serving:
                first = max(log.trusted, self._acknowledged[key] if is_current else 0)
                value = value_of(replica.read_committed(key))
                self._shown.append(_Shown(f"a committed read on {replica.name}", key, value, first, log.last))
            if key in log.versions_of and (row := replica.read_local(key)) is not None:
                how = f"a local read on {replica.name}"
                self._shown.append(_Shown(how, key, value_of(row), row.version, row.version, row.epoch))

    def ran(self, command: object, action: ModelCommand, row: Row | None, *, is_blocking: bool = False) -> None:
        """Note that a command has run on this row."""
        now_ms = int(self.cluster.time.now_ms)
        self.runs[command] = CommandRun(action, next(self.numbers), now_ms, value_of(row), is_blocking)

    def finished(self, command: object, result: Result | None, *, is_heard: bool = True) -> None:
        """Note the result of a command."""
        if (run := self.runs.get(command)) is None or result is None or result.outcome is Outcome.NOT_WRITTEN:
            self.runs.pop(command, None)
        elif result.outcome is Outcome.COMMITTED:
            run.result, run.is_heard, key = result, is_heard, run.action.key
            if result.epoch and run.action.outcome(run.found) != run.found:
                self._acknowledged[key] = max(self._acknowledged[key], result.version)

    # --- checking ---

    def check(self, leader: Replica, members: Sequence[SimulatedNode]) -> None:
        """Check all noted values, commands and jobs against the leader's log, once the members have converged."""
        for node in members:
            assert node.replica is not None
            self.note_trusted(f"{node.name} in the end", node.replica.log)
            self.note_trusted(f"the disk of {node.name}", type(node.replica.log)(node.disk.load()))
        log = [self._trusted[version] for version in range(1, leader.log.trusted + 1)]
        writes = writes_by_key(log)
        histories = {key: KeyHistory(rows) for key, rows in writes.items()}
        self._check_flag(log, [row.version for rows in writes.values() for row in rows if row.encoding >= HASH])
        for shown in self._shown:
            had = histories[shown.key].between(shown.first, shown.last)
            if shown.value not in had and not self._was_proposed(shown, writes[shown.key]):
                self.report("a collection shows a state that it had", f"{shown}, but the log has {had}")
        self._check_commands(histories)
        self._check_jobs(leader)

    def _check_flag(self, log: Sequence[Entry], patches: Sequence[int]) -> None:
        earlier = [entry for entry in log[: min(patches, default=0)] if entry.kind == Kind.CONFIG]
        if patches and not any(decode_configuration(entry).allows_collections for entry in earlier):
            self.report("the collections flag comes first", f"version {min(patches)} has a patch")

    def _was_proposed(self, shown: _Shown, committed: Sequence[Row]) -> bool:
        """Whether the key had this state in the log of the leader of its epoch."""
        if not shown.epoch:
            return False
        own = {v: by[shown.epoch] for v, by in self._proposed.items() if shown.epoch in by and v <= shown.last}
        rows = [row for row in committed if row.version <= shown.last and row.version not in own]
        rows += writes_by_key(own.values())[shown.key]
        return KeyHistory(sorted(rows, key=attrgetter("version"))).at(shown.last) == shown.value

    def _check_commands(self, histories: dict[str, KeyHistory]) -> None:
        by_entry: dict[tuple[int, str], list[CommandRun]] = defaultdict(list)
        for run in sorted(self.runs.values(), key=attrgetter("number")):
            if run.result is not None and run.result.epoch:
                by_entry[run.result.version, run.action.key].append(run)
        for (version, key), runs in by_entry.items():
            value, moved = histories[key].at(version - 1), _unreported(histories[POP_RECEIPTS_NAME], version, key, runs)
            for run in runs:
                is_right = visible(run.found, run.now_ms, moved) == visible(value, run.now_ms, moved)
                if run.action.reads and not is_right:
                    self.report("a command reads the state before it", f"{run} should have found {value}")
                value = run.action.outcome(run.found)
            logged, now_ms = histories[key].at(version), runs[-1].now_ms
            if visible(logged, now_ms, moved) != visible(value, now_ms, moved):
                self.report("the log has what commands did", f"{runs[-1]} gave {value}, but the log has {logged}")

    def _check_jobs(self, leader: Replica) -> None:
        pushed: set[bytes] = set()
        in_doubt: set[bytes] = set()
        deliveries: dict[bytes, list[_Delivery]] = defaultdict(list)
        for run in self.runs.values():
            action, result = run.action, run.result
            if action.key in QUEUES and action.name == "push" and result is not None:
                pushed.update(action.argument)
            elif action.key in QUEUES and action.name == "pop" and run.found is not None:
                if result is not None and run.is_heard:
                    deliveries[run.popped].append(_Delivery(result.version, result.epoch, run.is_blocking))
                elif not run.is_blocking:
                    in_doubt.add(run.popped)
        for key in QUEUES:
            for job in (value_of(leader.read_committed(key)) or Value(LIST, ())).elements:
                deliveries[job].append(_Delivery(leader.log.last + 1, leader.epoch, False))
        if lost := pushed - deliveries.keys() - in_doubt:
            self.report("no job is lost", f"{sorted(lost)} were acknowledged")
        for job, each in deliveries.items():
            for one, other in itertools.pairwise(sorted(each)):
                if not one.has_receipt or one.epoch == other.epoch or one.version <= self._drained.get(one.epoch, 0):
                    self.report("only a failover repeats a job", f"{job!r}: {one} and {other}")


def _unreported(receipts: KeyHistory, version: int, key: str, runs: Sequence[CommandRun]) -> set[bytes]:
    """The elements or members that the entry of `version` may add to or take from `key` with no result for a client.

    That happens in two ways. The entry may give back the elements of the pop receipts that it removes. And a pop whose
    client has gone ends as if it had given up.
    """
    before, after = (set(() if each is None else each.elements) for each in map(receipts.at, (version - 1, version)))
    moved = Counter(
        element if type_ == LIST else element[1]
        for popped_key, type_, elements, *_ in (msgspec.msgpack.decode(stored) for _, stored in before ^ after)
        for element in elements
        if popped_key == key
    )
    return set(moved - Counter(run.popped for run in runs if run.is_blocking))
