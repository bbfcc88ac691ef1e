"""Mutants of the executor: one or more for each rule in `node/writes/executor.py`. See `mutants.py`."""

from collections.abc import Iterable, Sequence

from retinue.core.commit_order import CommitOrder
from retinue.core.entries import Content, Row
from retinue.core.events import Reply, Result, Write
from retinue.core.leader import Leadership
from retinue.lab.simulator.faults import (
    draw_flushing,
    draw_impatient,
    draw_pipelined,
    draw_stale_leaders,
    draw_transferring,
)
from retinue.lab.simulator.mutant_registry import mutant
from retinue.lab.simulator.node import SimulatedHost
from retinue.lab.simulator.pipelines import PipelineClient
from retinue.node.writes.batch import Batch, State
from retinue.node.writes.commands import Command, Lane, SoloWrite
from retinue.node.writes.conflicts import KeyConflicts
from retinue.node.writes.executor import Executor
from retinue.node.writes.passes import PassRunner
from retinue.node.writes.queue import WriteQueue
from retinue.node.writes.watched_keys import WatchedKeys

# --- same cycle ---


@mutant("commands run in the cycle that gives their entry its version", draw_pipelined)
class _VersionsComeLater(Executor):
    late: Sequence[Write] = ()

    def take(self) -> tuple[list[Write], list[Reply]]:
        writes, replies = super().take()
        earlier, self.late = self.late, writes
        return list(earlier), replies

    @property
    def has_work(self) -> bool:
        return bool(self.late) or super().has_work


@mutant("no command runs during a leadership transfer", draw_transferring)
class _RunsDuringTransfer(KeyConflicts):
    def transfers_leadership(self, leadership: Leadership) -> bool:
        return False


# --- no dirty reads ---


@mutant("a command waits for pending writes of the keys that it reads", draw_pipelined)
class _ConditionsOnPending(KeyConflicts):
    def is_changing(self, key: str, earliest_ms: int, leadership: Leadership) -> bool:
        return False


@mutant("a command waits for the other entries of its own pass", draw_pipelined)
class _ReadsPastClosedBatch(KeyConflicts):
    def must_wait(self, keys: Sequence[str], reads: bool, state: State, leadership: Leadership) -> bool:
        self.owners.clear()
        return super().must_wait(keys, reads, state, leadership)


# --- one entry per lane ---


@mutant("a connection has writes in at most one entry in flight", draw_pipelined)
class _PipelinesOverlap(WriteQueue):
    def join(self, batch: Batch, lane: Lane, ran: Sequence[Command | SoloWrite]) -> None:
        super().join(batch, Lane(), ran)
        batch.deadline = max(batch.deadline, lane.deadline)
        if lane.commands:
            self.hold(lane)


# --- held keys ---


@mutant("a command that waits holds its keys", draw_pipelined)
class _WaitingHoldsNothing(WriteQueue):
    def hold(self, lane: Lane) -> None:
        self.lanes.append(lane)


# --- log, then reply ---


@mutant("every write is logged, also one that its entry overwrites", draw_pipelined)
class _OnlyLastWriteLogged(Batch):
    def write(self, key: str, content: Content, size_bytes: int) -> None:
        self.contents[key] = content


@mutant("a reply that depends on the batch waits for its entry", draw_pipelined)
class _RepliesBeforeEntry(PassRunner):
    def needs_entry(self, state: State) -> bool:
        return state.has_written


# --- confirmed no-ops ---


@mutant("a write that changes nothing waits for a confirmation of the leadership", draw_stale_leaders)
class _RepliesUnconfirmed(PassRunner):
    def may_be_replaced(self, leadership: Leadership) -> bool:
        return False


# --- separate delays ---


@mutant("with simulated delays independent commands do not share an entry", draw_pipelined)
class _DelaysAreShared(SimulatedHost):
    @property
    def separates_writes(self) -> bool:
        return False


# --- watched keys ---


@mutant("a transaction fails when a watched key was written, also if it is absent again", draw_pipelined)
class _WatchedKeysForgotten(Executor):
    def watch(self, watched: WatchedKeys, key: str, row: Row | None) -> None:
        super().watch(watched, key, row)
        self.watched_keys[key].remove(watched)


# --- pinned TTLs ---


@mutant("a value does not expire while a pending entry relies on it", draw_pipelined)
class _RenewedValuesExpire(CommitOrder):
    def pins(self, key: str, row_version: int) -> bool:
        return False


@mutant("a strong read checks a TTL at its arrival", draw_pipelined)
class _StrongReadsJudgeLate(PipelineClient):
    checks_ttl_on_arrival = False


# --- commit order ---


@mutant("no version commits before an earlier batch with one of its keys", draw_pipelined)
class _OvertakesBatches(CommitOrder):
    def last_batch(self, version: int, keys: Iterable[str]) -> int:
        return 0


@mutant("no version commits before an earlier entry that has read one of its keys", draw_pipelined)
class _OvertakesReaders(CommitOrder):
    def last_reader(self, version: int, keys: Iterable[str]) -> int:
        return 0


@mutant("a flush neither overtakes a version nor is overtaken", draw_flushing)
class _OvertakesFlushes(CommitOrder):
    def last_flush(self, version: int) -> int:
        return 0


# --- final failures ---


@mutant("an attempt fails if the log has the failure of its call", draw_impatient)
class _LateAttemptsRun(PassRunner):
    def fails_finally(self, write: SoloWrite, failure: Result | None, leadership: Leadership) -> bool:
        return failure is not None and super().fails_finally(write, failure, leadership)
