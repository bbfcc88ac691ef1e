"""Simulated target: the real protocol core on virtual time, with simulated disks and links.

It needs the `VirtualLoop` that runs the experiment. Requests, messages between nodes, commits and the simulated delay
of each replicated entry all take virtual time.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import Self

from retinue.cluster.local.faults import Action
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
from retinue.core.request_ids import AUTOMATIC_PREFIX
from retinue.errors import EXIT_VIOLATION, ClusterError, RetinueError
from retinue.lab.histories.replicas import Cell
from retinue.lab.options import NetworkConditions
from retinue.lab.simulator.cluster import SimulatedCluster
from retinue.lab.simulator.network import Call, CallResult, NoResponse, Query
from retinue.lab.simulator.virtual_time import VirtualLoop
from retinue.lab.targets.contract import Acknowledgement, Seen, Target, Written
from retinue.node.admin.control import CONFIGURE_TIMEOUT_MS, PROMOTE_TIMEOUT_MS
from retinue.node.refusals import read_error, takeover_error, write_error
from retinue.plumbing.settings import DEFAULT_WRITE_QUORUM, Settings

POLL_S = 0.01

CLIENT_MARGIN_MS = 1000.0
"""How long a client waits past the deadline that it gave to the node."""


class BrokenSimulation(RetinueError):
    """The simulated cluster violated a guarantee: a bug in the protocol, not in the experiment."""

    title = "Promise broken"
    exit_code = EXIT_VIOLATION


class SimulatedTarget(Target):
    """A leader and `followers` followers on virtual time, with all optional parts except `redis`.

        async with SimulatedTarget(5, seed=1, network=NetworkConditions(max_delay_ms=1000)) as target:
            ...

    `write_quorum`: `None` means a node's default. The write timeout is the default plus the largest simulated delay. A
    write to a node that is down is refused. If the node dies or times out, the outcome is unknown.

    Raises `RuntimeError` if entered outside a `VirtualLoop`, and `BrokenSimulation` on exit if the cluster violated a
    guarantee.
    """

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
        """The simulation's clock."""
        return self._cluster.time.now_ms

    # --- lifecycle ---

    async def __aenter__(self) -> Self:
        loop = asyncio.get_running_loop()
        if not isinstance(loop, VirtualLoop):
            raise RuntimeError("A simulated target needs virtual time: run the experiment with run_virtually.")
        self._loop = loop
        loop.enter(self._cluster.time)
        for name in self.nodes:
            self._cluster.start(name)
        await self.polls(POLL_S).until(self._cluster.complete)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._cluster.calls.close()
        self._loop.leave()
        violations = self._cluster.oracle.violations
        if error is None and violations:
            raise BrokenSimulation(f"The simulated cluster violated a guarantee: {violations[0]}; please report this.")

    # --- clients and nodes ---

    async def _request(
        self, node: str, request: Callable[[int], Event | Query], timeout_ms: float = Settings.write_timeout_ms
    ) -> Result | ReadResult:
        """Send a request and return the node's result. Raises `ClusterError` if there is none."""
        result = await self._call(node, request, timeout_ms)
        if isinstance(result, NoResponse):
            raise ClusterError(result.detail)
        return result

    async def _call(
        self, node: str, request: Callable[[int], Event | Query], timeout_ms: float, request_id: str = ""
    ) -> CallResult:
        """Send a request and wait for the result, slightly longer than the node's own timeout."""
        future: asyncio.Future[CallResult] = self._loop.create_future()
        call = Call(node, lambda result: None if future.done() else future.set_result(result), request_id)
        self._cluster.calls.send(call, request, timeout_ms + CLIENT_MARGIN_MS)
        return await future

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
        request_id = request_id or f"{AUTOMATIC_PREFIX}simulated-{self._writes}"  # the oracle identifies writes by it
        acks = None if quorum == self._quorum else quorum
        request = self._cluster.write_request(self._leader, [change], deadline, request_id, conditions, acks)
        result = await self._call(self._leader, request, timeout_ms, request_id)
        written = self._written(key, begun_ms, result, acks)
        if written.outcome is not Outcome.COMMITTED:
            self._leader = self._cluster.leader() or self._leader
        return written

    def _written(self, key: str, begun_ms: float, result: CallResult, acks: int | None) -> Written:
        ended_ms = self.now_ms()
        if isinstance(result, NoResponse):
            outcome = Outcome.NOT_WRITTEN if result.refused else Outcome.UNKNOWN
            return Written(outcome=outcome, begun_ms=begun_ms, ended_ms=ended_ms, detail=result.detail)
        assert isinstance(result, Result), "a write returns a Result"
        outcome = Outcome.COMMITTED if result.reason is Reason.NOT_FOUND else result.outcome
        if outcome is Outcome.ACCEPTED:
            outcome = Outcome.UNKNOWN if acks is None or len(result.acked_by) < acks else Outcome.COMMITTED
        return Written(
            outcome=outcome,
            begun_ms=begun_ms,
            ended_ms=ended_ms,
            version=result.version,
            absent=result.reason is Reason.NOT_FOUND,
            acked_by=tuple(Acknowledgement(node, ms) for node, ms in result.acked_by),
            delays_ms=self._cluster.network.drawn_ms(result.epoch, result.version),
            session=f"{result.epoch}.{result.version}" if result.version else "",
            detail="" if outcome is Outcome.COMMITTED else write_error(result, key, self._cluster.leader()).detail,
        )

    # --- reads ---

    async def read(self, node: str, key: str, *, session: str = "", level: str = "") -> Seen:
        """Read at one node. With `session`, the node first waits until it has the token's write."""
        begun_ms = self.now_ms()
        try:
            found = await self._read(node, key, session, level)
        except RetinueError as error:
            return Seen(begun_ms=begun_ms, ended_ms=self.now_ms(), responded=False, detail=error.detail)
        token = "" if found.session is None else f"{found.session[0]}.{found.session[1]}"
        return Seen(begun_ms=begun_ms, ended_ms=self.now_ms(), responded=True, cell=_cell(found.row), session=token)

    async def _read(self, node: str, key: str, session: str, level: str) -> ReadResult:
        deadline = self.now_ms() + Settings.write_timeout_ms
        if session:
            epoch, version = map(int, session.split("."))
            found = await self._read_result(
                node, key, lambda call_id: SessionRead(call_id, key, epoch, version, deadline)
            )
        if level == "strong":
            found = await self._read_result(node, key, lambda call_id: StrongRead(call_id, key, deadline))
            self._cluster.oracle.shown(node, key, found.row, level)
        elif level or not session:
            found = await self._read_result(node, key, lambda call_id: partial(self._read_now, call_id, key, level))
        return found

    async def _read_result(self, node: str, key: str, request: Callable[[int], Event | Query]) -> ReadResult:
        result = await self._request(node, request)
        assert isinstance(result, ReadResult), "a read returns a ReadResult"
        if result.reason is not Reason.OK:
            raise read_error(result.reason, self._cluster.leader())
        return result

    def _read_now(self, call_id: int, key: str, level: str, replica: Replica) -> None:
        """An immediate read. By default the leader returns committed data, and followers their local data."""
        leading = replica.leadership is not None
        if not level and not leading:
            result = replica.read_now(key, local=True)
        elif replica.serving:
            result = replica.read_now(key, local=False)
            self._cluster.oracle.shown(replica.name, key, result.row, "committed")
        else:
            result = ReadResult(Reason.RECOVERING if leading else Reason.NOT_LEADER)
        self._cluster.calls.complete(call_id, result)

    async def dump(self, node: str) -> dict[str, Cell]:
        """All keys of one node; on the leader, only committed ones."""
        found: dict[str, Cell] = {}

        def collect(call_id: int, replica: Replica) -> None:
            leading = replica.leadership is not None
            read = replica.read_committed if leading else replica.read_local
            for key in sorted(replica.log.rows.keys() | replica.log.versions_of.keys()):
                cell = _cell(read(key))
                if cell is not None:
                    found[key] = cell
            reason = Reason.RECOVERING if leading and not replica.serving else Reason.OK
            self._cluster.calls.complete(call_id, ReadResult(reason))

        await self._read_result(node, "", lambda call_id: partial(collect, call_id))
        return found

    # --- settings ---

    async def set_quorum(self, quorum: int) -> None:
        """From now on, acknowledge a write once `quorum` followers have it."""
        self._cluster.expect_quorum(quorum)
        deadline = self.now_ms() + CONFIGURE_TIMEOUT_MS
        result = await self._request(
            self._cluster.leader() or self._leader,
            lambda call_id: ConfigureRequested(call_id, quorum, deadline),
            CONFIGURE_TIMEOUT_MS,
        )
        assert isinstance(result, Result), "a change returns a Result"
        if result.outcome is not Outcome.COMMITTED:
            raise write_error(result, "", self._cluster.leader())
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
        """Perform an action on a node; a no-op if the node is already in that state.

        A promotion returns once the node has enough followers for a write, or at its deadline.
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
            Action.ISOLATE: cluster.isolate,
            Action.HEAL: cluster.heal,
        }[action](node)

    def is_running(self, node: str) -> bool:
        """Whether the node is up, even if paused."""
        return self._cluster.nodes[node].up

    async def _promote(self, node: str) -> None:
        deadline = self.now_ms() + PROMOTE_TIMEOUT_MS
        result = await self._request(
            node, lambda call_id: PromoteRequested(call_id, False, deadline), PROMOTE_TIMEOUT_MS
        )
        assert isinstance(result, Result), "a change returns a Result"
        if result.outcome is not Outcome.COMMITTED:
            raise takeover_error(result, node)
        self._leader = node
        promoted = self._cluster.nodes[node]
        await self.polls(POLL_S, deadline - self.now_ms()).until(lambda: promoted.has_quorum or not promoted.leadership)


def _cell(row: Row | None) -> Cell | None:
    return None if row is None or row.deleted else Cell(row.value.decode(), row.version)
