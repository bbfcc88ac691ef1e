"""One simulated run from one seed: clients and faults, then healing, then every check.

report = Simulation(seed=17).run()
assert not report.violations
"""

from collections import defaultdict
from collections.abc import Sequence

import msgspec
from zlib_ng.zlib_ng import crc32

from retinue.core.entries import Configuration
from retinue.core.keyspace.names import INTERNAL_PREFIX
from retinue.core.quorum import founder_names
from retinue.core.replica import Replica
from retinue.lab.histories.checks import (
    AT_LEADER,
    CheckResult,
    FinalNode,
    Violation,
    check_final,
    check_history,
    check_list,
    check_sums,
)
from retinue.lab.histories.history import Level, Operation
from retinue.lab.simulator.circuit_clients import KEY_PREFIX, CircuitWorkload
from retinue.lab.simulator.clients import LIST_KEY, SUM_PREFIX, SUM_TOTAL, SimulatedClient
from retinue.lab.simulator.cluster import Setup, SimulatedCluster
from retinue.lab.simulator.collection_checks import CollectionLedger
from retinue.lab.simulator.collection_clients import CollectionWorkload
from retinue.lab.simulator.collection_model import COLLECTION_KEYS
from retinue.lab.simulator.faults import FaultInjector, SeedPlan, draw_plan, plan_of
from retinue.lab.simulator.member_faults import MemberFaults
from retinue.lab.simulator.node import SimulatedNode
from retinue.lab.simulator.oracle import BrokenPromise
from retinue.lab.simulator.pipelines import KEYS, Ledger, PipelineClient

TICK_MS = 20.0

CONVERGENCE_MS = 6000.0
"""All nodes must converge within this time after the last fault, plus three times the largest simulated delay."""

RANGE_BYTES = 2_000
"""The limit of one catch-up range. It is small, so that catching up takes several ranges."""

_POLL_MS = 50.0
_READ_BACK_MS = 150.0
_HELP_MS = 3000.0
_PROMOTE_AGAIN_MS = 1500.0

_Client = SimulatedClient | PipelineClient | CollectionWorkload | CircuitWorkload


class SeedReport(msgspec.Struct, frozen=True):
    """The result of one seed."""

    seed: int
    violations: tuple[Violation, ...]
    undecided: int
    operations: int
    take_overs: int
    events: int
    virtual_ms: float
    trace: Sequence[str] = ()


class Simulation:
    """One simulated run, by the plan that the seed draws or by the given `plan`.

    `mutant` is a subclass that replaces one part of the simulation (`SimulatedCluster.part`).
    """

    def __init__(
        self, seed: int, *, mutant: type = object, tracing: bool = False, plan: SeedPlan | None = None
    ) -> None:
        self.seed = seed
        self.plan = plan = plan or plan_of(seed, draw_plan)
        setup = Setup(
            members=founder_names(plan.founders),
            spares=founder_names(plan.founders + plan.spares)[plan.founders :],
            write_quorum=plan.write_quorum,
            limits=plan.limits,
            tick_ms=TICK_MS,
            range_bytes=RANGE_BYTES,
            commit_ms=plan.commit_ms,
            write_timeout_ms=plan.workload.timeout_ms,
        )
        network_faults = msgspec.structs.replace(plan.network_faults)
        self.cluster = SimulatedCluster(setup, seed, network_faults, mutant=mutant, tracing=tracing)
        self.time, self.oracle, self.nodes = self.cluster.time, self.cluster.oracle, self.cluster.nodes
        self.oracle.ambiguous = plan.has("reconfigure", "wipe", "damage", "change_members")
        self.faults = (MemberFaults if plan.spares else FaultInjector)(plan, self.cluster)
        self.history: list[Operation] = []
        client = self.cluster.part(SimulatedClient)
        self.clients = [
            client(f"c{number}", self.cluster, self.history, plan.workload) for number in range(plan.clients)
        ]
        self.ledger = Ledger(self.cluster)
        pipeline = self.cluster.part(PipelineClient)
        self.pipelines = [
            pipeline(f"p{number}", self.cluster, self.ledger, plan.workload.think_ms, plan.flushes)
            for number in range(plan.pipelines)
        ]
        self._all_clients: list[_Client] = [*self.clients, *self.pipelines]
        self.collections = CollectionLedger(self.cluster)
        if plan.collection_clients:
            self._all_clients.append(CollectionWorkload(self.collections, plan))
        self.circuits = CircuitWorkload(self.cluster, plan)
        if plan.proxies:
            self._all_clients.append(self.circuits)

    def run(self) -> SeedReport:
        """Run the simulation, check it, and return the report."""
        self.time.note("", f"seed {self.seed}: {self.plan}")
        verdict = CheckResult()
        try:
            self._run_with_faults()
            if self._converge():
                verdict = self._check()
        except BrokenPromise as broken:
            self.oracle.violations.append(broken.violation)
        return SeedReport(
            seed=self.seed,
            violations=(*self.oracle.violations, *verdict.violations),
            undecided=verdict.undecided,
            operations=len(self.history)
            + len(self.ledger.operations)
            + len(self.collections.runs)
            + self.circuits.replies,
            take_overs=self.oracle.take_overs,
            events=self.time.actions_run,
            virtual_ms=self.time.now_ms,
            trace=self.time.trace or (),
        )

    # --- phases ---

    def _run_with_faults(self) -> None:
        for name in self.nodes:
            self.time.after(20 * self.time.random.random(), self.cluster.start, name)
        for client in self._all_clients:
            self.time.after(40 + 100 * self.time.random.random(), client.begin)
        self.time.run_until(30)
        calls = self.cluster.calls
        calls.loss, calls.lateness = self.plan.client_loss, self.plan.client_lateness
        if self.plan.disaster:
            self._lose_disks()
        self.faults.schedule()
        self.time.run_until(self.time.now_ms + self.plan.duration_ms)
        if self.plan.has_only_long_steps and self.oracle.take_overs > 1:
            self.oracle.report("an announced step causes no election", f"{self.oracle.take_overs} take-overs")
        if self.plan.has_only_long_steps:
            self._freeze_in_a_long_step()

    def _freeze_in_a_long_step(self) -> None:
        """Freeze the leader just after it has announced a long step.

        Check that the other nodes soon replace it, if they are enough to elect a leader.
        """
        nodes, limits = self.cluster.nodes.values(), self.plan.limits
        leader = next((node for node in nodes if node.leadership), None)
        if leader is None or leader.replica is None or any(node.paused for node in nodes):
            return
        replicas = [node.replica for node in nodes if node.replica is not None and node is not leader]
        can_elect = sum(each.may_vote for each in replicas) >= leader.replica.election.needed
        leader.pause()
        leader.announce_long_step()
        self.time.run_until(self.time.now_ms + limits.announcement_ms + 4 * limits.failover_ms)
        if can_elect and all(each.promised == leader.replica.promised for each in replicas):
            self.oracle.report("a leader that freezes in a step is replaced", f"nobody took over from {leader.name}")
        leader.resume()

    def _lose_disks(self) -> None:
        """Play a disaster: wipe many disks, and promote with `accept_loss` until the cluster can write again.

        Then one of the lost disks comes back.
        """
        self.time.run_until(self.time.now_ms + 300)
        self.faults.lose_disks()
        self.time.run_until(self.time.now_ms + 300)
        self.faults.ensure_leader()
        lost_ms = self.time.now_ms
        accepted_ms = lost_ms + _PROMOTE_AGAIN_MS
        while not self.cluster.can_write() and self.time.now_ms < lost_ms + CONVERGENCE_MS:
            self.time.run_until(self.time.now_ms + TICK_MS)
            if self.time.now_ms >= accepted_ms:
                self.faults.accept_loss()
                accepted_ms += _PROMOTE_AGAIN_MS
        self.time.run_until(self.time.now_ms + 40 * self.time.random.random())
        self.faults.return_lost_disk()

    def _converge(self) -> bool:
        """End all faults, let the clients finish, and wait until all nodes converge; false on timeout."""
        self.faults.end()
        for client in self._all_clients:
            client.stopped = True
        healed_ms = self.time.now_ms
        limit_ms = healed_ms + CONVERGENCE_MS + 3 * self.plan.network_faults.delays.max_delay_ms
        promoted_ms = healed_ms + 300
        read_back = False
        while self.time.now_ms < limit_ms:
            self.time.run_until(self.time.now_ms + _POLL_MS)
            # With a write quorum of all followers, nobody is elected while a removed member is counted.
            may_need_help = self.plan.spares and self.time.now_ms > healed_ms + _HELP_MS
            if self.time.now_ms >= promoted_ms and (self.plan.disaster or may_need_help or not self.plan.elects):
                self.faults.ensure_leader()
                if self.plan.disaster and self.time.now_ms > healed_ms + _PROMOTE_AGAIN_MS:
                    self.faults.accept_loss()
                promoted_ms = self.time.now_ms + _PROMOTE_AGAIN_MS
            if self._equal() and not any(client.busy for client in self._all_clients):
                if read_back:
                    self.time.note("", f"converged after {self.time.now_ms - healed_ms:.0f} ms")
                    return True
                read_back = self._read_back()
        self.oracle.report("convergence", "; ".join(map(_state, self.nodes.values())))
        return False

    def _equal(self) -> bool:
        """Whether the cluster has converged.

        One node must lead and reach all other members, and every member must trust all of the leader's entries,
        durably.
        """
        serving = self.cluster.serving()
        leadership = serving[0].leadership if len(serving) == 1 else None
        if leadership is None or leadership.reachable < len(self._members()) - 1:
            return False
        last = leadership.log.last
        return all(
            node.is_synced
            and node.replica is not None
            and node.replica.log.trusted == last
            and not _undecided(node.replica)
            for node in self._members()
        )

    def _members(self) -> list[SimulatedNode]:
        """The members according to the only leader."""
        leader = self.cluster.serving()[0].replica
        assert leader is not None
        return [self.nodes[name] for name in leader.membership.names]

    def _read_back(self) -> bool:
        """Read every written key strongly, so that the history has its final value. True if all reads succeeded."""
        reader, before = self.clients[0], len(self.history)
        reader.leader = self.cluster.serving()[0].name
        written = self._written()
        for key in sorted(written):
            reader.do(reader.read(key, Level.STRONG))
        self.time.run_until(self.time.now_ms + _READ_BACK_MS)
        return len(self.history) - before >= len(written)

    def _check_elections(self) -> list[Violation]:
        """With elections, each change of leader needs a cause: the start, a disturbance, or the last restart."""
        take_overs, causes = self.oracle.take_overs, self.faults.disturbances + 2
        if not self.plan.elects or self.plan.disaster or take_overs <= causes:
            return []
        return [Violation("needless election", f"{take_overs} take-overs, but only {causes} causes")]

    def _written(self) -> set[str]:
        return {operation.key for operation in self.history if operation.is_write}

    # --- checks ---

    def _check(self) -> CheckResult:
        history, leader = self.history, self.cluster.serving()[0].replica
        assert leader is not None
        proxied = (KEY_PREFIX, INTERNAL_PREFIX) if self.plan.proxies else ()
        rows = {key: row.value.decode() for key, row in leader.scan() if not key.startswith(proxied)}
        self.oracle.replay()
        for node in self._members():
            assert node.replica is not None
            self.oracle.check_kept(node.name, node.replica.log)
        if self.plan.collection_clients:
            self.collections.check(leader, self._members())
        self.circuits.check(leader)
        self.oracle.check_rosters(Configuration(self.plan.write_quorum), self.cluster.setup.members)
        verdict = check_history(history, AT_LEADER)
        pipelined = CheckResult()
        if self.pipelines:
            pipelined = self.ledger.check(self.oracle.history(self.nodes[leader.name].disk.log, leader.log.last))
        violations = [
            *verdict.violations,
            *pipelined.violations,
            *check_final([_final_node(node) for node in self._members()], history),
            *check_list(history, LIST_KEY, rows.get(LIST_KEY, "")),
            *check_sums(history, SUM_PREFIX, SUM_TOTAL),
            *(
                Violation("phantom", f"no client wrote {key}")
                for key in sorted(rows.keys() - {*self._written(), *KEYS, *COLLECTION_KEYS})
            ),
            *self._check_elections(),
        ]
        return msgspec.structs.replace(
            verdict, violations=violations, undecided=verdict.undecided + pipelined.undecided
        )


def _undecided(replica: Replica) -> int:
    """The number of assigned versions that this node does not trust. A provisional entry may stay forever."""
    return sum(entry.epoch > 0 for entry in replica.log.above.values())


def _state(node: SimulatedNode) -> str:
    replica = node.replica
    if replica is None:
        return f"{node.name} down"
    return (
        f"{node.name} {replica.role} epoch {replica.promised} T={replica.log.trusted} last={replica.log.last} "
        f"voter={replica.voter} serving={replica.serving}"
    )


def _final_node(node: SimulatedNode) -> FinalNode:
    replica = node.replica
    assert replica is not None
    requests: dict[str, list[int]] = defaultdict(list)
    for version, entry in sorted(node.disk.log.items()):
        for request_id in entry.request_ids():
            requests[request_id].append(version)
    state = "\n".join(f"{key} {row.version} {row.value!r}" for key, row in replica.scan())
    digest = f"{crc32(state.encode()):08x} chain {replica.log.chain:08x}"
    return FinalNode(node.name, replica.log.trusted, _undecided(replica), digest, replica.log.floor, requests)
