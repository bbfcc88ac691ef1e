"""Mutants of circuits: the rules of rounds, of records and of the leader's end of a link. See `mutants.py`."""

from collections.abc import Callable, Sequence

from retinue.core.entries import Content
from retinue.core.events import Result
from retinue.core.leader import Leadership
from retinue.lab.simulator.circuit_links import END, NULL
from retinue.lab.simulator.circuit_plans import draw_circuits, draw_forgetful
from retinue.lab.simulator.mutant_registry import mutant
from retinue.node.writes.batch import State
from retinue.node.writes.circuits import Circuits, Fence, LeaderCircuit
from retinue.node.writes.commands import Command, Lane, LaneOwner, Writes
from retinue.node.writes.messages import MessageLog
from retinue.node.writes.passes import PassRunner
from retinue.node.writes.pop_receipts import Popped, PopReceipts
from retinue.server.proxy.circuit import Circuit as ProxyCircuit
from retinue.server.proxy.rounds import RequestKind, Rounds
from retinue.server.resp.connections.leader_end import Fill, LeaderEnd
from retinue.server.resp.protocol.frames import Resume
from retinue.server.resp.protocol.parser import whole_requests

# --- rounds ---


@mutant("a write waits until the proxy has the replies that are not recorded", draw_circuits)
class _WritesFollowReads(LeaderEnd):
    def note_unrecorded(self) -> None:
        pass


@mutant("a blocking command travels alone", draw_circuits)
class _BlockingSharesRound(Rounds):
    def kind_of(self, name: bytes) -> RequestKind:
        kind = super().kind_of(name)
        return kind & ~RequestKind.ALONE if RequestKind.BLOCKS in kind else kind


# --- reads without a position ---


@mutant("only the reads of an idle circuit take no position", draw_circuits)
class _ReadsOvertake(ProxyCircuit):
    def try_reads(self, data: bytes) -> bool:
        waiting, self.waiting = self.waiting, self.rounds_class()
        round_, self.round = self.round, []
        is_sent = super().try_reads(data)
        self.waiting, self.round = waiting, round_
        return is_sent


@mutant("nothing follows reads without a position before their replies", draw_circuits)
class _RoundsFollowReads(ProxyCircuit):
    def advance(self, *, continues: bool = False) -> None:
        pending_reads, self.pending_reads = self.pending_reads, 0
        super().advance(continues=continues)
        self.pending_reads = pending_reads


@mutant("after a lost link, the reads that have no reply are sent again", draw_circuits)
class _LostReadsDropped(ProxyCircuit):
    def _lost_reads(self) -> list[list[bytes]]:
        return []


@mutant("after a lost link, no read that has its reply is sent again", draw_circuits)
class _AnsweredReadsRepeated(ProxyCircuit):
    def _lost_reads(self) -> list[list[bytes]]:
        return whole_requests(self._reads) or []


# --- records ---


@mutant("the entry of a circuit's writes has its record", draw_circuits)
class _NoRecord(LeaderCircuit):
    def record(self, ran: Sequence[Command], state: State) -> Writes:
        super().record(ran, state)
        return ()


@mutant("a record also has the writes that changed nothing", draw_circuits)
class _NoOpsUnrecorded(LeaderCircuit):
    def write(self) -> Writes:
        self.replies = {position: reply for position, reply in self.replies.items() if reply != NULL + END}
        return super().write()

    def replay(self, position: int) -> bytes | None:
        return super().replay(position) or None


# --- prefix ---


@mutant("the first failure that a retry might cure cuts the link", draw_circuits)
class _LaneGoesOn(LeaderCircuit):
    def note_failure(self, commands: Sequence[object], result: Result) -> None:
        pass


@mutant("nothing more of a link runs once it is cut", draw_circuits)
class _CutLinksRun(PassRunner):
    def _run_command(self, lane: Lane, state: State, leadership: Leadership, is_first: bool) -> Command | None:
        if not isinstance(circuit := lane.circuit, LeaderCircuit) or circuit.is_live:
            return super()._run_command(lane, state, leadership, is_first)
        circuit.is_live = True
        command = super()._run_command(lane, state, leadership, is_first)
        circuit.is_live = False
        return command


@mutant("a link ends the older link of its circuit", draw_circuits)
class _OlderLinkStays(Circuits):
    def attach(self, circuit: LeaderCircuit) -> bool:
        self.attached.pop(circuit.name, None)
        return super().attach(circuit)


# --- slow commits ---


@mutant("the write timeout does not cut a link while the leader has its quorum", draw_circuits)
class _TimeoutCuts(LeaderCircuit):
    @property
    def outwaits_timeout(self) -> bool:
        return False


# --- fence ---


class _BlindFence(Fence):
    reads = False


@mutant("the fence waits for the entries in flight", draw_circuits)
class _FenceDoesNotWait(LeaderCircuit):
    def fence(self, answered: int, since: int, then: Callable[[bool], None]) -> Command:
        return _BlindFence(self, self._circuits, answered, since, then)


class _SilentFence(Fence):
    needs_confirmation = False

    def run(self, state: State) -> Writes:
        writes = super().run(state)
        state.internal_writes = ()
        return writes


@mutant("the fence commits the record again", draw_circuits)
class _FenceCommitsNothing(LeaderCircuit):
    def fence(self, answered: int, since: int, then: Callable[[bool], None]) -> Command:
        return _SilentFence(self, self._circuits, answered, since, then)


@mutant("a circuit whose fence is not safe is closed", draw_forgetful)
class _UnsafeFenceIgnored(LeaderEnd):
    def _after_fence(self, resume: Resume, fill: Fill, is_safe: bool) -> None:
        super()._after_fence(resume, fill, is_safe=True)


# --- owned pop receipts ---


@mutant("the pop receipt of a circuit names its owner", draw_circuits)
class _ReceiptsHaveNoOwner(PopReceipts):
    def issue(self, state: State, popped: Popped, owner: LaneOwner | None = None) -> tuple[bytes, tuple[str, Content]]:
        return super().issue(state, popped)


@mutant("the fence claims a pop whose reply was lost", draw_circuits)
class _LostPopsStay(PopReceipts):
    def claim_unanswered(self, state: State, owner: bytes, answered: int) -> tuple[bytes, Popped] | None:
        return None


# --- messages ---


@mutant("a subscriber that resumes gets the messages after its cursor", draw_circuits)
class _MessagesNotReplayed(MessageLog):
    def between(self, after: int, upto: int) -> list[tuple[bytes, bytes | None]]:
        return []


# --- horizons ---


@mutant("a circuit neither writes nor subscribes before the horizons exist", draw_circuits)
class _HorizonsNotAwaited(LeaderCircuit):
    def await_horizons(self, then: Callable[[], None]) -> None:
        then()


@mutant("a circuit whose record may have been deleted is closed", draw_forgetful)
class _RecordsHorizonIgnored(LeaderCircuit):
    def fence(self, answered: int, since: int, then: Callable[[bool], None]) -> Command:
        return super().fence(answered, self._replica.log.last, then)


@mutant("a subscriber whose messages may have been deleted is closed", draw_forgetful)
class _MessagesHorizonIgnored(Circuits):
    def has_messages_after(self, cursor: int) -> bool:
        return True
