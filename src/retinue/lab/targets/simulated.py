"""A simulated cluster as a target: the real core on virtual time, with simulated disks and links.

It needs the `VirtualLoop` that runs the experiment. Requests, messages between nodes and commits take virtual time, and
so does the simulated delay of each replicated entry.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import Self

from retinue.checking.replicas import Cell
from retinue.core.entries import Change, Kind, Row
from retinue.core.events import (
    Condition,
    ConfigureRequested,
    Event,
    Outcome,
    PromoteRequested,
    ReadResult,
    Reason,
    Result,
    SessionRead,
    StrongRead,
)
from retinue.core.replica import Replica
from retinue.errors import EXIT_VIOLATION, ClusterError, RetinueError
from retinue.lab.options import NetworkConditions
from retinue.lab.targets.contract import Acknowledgement, Action, Seen, Target, Written
from retinue.node.node import CONFIGURE_TIMEOUT_MS, PROMOTE_TIMEOUT_MS
from retinue.node.refusals import read_error, takeover_error, write_error
from retinue.settings import DEFAULT_WRITE_QUORUM, Settings
from retinue.simulator.cluster import SimulatedCluster
from retinue.simulator.network import Answer, Call, NoResponse, Query
from retinue.simulator.virtual_time import VirtualLoop

POLL_S = 0.01

CLIENT_PATIENCE_MS = 1000.0
"""How long a client waits past the deadline that it gave to the node."""


class BrokenSimulation(RetinueError):
    """The simulated cluster broke a promise: a bug in the protocol, not in the experiment."""

    title = "Promise broken"
    exit_code = EXIT_VIOLATION


class SimulatedTarget(Target):
    """A leader and `followers` followers on virtual time, with all optional parts but `redis`.

        async with SimulatedTarget(5, seed=1, network=NetworkConditions(max_delay_ms=1000)) as target:
            ...

    `write_quorum`: `None` means the default of a node. The deadline of a write is the default one plus the largest
    simulated delay. A write to a node that is down is refused. If the node dies or does not answer in time, the outcome
    is unknown.

    Raises `RuntimeError` when entered outside of a `VirtualLoop`, and at the end `BrokenSimulation` if the cluster has
    broken a promise.
    """

    actions = frozenset(Action)
    deletes = True
    idempotent = True
    sessions = True
    virtual = True

    def __init__(
        self, followers: int, seed: int, network: NetworkConditions, *, write_quorum: int | None = None
    ) -> None:
        self.nodes = ("leader", *(f"follower{number}" for number in range(1, followers + 1)))
        self.description = f"{followers + 1} simulated nodes on virtual time"
        self.quorums = range(followers + 1)
        self.conditions = network
        self.settings = self.network = self.faults = self
        quorum = min(DEFAULT_WRITE_QUORUM, followers) if write_quorum is None else write_quorum
        self._cluster = SimulatedCluster.healthy(self.nodes, seed, quorum, network.patch(self.nodes[1:]))
        self._quorum = quorum
        self._leader = self.nodes[0]
        self._writes = 0

    def now_ms(self) -> float:
        """The clock of the simulated world."""
        return self._cluster.time.now_ms

    # --- from the start to the end ---

    async def __aenter__(self) -> Self:
        loop = asyncio.get_running_loop()
        if not isinstance(loop, VirtualLoop):
            raise RuntimeError("A simulated target lives on virtual time: run the experiment with run_virtually.")
        self._loop = loop
        loop.enter(self._cluster.time)
        for name in self.nodes:
            self._cluster.start(name)
        await self._wait_until(self._cluster.complete)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._cluster.calls.close()
        self._loop.leave()
        violations = self._cluster.oracle.violations
        if error is None and violations:
            raise BrokenSimulation(f"The simulated cluster broke a promise: {violations[0]}; report it.")

    async def _wait_until(self, condition: Callable[[], bool], deadline_ms: float = math.inf) -> None:
        while not condition():
            if self.now_ms() >= deadline_ms:
                return
            await asyncio.sleep(POLL_S)

    # --- clients and nodes ---

    async def _ask(
        self, node: str, request: Callable[[int], Event | Query], timeout_ms: float = Settings.write_timeout_ms
    ) -> Result | ReadResult:
        """What a node answers; raises `ClusterError` if it does not."""
        answer = await self._call(node, request, timeout_ms)
        if isinstance(answer, NoResponse):
            raise ClusterError(answer.detail)
        return answer

    async def _call(
        self, node: str, request: Callable[[int], Event | Query], timeout_ms: float, request_id: str = ""
    ) -> Answer:
        """Send a request and wait for what comes back, at most a little longer than the node may take."""
        answered: asyncio.Future[Answer] = self._loop.create_future()
        call = Call(node, lambda answer: None if answered.done() else answered.set_result(answer), request_id)
        self._cluster.calls.send(call, request, timeout_ms + CLIENT_PATIENCE_MS)
        return await answered

    # --- writes ---

    async def write(
        self,
        key: str,
        value: str | None,
        quorum: int | None = None,
        timeout_ms: float | None = None,
        request_id: str = "",
    ) -> Written:
        """Put a value, or delete a key."""
        change = Change(Kind.DELETE, key) if value is None else Change(Kind.PUT, key, value.encode())
        conditions = [(key, Condition(present=True))] if value is None else []
        begun_ms = self.now_ms()
        if timeout_ms is None:
            timeout_ms = Settings.write_timeout_ms + self._cluster.network.delays.largest_ms
        deadline = begun_ms + timeout_ms
        self._writes += 1
        request_id = request_id or f"simulated write {self._writes}"  # the oracle tells writes apart by it
        acks = None if quorum == self._quorum else quorum
        request = self._cluster.write_request(self._leader, [change], deadline, request_id, conditions, acks)
        answer = await self._call(self._leader, request, timeout_ms, request_id)
        written = self._written(key, begun_ms, answer, acks)
        if written.outcome is not Outcome.COMMITTED:
            self._leader = self._cluster.leader() or self._leader
        return written

    def _written(self, key: str, begun_ms: float, answer: Answer, acks: int | None) -> Written:
        ended_ms = self.now_ms()
        if isinstance(answer, NoResponse):
            outcome = Outcome.NOT_WRITTEN if answer.refused else Outcome.UNKNOWN
            return Written(outcome=outcome, begun_ms=begun_ms, ended_ms=ended_ms, detail=answer.detail)
        assert isinstance(answer, Result), "a write is answered by a result"
        outcome = Outcome.COMMITTED if answer.reason is Reason.NOT_FOUND else answer.outcome
        if outcome is Outcome.ACCEPTED:
            outcome = Outcome.UNKNOWN if acks is None or len(answer.acked_by) < acks else Outcome.COMMITTED
        return Written(
            outcome=outcome,
            begun_ms=begun_ms,
            ended_ms=ended_ms,
            version=answer.version,
            absent=answer.reason is Reason.NOT_FOUND,
            acked_by=tuple(Acknowledgement(node, ms) for node, ms in answer.acked_by),
            delays_ms=self._cluster.network.drawn_ms(answer.epoch, answer.version),
            session=f"{answer.epoch}.{answer.version}" if answer.version else "",
            detail="" if outcome is Outcome.COMMITTED else write_error(answer, key, self._cluster.leader()).detail,
        )

    # --- reads ---

    async def read(self, node: str, key: str, *, session: str = "", level: str = "") -> Seen:
        """Read at one node: what it has, or (with `session`) what it has once it knows the token's write."""
        begun_ms = self.now_ms()
        try:
            found = await self._read(node, key, session, level)
        except RetinueError as error:
            return Seen(begun_ms=begun_ms, ended_ms=self.now_ms(), answered=False, detail=error.detail)
        told = "" if found.session is None else f"{found.session[0]}.{found.session[1]}"
        return Seen(begun_ms=begun_ms, ended_ms=self.now_ms(), answered=True, cell=_cell(found.row), session=told)

    async def _read(self, node: str, key: str, session: str, level: str) -> ReadResult:
        deadline = self.now_ms() + Settings.write_timeout_ms
        if session:
            epoch, version = map(int, session.split("."))
            found = await self._found(node, key, lambda call_id: SessionRead(call_id, key, epoch, version, deadline))
        if level == "strong":
            found = await self._found(node, key, lambda call_id: StrongRead(call_id, key, deadline))
            self._cluster.oracle.shown(node, key, found.row, level)
        elif level or not session:
            found = await self._found(node, key, lambda call_id: partial(self._look_up, call_id, key, level))
        return found

    async def _found(self, node: str, key: str, request: Callable[[int], Event | Query]) -> ReadResult:
        answer = await self._ask(node, request)
        assert isinstance(answer, ReadResult), "a read is answered by a row"
        if answer.reason is not Reason.OK:
            raise read_error(answer.reason, self._cluster.leader())
        return answer

    def _look_up(self, call_id: int, key: str, level: str, replica: Replica) -> None:
        """A read that a node answers at once: by default the leader what is committed, others what they have."""
        leading = replica.leadership is not None
        if not level and not leading:
            result = replica.read_now(key, local=True)
        elif replica.serving:
            result = replica.read_now(key, local=False)
            self._cluster.oracle.shown(replica.name, key, result.row, "committed")
        else:
            result = ReadResult(Reason.RECOVERING if leading else Reason.NOT_LEADER)
        self._cluster.calls.answer(call_id, result)

    async def dump(self, node: str) -> dict[str, Cell]:
        """Everything one node has; on the leader, everything that is committed."""
        found: dict[str, Cell] = {}

        def look(call_id: int, replica: Replica) -> None:
            leading = replica.leadership is not None
            read = replica.read_committed if leading else replica.read_local
            for key in sorted(replica.log.rows.keys() | replica.log.versions_of.keys()):
                cell = _cell(read(key))
                if cell is not None:
                    found[key] = cell
            reason = Reason.RECOVERING if leading and not replica.serving else Reason.OK
            self._cluster.calls.answer(call_id, ReadResult(reason))

        await self._found(node, "", lambda call_id: partial(look, call_id))
        return found

    # --- settings in force ---

    async def set_quorum(self, quorum: int) -> None:
        """From now on, answer a write when `quorum` followers have it."""
        self._cluster.expect_quorum(quorum)
        deadline = self.now_ms() + CONFIGURE_TIMEOUT_MS
        answer = await self._ask(
            self._cluster.leader() or self._leader,
            lambda call_id: ConfigureRequested(call_id, quorum, deadline),
            CONFIGURE_TIMEOUT_MS,
        )
        assert isinstance(answer, Result), "a change is answered by a result"
        if answer.outcome is not Outcome.COMMITTED:
            raise write_error(answer, "", self._cluster.leader())
        self._quorum = quorum

    async def simulate(self, conditions: NetworkConditions) -> None:
        """Simulate this network from now on."""
        self._cluster.simulate(conditions.patch(self.nodes[1:]))
        self.conditions = conditions

    # --- leadership and faults ---

    async def leader(self) -> str | None:
        """The node that leads now; `None` if none does."""
        return self._cluster.leader()

    async def do(self, action: Action, node: str) -> None:
        """Do this to a node; nothing happens to a node that is in that state already.

        A promotion returns when the node has the followers that a write needs, or has waited long enough.
        """
        cluster = self._cluster
        if action is Action.PROMOTE:
            await self._promote(node)
            return
        {
            Action.KILL: cluster.kill,
            Action.START: cluster.start,
            Action.PAUSE: cluster.pause,
            Action.RESUME: cluster.resume,
            Action.CUT_OFF: cluster.cut_off,
            Action.HEAL: cluster.heal,
        }[action](node)

    async def _promote(self, node: str) -> None:
        deadline = self.now_ms() + PROMOTE_TIMEOUT_MS
        answer = await self._ask(node, lambda call_id: PromoteRequested(call_id, False, deadline), PROMOTE_TIMEOUT_MS)
        assert isinstance(answer, Result), "a change is answered by a result"
        if answer.outcome is not Outcome.COMMITTED:
            raise takeover_error(answer, node)
        self._leader = node
        promoted = self._cluster.nodes[node]
        await self._wait_until(lambda: promoted.has_quorum or not promoted.leadership, deadline)


def _cell(row: Row | None) -> Cell | None:
    return None if row is None or row.deleted else Cell(row.value.decode(), row.version)
