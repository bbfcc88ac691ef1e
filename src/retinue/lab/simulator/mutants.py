"""Mutation testing: the protocol with one safety rule removed.

Each mutant is a subclass of the part that has the rule: of the core, the disk, the node that drives the core, or the
client. The decorator's text is the rule that it breaks. Its name on the command line comes from the class:
`_OnePromiseTooFew` is `one-promise-too-few`. Some seed or scenario must find a violation for each mutant; otherwise the
checks do not test that rule.
"""

import math

import msgspec

from retinue.core.election import Election
from retinue.core.entries import Configuration, Entry, Image, Kind, Row, decode_batch, encode_batch
from retinue.core.events import (
    Effect,
    Injected,
    ReadResult,
    Reason,
    Reply,
    Save,
    SaveSlice,
    SessionRead,
    StrongRead,
    Write,
)
from retinue.core.follower import Follower
from retinue.core.leader import Leadership
from retinue.core.log import Log
from retinue.core.long_steps import LongSteps
from retinue.core.messages import LongStep, PreVoteResponse, Promise, Request
from retinue.core.progress import Progress
from retinue.core.reconfiguration import Reconfiguration
from retinue.core.replica import Replica
from retinue.core.request_ids import KeptIds, SavedRequests
from retinue.core.takeover import Merge, Takeover
from retinue.core.waits import PendingVersion
from retinue.lab.simulator import circuit_mutants, collection_mutants, executor_mutants, lease_mutants, member_mutants
from retinue.lab.simulator.clients import SimulatedClient
from retinue.lab.simulator.disk import SimulatedDisk
from retinue.lab.simulator.faults import (
    draw_damaged,
    draw_deserted,
    draw_disaster,
    draw_elected,
    draw_forgetful,
    draw_impatient,
    draw_injected,
    draw_long_steps,
    draw_rebootstrapped,
    draw_replaced,
    draw_rolled_back,
    draw_scattered,
)
from retinue.lab.simulator.mutant_registry import MUTANTS, mutant
from retinue.lab.simulator.node import SimulatedNode

__all__ = ["MUTANTS", "circuit_mutants", "collection_mutants", "executor_mutants", "lease_mutants", "member_mutants"]

# --- counting ---


@mutant("a take-over needs P promises")
class _OnePromiseTooFew(Replica):
    def promises_needed(self, configuration: Configuration) -> int:
        return max(1, super().promises_needed(configuration) - 1)


@mutant("a write is committed on W nodes")
class _OneAcknowledgementTooFew(Leadership):
    def may_commit(self, pending: PendingVersion) -> bool:
        return super().may_commit(msgspec.structs.replace(pending, acked=[*pending.acked, ("nobody", 0.0)]))


@mutant("acknowledgements of a node that may not vote count only where a write needs every follower", draw_replaced)
class _LearnersCount(Leadership):
    @property
    def needs_every_follower(self) -> bool:
        return True


@mutant("a cluster is bootstrapped by as many blank nodes as a write needs", draw_rebootstrapped)
class _FoundsWithTheFewest(Takeover):
    @property
    def blank_needed(self) -> int:
        return 1


@mutant(
    "a bootstrap node stops serving when a member that it has never seen belongs to another cluster",
    draw_rebootstrapped,
)
class _SecondClusterServes(Replica):
    def note_foreign(self, names: tuple[str, ...]) -> None:
        pass


@mutant("after a start with a higher write quorum no write is acknowledged at the old one")
class _OldQuorumAfterRestart(Leadership):
    def refuse_all(self, writes: list[Write]) -> bool:
        return False


@mutant("a node on a new disk votes only once it was admitted", draw_replaced)
class _WipedNodesVote(Replica):
    @property
    def may_vote(self) -> bool:
        return not self.quarantined


@mutant("of the disks of a member, only the disk that the configuration names votes", draw_replaced)
class _AnyDiskVotes(Takeover):
    def votes(self) -> list[Promise]:
        return [promise for _, promise in sorted(self.promises.items()) if promise.voter]


@mutant("a learner's promise counts only if a trusted configuration names its disk", draw_replaced)
class _AnyLearnerIsAdmitted(Takeover):
    def is_admitted(self, name: str, promise: Promise, voter: Promise) -> bool:
        return promise.is_learner


@mutant("the promise of an admitted disk counts before that disk knows of its admission", draw_replaced)
class _AdmittedDisksMustKnow(Takeover):
    def is_admitted(self, name: str, promise: Promise, voter: Promise) -> bool:
        return False


@mutant("acknowledgements of re-proposed entries count in order", draw_scattered)
class _ReproposalsCountInAnyOrder(Leadership):
    def countable(self, versions: list[int]) -> list[int]:
        return versions


@mutant("an operator can give new disks a vote when too few old ones are left", draw_disaster)
class _NoLossAccepted(Reconfiguration):
    def force_admit(self, call_id: int) -> None:
        pass


@mutant("after an accepted loss new disks count once all surviving voters know of it", draw_disaster)
class _NoWitnesses(Reconfiguration):
    def survivors_hold_log(self, version: int, configuration: Configuration) -> bool:
        return True


@mutant("a promise counts once all its chunks have arrived", draw_scattered)
class _FirstPartIsAll(Takeover):
    def promised(self, peer: str, message: Promise) -> None:
        super().promised(peer, msgspec.structs.replace(message, more=False))


# --- epochs and trust ---


@mutant("a message of a lower epoch is rejected")
class _NoEpochCheck(Follower):
    def is_stale(self, epoch: int) -> bool:
        return False

    def _dispatch(self, sender: str, message: Request) -> None:
        # Respond in the epoch of the message, so that the old leader accepts the response.
        replica = self.replica
        promised, replica.promised = replica.promised, message.epoch
        super()._dispatch(sender, message)
        replica.promised = promised


@mutant("only entries accepted from the current leader are trusted")
class _TrustsAnyPrefix(Follower):
    def may_trust(self, entry: Entry) -> bool:
        return True


@mutant("an entry that no leader has sent is provisional", draw_injected)
class _InjectedEntriesCount(Follower):
    def inject(self, event: Injected) -> None:
        super().inject(event)
        replica, entry = self.replica, self.replica.log.above.get(event.version)
        if entry is not None and not entry.epoch and self.start is not None:
            accepted = self.as_accepted(entry, replica.promised)
            replica.log.accept(accepted)
            replica.save_entries([accepted], [], replica.promised, self.start)
            self._extend_contiguous()


# --- merging ---


@mutant("of the entries of a version the highest accept epoch wins", draw_scattered)
class _MergeTakesLowestEpoch(Merge):
    def choose(self, candidates: list[Entry]) -> Entry:
        return min(candidates, key=lambda entry: entry.epoch)


class _ReacceptsNothing(Merge):
    def reaccept(self, entries: list[Entry]) -> list[Entry]:
        return entries


class _MergesAsFound(Takeover):
    merge_class = _ReacceptsNothing


class _KeepsOldEpochs(Follower):
    def as_accepted(self, entry: Entry, epoch: int) -> Entry:
        return entry


@mutant("re-proposed entries are accepted in the new epoch")
class _ReproposalsKeepOldEpoch(Replica):
    takeover_class = _MergesAsFound
    follower_class = _KeepsOldEpochs


@mutant("a version that no node holds becomes a noop", draw_scattered)
class _HolesLeftOpen(Merge):
    def entries(self) -> list[Entry]:
        return [entry for entry in super().entries() if entry.kind != Kind.NOOP]


@mutant("an entry is dead if a later epoch began at or below its version")
class _NoGhostRule(Merge):
    def is_ghost(self, entry: Entry) -> bool:
        return entry.epoch == 0


@mutant("a new leader commits an entry before it lets a value expire")
class _NoOpeningEntry(Takeover):
    def needs_opening_entry(self, merged: list[Entry]) -> bool:
        return False


@mutant("a merge keeps one version per request id")
class _TwoCopiesOfOneRequest(Merge):
    def one_version_per_request(self, entries: list[Entry]) -> list[Entry]:
        return entries


# --- what a leader exposes ---


@mutant("a strong read confirms the leadership", draw_deserted)
class _UnconfirmedReads(Leadership):
    def strong_read(self, read: StrongRead) -> None:
        reason = Reason.OK if self.recovered else Reason.RECOVERING
        row = self.committed_row(read.key) if self.recovered else None
        self.replica.out.append(Reply(read.call_id, ReadResult(reason, row)))


@mutant("nothing is visible before the recovery barrier", draw_deserted)
class _ReadsBeforeRecovery(Leadership):
    def strong_read(self, read: StrongRead) -> None:
        recovered, self.recovered = self.recovered, True
        super().strong_read(read)
        self.recovered = recovered


@mutant("nothing commits before what the take-over recovered")
class _NoRecoveryBarrier(Leadership):
    def _pass_barrier(self) -> None:
        self.recovered = True


class _ShowsPending(Leadership):
    def committed_row(self, key: str) -> Row | None:
        return self.log.newest(key)


@mutant("a pending write is invisible")
class _DirtyReads(Replica):
    leadership_class = _ShowsPending

    def read_committed(self, key: str) -> Row | None:
        return self.read_local(key)


@mutant("of the versions above its token a session read returns only committed ones")
class _SessionsSeePending(Replica):
    def session_result(self, read: SessionRead) -> ReadResult | None:
        row = self.log.newest(read.key)
        is_newer = self.leadership is None and row is not None and row.version >= read.version
        return ReadResult(Reason.OK, row, self.session(read.key)) if is_newer else super().session_result(read)


@mutant("a retry gets the first result")
class _NoRequestIdCheck(Leadership):
    def _replayed(self, write: Write) -> bool:
        return False


# --- elections ---


@mutant("a node takes over only if enough others miss a leader too", draw_elected)
class _NoQuestion(Election):
    def _needed_in(self, configuration: Configuration) -> int:
        return 1


@mutant("a pre-vote response counts only in its own round")
class _OldAnswersCount(Election):
    def on_pre_vote_response(self, sender: str, response: PreVoteResponse) -> None:
        super().on_pre_vote_response(sender, msgspec.structs.replace(response, round=self.round))


@mutant("a leader that cannot write supports its successor")
class _LeaderDefendsItself(Leadership):
    @property
    def able(self) -> bool:
        return True


@mutant("a disk that the configuration has replaced gets no support", draw_elected)
class _ReplacedDisksCampaign(Election):
    def is_replaced(self, name: str, node_id: str, configured: int) -> bool:
        return False


@mutant("a promoted node lets the leader finish its pending writes")
class _NoHandOver(Takeover):
    def leader_is_finishing(self) -> bool:
        return False


@mutant("the election timeout waits for a leader's long step", draw_long_steps)
class _BusyLeaderIsMissed(LongSteps):
    @property
    def leader_is_busy(self) -> bool:
        return False


@mutant("a node is busy only while its announcements keep arriving", draw_long_steps)
class _AnnouncementsLast(LongSteps):
    def received(self, sender: str, step: LongStep) -> None:
        super().received(sender, LongStep(step.number, step.epoch, 45 * step.duration_ms))


# --- durability ---


@mutant("a promise survives a crash")
class _PromiseNotDurable(SimulatedDisk):
    def load(self) -> Image:
        accepted = max(self.epochs, default=0)
        self.hard = msgspec.structs.replace(self.hard, promised=min(accepted, self.hard.promised))
        return super().load()


@mutant("a node whose disk has lost commits has no vote", draw_damaged)
class _DamageUnnoticed(SimulatedDisk):
    def notice_loss(self, node_id: str) -> None:
        pass


@mutant("a batch is durable as a whole")
class _BatchesBreak(SimulatedDisk):
    def load(self) -> Image:
        image = super().load()
        return msgspec.structs.replace(image, entries=[_with_one_key(entry) for entry in image.entries])


def _with_one_key(entry: Entry) -> Entry:
    if entry.kind != Kind.BATCH:
        return entry
    first = next(iter(decode_batch(entry.value).items()))
    return msgspec.structs.replace(entry, value=encode_batch(dict([first])).value)


@mutant("a checkpoint counts once all its slices are saved")
class _FirstSliceIsAll(SimulatedDisk):
    def save_slice(self, save: SaveSlice) -> None:
        super().save_slice(msgspec.structs.replace(save, is_last=True))


@mutant("a chosen request id outlasts the log", draw_forgetful)
class _ChosenIdsForgotten(Log):
    def forget_requests(self, upto: int, most: float = math.inf) -> None:
        super().forget_requests(upto, most)
        self.kept = KeptIds()


@mutant("a checkpoint or snapshot has the kept request ids", draw_forgetful)
class _KeptIdsNotSaved(Log):
    def saved_requests(self) -> SavedRequests:
        return SavedRequests(self.requests, KeptIds(), self.trusted)


@mutant("nothing is sent before it is durable")
class _AcknowledgesBeforeDurable(SimulatedNode):
    def _commit(self, saves: list[Save], others: list[Effect]) -> None:
        self._perform(others)
        super()._commit(saves, [])


@mutant("a follower that has lost acknowledged entries gets them again", draw_rolled_back)
class _RollbackUnnoticed(Leadership):
    def check_memory(self, progress: Progress, promise: Promise) -> None:
        pass


# --- clients ---


@mutant("a session continues with the token of what it has read")
class _ReadsGiveNoToken(SimulatedClient):
    learns_from_reads = False


@mutant("a write without a response may take effect")
class _TimeoutIsFailure(SimulatedClient):
    no_response_is_unknown = False


@mutant("a refused retry implies nothing about the first attempt", draw_impatient)
class _RefusedRetryIsDefinite(SimulatedClient):
    doubt_remains = False
