"""Fault injection: every kind of fault, and the plans that mix them.

A fault is a method of `FaultInjector`. A `SeedPlan` names it with a count. So a new fault needs a method here, and a
count in `draw_mixed` or in a plan of its own.

No single mix finds everything: mild faults hide what frequent take-overs expose, and vice versa. So each seed draws its
own plan before the run begins (swarm testing).
"""

import random
from collections.abc import Callable, Mapping, Sequence

import msgspec

from retinue.core.entries import Change, Kind
from retinue.core.events import ConfigureRequested, DiskLow, Injected, PromoteRequested
from retinue.core.replica import Limits
from retinue.core.takeover import Stage
from retinue.lab.simulator.clients import Workload
from retinue.lab.simulator.cluster import SimulatedCluster
from retinue.lab.simulator.disk import SimulatedDisk
from retinue.lab.simulator.network import NetworkFaults, Pairs
from retinue.lab.simulator.node import SimulatedNode
from retinue.node.links.network import LinkConditions

SUPERVISION_MS = 150.0
PROMOTION_DEADLINE_MS = 1000.0

LONG_STEP_MS = 600.0
"""How long the announcement of a long step holds. A busy node repeats it after up to half of that time."""

HEALED_PROMISE_BYTES = 300
"""The size limit of a promise's chunk once the faults are over.

During faults a promise carries about one entry a message, to stress its reassembly. At that rate a long log needs more
round trips than fit before the deadline for convergence.
"""


class SeedPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of one run, drawn before it begins. Times are in virtual milliseconds."""

    write_quorum: int
    fixed_leader: bool
    """Only the configured leader ever leads.

    Otherwise the nodes elect a leader, or a node is promoted whenever none serves, as a coordinator would do.
    """
    duration_ms: float
    clients: int
    workload: Workload
    limits: Limits
    network_faults: NetworkFaults
    commit_ms: tuple[float, float]
    client_loss: float
    client_lateness: float
    faults: Mapping[str, int]
    """How many times each fault is injected, by the name of its method in `FaultInjector`."""
    burst: int
    """The number of promotions in each burst, which are at most `burst_gap_ms` apart.

    Bursts matter because a take-over can fail on what the previous one has left half done.
    """
    burst_gap_ms: float
    ambush: float = 0.0
    """The probability that a node whose disk was replaced starts partitioned from the leader.

    A node on its side of the partition then takes over just after its start.
    """
    disaster: bool = False
    """Whether the run first loses so many disks that one replica of each write is left.

    An operator must then accept the loss.
    """
    pipelines: int = 0
    """The number of `PipelineClient`s, in addition to `clients`."""
    flushes: bool = False
    """The pipeline clients also flush, so the other clients must not write."""
    collection_clients: int = 0
    """The number of clients in `collection_clients.py`, in addition to the others."""
    collection_think_ms: float = 0.0
    receipt_hold_ms: float = 0.0
    proxies: int = 0
    """The number of proxies in `circuit_clients.py`, each with three clients.

    A plan with proxies must have no collections or flushes.
    """
    circuit_keep_ms: float = 0.0
    """If not 0, leaders keep the records of circuits and the logged Pub/Sub messages only for this long."""
    founders: int = 6
    spares: int = 0
    """Further nodes, which `member_faults.py` adds to the cluster."""

    @property
    def elects(self) -> bool:
        """Whether the nodes elect a leader by themselves."""
        return self.limits.failover_ms > 0

    @property
    def has_only_long_steps(self) -> bool:
        """Whether long steps are the only fault, so that the first leader must stay."""
        return self.faults.keys() == {"long_step"}

    def has(self, *faults: str) -> bool:
        """Whether one of these faults happens."""
        return any(self.faults.get(fault) for fault in faults)


class FaultInjector:
    """Schedules and injects the faults of a plan."""

    def __init__(self, plan: SeedPlan, cluster: SimulatedCluster) -> None:
        self.plan = plan
        self.cluster = cluster
        self.time = cluster.time
        self.nodes = cluster.nodes
        self.names = cluster.names
        self.over = False
        self.disturbances = 0
        """The number of faults that have begun, plus the number that have ended."""
        self._returned: dict[str, int] = {}
        """For each disk that came back, by node id: the highest version at that time."""
        # While disks are replaced there must be a follower that a write can do without.
        most = len(self.names) - 2 if plan.has("wipe", "damage") else len(self.names) - 1
        self._quorum_max = most if plan.has("reconfigure") else plan.write_quorum

    def schedule(self) -> None:
        """Draw the time of every fault."""
        plan = self.plan
        for fault, count in plan.faults.items():
            for _ in range(count):
                due_ms = plan.duration_ms * (0.05 + 0.95 * self.time.random.random())
                self.time.after(due_ms, self._do, getattr(self, fault))
        if not (plan.fixed_leader or plan.elects):
            self.time.after(SUPERVISION_MS, self._do, self._supervise)

    def _do(self, action: Callable[..., None], *arguments: object) -> None:
        """Run a scheduled action, unless all faults are over."""
        if not self.over:
            self.disturbances += 1
            action(*arguments)

    def _later(self, longest_ms: float, repair: Callable[..., None], *arguments: object) -> None:
        """End a fault after a random time of up to `longest_ms`, skewed towards short times."""
        self.time.after(longest_ms * self.time.random.random() ** 2, self._do, repair, *arguments)

    def _any(self) -> SimulatedNode:
        """A random node, biased towards leaders, where faults do the most harm."""
        random = self.time.random
        leading = [node for node in self.nodes.values() if node.leadership]
        if leading and random.random() < 0.35:
            return random.choice(leading)
        return self.nodes[random.choice(self.names)]

    # --- processes ---

    def crash(self) -> None:
        """A node crashes and restarts."""
        node = self._any()
        if node.up:
            node.crash()
            self._later(1200, self.cluster.start, node.name)

    def abort_transfer(self) -> None:
        """A node requests a leadership transfer and crashes soon after: the leader must abort it and continue."""
        node = self.nodes[self.time.random.choice(self.names)]
        if node.up and node.leadership is None:
            node.deliver(
                PromoteRequested(self.cluster.calls.new_call_id(), False, self.time.now_ms + PROMOTION_DEADLINE_MS)
            )
            self._later(100, self.cluster.kill, node.name)
            self.time.after(150, self._do, self.cluster.start, node.name)

    def pause(self) -> None:
        """A node is paused for a while."""
        node = self._any()
        if node.up and not node.paused:
            node.pause()
            self._later(1500, self._resume, node, node.incarnation)

    def long_step(self) -> None:
        """Inject a long step, during which a random node is silent.

        If long steps are the plan's only kind of fault, one happens only while all links are up.
        """
        node = self._any()
        is_linked = len(self.cluster.network.links) == len(self.names) - 1 and any(
            all(each.promised for each in leader.leadership.progress.values())
            for leader in self.nodes.values()
            if leader.leadership
        )
        if node.up and not node.paused and (is_linked or not self.plan.has_only_long_steps):
            node.pause()
            self._continue_long_step(node, node.incarnation, self.time.now_ms)

    def _continue_long_step(self, node: SimulatedNode, incarnation: int, begun_ms: float) -> None:
        if node.incarnation == incarnation and node.paused:
            node.announce_long_step()
            then = self._continue_long_step if self.time.chance(0.75) else self._finish_long_step
            self.time.after(self.time.random.uniform(0, LONG_STEP_MS / 2), self._do, then, node, incarnation, begun_ms)

    def _finish_long_step(self, node: SimulatedNode, incarnation: int, begun_ms: float) -> None:
        if node.incarnation == incarnation and node.paused:
            node.finish_long_step(begun_ms)

    def _resume(self, node: SimulatedNode, incarnation: int) -> None:
        if node.incarnation == incarnation and node.paused:
            node.resume()

    # --- disks ---

    def slow_disk(self) -> None:
        """Make the commits of a random node's disk slow for a while."""
        node = self._any()
        node.commit_ms = (5.0, 150.0)
        self.time.note(node.name, "has a slow disk")
        self._later(1500, setattr, node, "commit_ms", self.plan.commit_ms)

    def full_disk(self) -> None:
        """A node is low on disk space for a while."""
        node = self._any()
        node.deliver(DiskLow(True))
        self._later(800, node.deliver, DiskLow(False))

    def wipe(self) -> None:
        """A node gets an empty disk. Sometimes an old disk of it comes back later."""
        node = self._any()
        if self._may_lose(node):
            node.crash()
            node.wipe()
            self._start_replaced(node)
            if self.time.random.random() < 0.5:
                self._later(1500, self._put_back, node)

    def _put_back(self, node: SimulatedNode) -> None:
        if self._may_lose(node):
            node.crash()
            self._return_disk(node)
            self._start_replaced(node)
        else:
            self._later(600, self._put_back, node)

    def damage(self) -> None:
        """A disk loses everything committed from now until its node crashes, shortly afterwards."""
        node = self._any()
        if self._may_lose(node):
            left = node.disk.as_of_now()
            self.time.after(self.time.random.uniform(1, 200), self._do, self._lose_commits, node, node.disk, left)

    def _lose_commits(self, node: SimulatedNode, disk: SimulatedDisk, left: SimulatedDisk) -> None:
        if node.disk is disk and self._may_lose(node):
            node.crash()
            node.lose_commits(left)
            self._start_replaced(node)

    def roll_back(self) -> None:
        """Take a snapshot of a random node's disk now; later, stop the node and restart it on that snapshot.

        The node forgets no promise, and only entries that all others trust by then. If it forgot more, that could be
        lost before a node can know: see docs/reference/guarantees.md.
        """
        node = self._any()
        if self._may_lose(node):
            self.time.after(self.time.random.uniform(1, 400), self._do, self._stop_for, node, node.disk.as_of_now())

    def _stop_for(self, node: SimulatedNode, snapshot: SimulatedDisk) -> None:
        if node.up:
            node.crash()
            self._restore(node, node.incarnation, snapshot)

    def _restore(self, node: SimulatedNode, incarnation: int, snapshot: SimulatedDisk) -> None:
        hard, others = node.disk.hard, [other for other in self.nodes.values() if other is not node]
        if node.incarnation != incarnation:
            return
        if hard.promised == snapshot.hard.promised:
            if any(other.disk.hard.trusted < max(node.disk.log, default=hard.trusted) for other in others):
                self.time.after(20, self._do, self._restore, node, incarnation, snapshot)
                return
            node.roll_back(snapshot)
        self.cluster.start(node.name)

    def new_leader_disk(self) -> None:
        """Stop all nodes. Start the configured leader first, on an empty disk, and the others after random times."""
        for node in self.nodes.values():
            if node.up:
                node.crash()
        first, *others = self.names
        self.nodes[first].wipe()
        self.cluster.start(first)
        for name in others:
            self._later(4 * self.plan.limits.bootstrap_wait_ms, self.cluster.start, name)

    def _return_disk(self, node: SimulatedNode) -> None:
        node.put_back(self.time.random.choice(node.former))
        self._returned[node.disk.hard.node_id] = max(max(other.disk.log, default=0) for other in self.nodes.values())

    def _start_replaced(self, node: SimulatedNode) -> None:
        """Start a node whose disk was replaced, after a random time or, by chance, through `_ambush`."""
        if self.time.chance(self.plan.ambush):
            self._ambush(node)
        else:
            self._later(600, self.cluster.start, node.name)

    def _ambush(self, node: SimulatedNode) -> None:
        """Start a node partitioned from the leader, and just after that promote a node on its side of the partition.

        The aim is a take-over by a node that lacks the last writes.
        """
        random, others = self.time.random, [name for name in self.names if name != node.name]
        leading = [other.name for other in self.cluster.serving() if other is not node]
        hidden = sorted({random.choice(leading or others), random.choice(others)})
        left = [name for name in others if name not in hidden]
        pairs = [(one, other) for one in hidden for other in (*left, node.name)]
        self._cut(pairs + [(other, one) for one, other in pairs], 1500)
        self.time.after(random.uniform(0, 20), self._do, self.cluster.start, node.name)
        self.time.after(random.uniform(5, 60), self._do, self._promote_one_of, left)

    def _may_lose(self, node: SimulatedNode) -> bool:
        """Whether the cluster tolerates the loss of this node's disk, on top of the disks that are lost already.

        Each write must keep a replica, and new writes must still have a quorum.
        """
        useless = sum(not self._has_a_vote(other) for other in self.nodes.values() if other is not node)
        tolerated = min(2, self.plan.write_quorum, len(self.names) - 1 - self._quorum_max)
        return useless < tolerated and self._has_a_vote(node) and node.up

    def _has_a_vote(self, node: SimulatedNode) -> bool:
        """Whether a node's hard state gives it a vote.

        If the node runs on an old disk that came back, the cluster must have readmitted that disk since its return.
        """
        hard = node.disk.hard
        known = {} if hard.configuration is None else hard.configuration.members
        returned = self._returned.get(hard.node_id)
        return (
            hard.voter
            and not node.is_astray
            and (returned is None or (hard.configuration_version > returned and known.get(node.name) == hard.node_id))
        )

    # --- more disks lost than the protocol tolerates ---

    def lose_disks(self) -> None:
        """Replace so many disks at once that one replica of each write is left."""
        for name in self.time.random.sample(self.names, self.plan.write_quorum):
            self.nodes[name].crash()
            self.nodes[name].wipe()
            self.cluster.start(name)

    def accept_loss(self) -> None:
        """Promote a node with `accept_loss`, if no node can write.

        An operator does that when all nodes are running and nothing else has helped.
        """
        candidates = self.cluster.serving() or self._voters()
        if candidates and not self.cluster.can_write():
            self._promote(self.time.random.choice(candidates), accept_loss=True)

    def return_lost_disk(self) -> None:
        """A disk that was declared lost comes back, just before a node that is not the leader takes over."""
        leading = self.cluster.serving()
        node = self.time.random.choice([node for node in self.nodes.values() if node.former and node not in leading])
        node.crash()
        self._return_disk(node)
        self._ambush(node)

    # --- leadership and entries ---

    def promote(self) -> None:
        """Promote a burst of random nodes, each before the previous take-over has reached all nodes."""
        wait_ms = 0.0
        for _ in range(self.plan.burst):
            self.time.after(wait_ms, self._do, self._promote_one_of, self.names)
            wait_ms += self.time.random.uniform(2, self.plan.burst_gap_ms)

    def _promote_one_of(self, names: Sequence[str]) -> None:
        node = self.nodes[self.time.random.choice(names)]
        if node.up:
            self._promote(node)

    def _promote(self, node: SimulatedNode, accept_loss: bool = False) -> None:
        call_id = self.cluster.calls.new_call_id()
        node.deliver(PromoteRequested(call_id, accept_loss, self.time.now_ms + PROMOTION_DEADLINE_MS))

    def _supervise(self) -> None:
        """Act as a coordinator: check periodically, and promote a random node when none serves as the leader."""
        if all(node.paused for node in self.cluster.serving()) and self.time.random.random() < 0.5:
            self._promote_one_of(self.names)
        self.time.after(SUPERVISION_MS, self._do, self._supervise)

    def reconfigure(self) -> None:
        """Change the write quorum, never below that of the plan: the oracle expects that many replicas."""
        call_id = self.cluster.calls.new_call_id()
        wanted = self.time.random.randint(self.plan.write_quorum, self._quorum_max)
        for node in self.cluster.serving():
            node.deliver(ConfigureRequested(call_id, wanted, self.time.now_ms + 500))

    def inject(self) -> None:
        """Send a random node a provisional entry, as a client can.

        Its version is one that a leader has assigned or soon will.
        """
        node = self.nodes[self.time.random.choice(self.names)]
        if node.replica is not None:
            version = node.replica.log.trusted + self.time.random.randint(1, 4)
            node.deliver(Injected(self.cluster.calls.new_call_id(), version, Change(Kind.PUT, "injected", b"")))

    # --- the network ---

    def partition(self) -> None:
        """Partition some nodes from others, once or in several shorter flaps."""
        pairs = self._draw_cut()
        flaps = self.time.random.choice((1, 1, 1, 4))
        self._cut(pairs, 1500 / flaps, flaps - 1)

    def replace_leader(self) -> None:
        """Isolate a leader and promote another node, so that two nodes believe that they lead."""
        for node in self.cluster.serving()[:1]:
            others = [name for name in self.names if name != node.name]
            self._cut([pair for other in others for pair in ((node.name, other), (other, node.name))], 1500)
            self._promote_one_of(others)

    def _cut(self, pairs: Pairs, longest_ms: float, flaps: int = 0) -> None:
        """Block these directions for a while, and then `flaps` more times."""
        self.cluster.network.cut(pairs)
        self._later(longest_ms, self._heal, pairs, flaps)

    def _heal(self, pairs: Pairs, flaps: int) -> None:
        self.cluster.network.heal(pairs)
        if flaps:
            self.time.after(100 * self.time.random.random(), self._do, self._cut, pairs, 300.0, flaps - 1)

    def _draw_cut(self) -> Pairs:
        """Draw a partition: two sides, one node alone, or a single pair; in both directions or in one."""
        random, names = self.time.random, self.names
        kind = random.random()
        if kind < 0.4:
            side = random.sample(names, random.randint(1, len(names) // 2))
        elif kind < 0.7:
            side = [self._any().name]
        else:
            one, other = random.sample(names, 2)
            return [(one, other)] if random.random() < 0.5 else [(one, other), (other, one)]
        outward = [(one, other) for one in side for other in names if other not in side]
        inward = [(other, one) for one, other in outward]
        return random.choice((outward, inward, outward + inward, outward + inward))

    # --- the end ---

    def end(self) -> None:
        """End all faults, and repair the network and every node. In half of the runs, also restart all nodes."""
        self.over = True
        self.time.note("", "all faults are over")
        self.cluster.network.heal_all()
        self.cluster.calls.loss = self.cluster.calls.lateness = 0.0
        restart = self.time.random.random() < 0.5
        for node in self.nodes.values():
            node.commit_ms = (0.05, 0.5)
            if node.up and restart:
                node.crash()
            if node.up:
                if node.paused:
                    node.resume()
                node.deliver(DiskLow(False))
            else:
                self.cluster.start(node.name)
            if node.replica is not None:
                node.replica.limits = msgspec.structs.replace(node.replica.limits, promise_bytes=HEALED_PROMISE_BYTES)

    def ensure_leader(self) -> None:
        """If no node leads, promote a voter; in a cluster with a fixed leader, the configured one.

        Like an operator, this does not interrupt a candidate that is still receiving entries.
        """
        voters = self._voters()
        fixed = self.nodes[self.names[0]]
        if voters and not self.cluster.serving() and not any(map(self._is_receiving_entries, voters)):
            self._promote(fixed if self.plan.fixed_leader and fixed in voters else self.time.random.choice(voters))

    def _is_receiving_entries(self, node: SimulatedNode) -> bool:
        takeover = None if node.replica is None else node.replica.takeover
        if takeover is None:
            return False
        has_moved = self.time.now_ms < takeover.moved_ms + self.plan.limits.seal_retry_ms
        return takeover.stage is Stage.FETCHING or (bool(takeover.parts) and has_moved)

    def _voters(self) -> list[SimulatedNode]:
        return [node for node in self.nodes.values() if self._has_a_vote(node)]


# --- plans ---

_ONE_ROLLBACK = {"wipe": 0, "reconfigure": 0, "roll_back": 1}


COLLECTIONS_SHARE = 0.25
LONG_STEPS_SHARE = 0.25


def plan_of(seed: int, draw: Callable[[random.Random], SeedPlan]) -> SeedPlan:
    """The plan that `draw` makes from a seed, to which some seeds add long steps or clients of collections.

    A plan with flushes gets no such clients, because a flush would delete the jobs in their lists.
    """
    plan = draw(rng := random.Random(f"plan {seed}"))
    if random.Random(f"long steps {seed}").random() < LONG_STEPS_SHARE:
        plan = _changed(plan, {"long_step": 6})
    if rng.random() >= COLLECTIONS_SHARE or plan.flushes or plan.collection_clients or plan.proxies:
        return plan
    return _with_collections(plan, rng, think_ms=rng.choice((50.0, 120.0)))


def _with_collections(plan: SeedPlan, rng: random.Random, think_ms: float) -> SeedPlan:
    clients, hold_ms = rng.randint(4, 6), rng.choice((150.0, 5000.0))
    return _changed(plan, {}, collection_clients=clients, collection_think_ms=think_ms, receipt_hold_ms=hold_ms)


def draw_plan(rng: random.Random) -> SeedPlan:
    """The plan of one seed, from one of the profiles in `_PROFILES`."""
    profile = rng.random()
    return next(draw for upto, draw in _PROFILES if profile < upto)(rng)


def draw_mixed(rng: random.Random) -> SeedPlan:
    """A plan with the usual faults, each with a random count."""
    write_quorum = rng.choice((3, 3, 3, 3, 2, 4, 1, 5))
    fixed_leader = rng.random() < 0.12
    stormy = rng.random() < 0.5
    compacting = rng.random() < 0.25
    promotions = 0 if fixed_leader else rng.randint(14, 30) if stormy else rng.randint(4, 10)
    reconfigurations = rng.choice((0, 0, 0, 0, 2, 4))
    return SeedPlan(
        write_quorum=write_quorum,
        fixed_leader=fixed_leader,
        duration_ms=rng.uniform(2500, 4500),
        clients=rng.randint(3, 7),
        workload=_draw_workload(rng, compacting),
        limits=_draw_limits(rng, compacting, 0.0 if fixed_leader else rng.choice((0.0, 150.0, 500.0))),
        network_faults=_draw_network_faults(rng),
        commit_ms=rng.choice(((0.05, 0.2), (0.2, 2.0), (1.0, 8.0))),
        client_loss=rng.choice((0.0, 0.0, 0.02)),
        client_lateness=0.0 if compacting else rng.choice((0.0, 0.05, 0.2)),
        burst=(burst := rng.choice((1, 2, 4))),
        burst_gap_ms=rng.choice((20.0, 60.0)),
        faults={
            "promote": promotions // burst,
            "crash": rng.choice((0, 2, 5, 10)),
            "partition": rng.choice((0, 2, 5, 9)),
            "pause": rng.choice((0, 0, 2, 5)),
            "slow_disk": rng.choice((0, 0, 1, 3)),
            "full_disk": rng.choice((0, 0, 0, 1)),
            "wipe": 0 if reconfigurations else rng.choice((0, 0, 0, 1, 3)),
            "reconfigure": reconfigurations,
        },
    )


def _draw_workload(rng: random.Random, compacting: bool) -> Workload:
    """A workload. If the log is short, it has many retries, so that some come after the log has forgotten their id."""
    return Workload(
        registers=tuple(f"r{number}" for number in range(rng.choice((1, 2, 3)))),
        mix=rng.choice(((30, 30, 8, 5, 5, 4, 6, 6), (45, 20, 5, 4, 4, 2, 4, 3), (15, 40, 12, 8, 8, 4, 6, 8))),
        think_ms=rng.choice((4.0, 15.0, 50.0)),
        timeout_ms=rng.choice((120.0, 300.0, 600.0)),
        attempts=6 if compacting else rng.choice((1, 3, 6)),
    )


def _draw_limits(rng: random.Random, compacting: bool, failover_ms: float) -> Limits:
    return Limits(
        window=rng.choice((65_536, 65_536, 64, 12)),
        retention=rng.choice((8, 40)) if compacting else 100_000,
        log_bytes=rng.choice((0, 2000, 20_000)),
        slice_bytes=rng.choice((100, 2000)),
        catch_up_batch=rng.choice((3, 20, 512)),
        heartbeat_ms=40.0,
        promise_bytes=30,
        retransmit_ms=rng.choice((40.0, 150.0)),
        seal_retry_ms=40.0,
        snapshot_retry_ms=200.0,
        bootstrap_wait_ms=200.0,
        failover_ms=failover_ms,
        long_step_ms=LONG_STEP_MS,
        announcement_ms=LONG_STEP_MS,
        state_save_ms=rng.choice((20.0, 200.0, 5000.0)),
    )


def _draw_network_faults(rng: random.Random) -> NetworkFaults:
    longest_ms = rng.choice((0.0, 10.0, 40.0, 200.0))
    return NetworkFaults(
        latency_ms=rng.choice(((0.1, 0.5), (0.2, 3.0), (1.0, 15.0))),
        straggler=rng.choice((0.0, 0.02, 0.1)),
        delays=LinkConditions(
            min_delay_ms=longest_ms * rng.choice((0.0, 0.5)),
            max_delay_ms=longest_ms,
            in_order_delivery=rng.random() < 0.2,
        ),
        loss=rng.choice((0.0, 0.0, 0.01, 0.08)),
        duplication=rng.choice((0.0, 0.02, 0.1)),
        silence_ms=rng.choice((60.0, 400.0)),
    )


def _changed(plan: SeedPlan, faults: Mapping[str, int], **changes: object) -> SeedPlan:
    return msgspec.structs.replace(plan, faults={**plan.faults, **faults}, **changes)


def draw_scattered(rng: random.Random) -> SeedPlan:
    """A plan with reordered and lost entries under frequent take-overs, for logs with holes and conflicting entries."""
    plan = draw_mixed(rng)
    return _changed(
        plan,
        {"promote": 20, "crash": 8, "partition": 14, "pause": 0, "wipe": 0, "reconfigure": 0},
        write_quorum=rng.choice((2, 3)),
        fixed_leader=False,
        clients=7,
        workload=Workload(("r0", "r1"), mix=(10, 60, 10, 4, 4, 0, 0, 0), think_ms=4.0, timeout_ms=120.0, attempts=6),
        limits=msgspec.structs.replace(plan.limits, retention=100_000, window=65_536, catch_up_batch=3),
        network_faults=NetworkFaults(
            straggler=0.1, delays=LinkConditions(max_delay_ms=300.0), loss=0.1, duplication=0.02, silence_ms=60.0
        ),
        commit_ms=(0.05, 0.2),
        client_lateness=0.02,
        burst=2,
        burst_gap_ms=60.0,
    )


def draw_injected(rng: random.Random) -> SeedPlan:
    """A plan with reordered and lost entries under frequent take-overs, and clients that inject entries.

    The injected entries have the same versions as the leader's.
    """
    return _changed(draw_scattered(rng), {"inject": 200})


def draw_deserted(rng: random.Random) -> SeedPlan:
    """A plan with partitioned leaders that are deposed without noticing, and clients that keep reading from them."""
    plan = draw_mixed(rng)
    attempts = min(2, plan.workload.attempts)
    return _changed(
        plan,
        {"promote": 24, "crash": 4, "partition": 20, "wipe": 0, "reconfigure": 0},
        write_quorum=rng.choice((2, 3)),
        fixed_leader=False,
        clients=7,
        workload=Workload(
            ("r0",), (60, 40, 0, 0, 0, 0, 0, 0), think_ms=4.0, timeout_ms=60.0, attempts=attempts, local_share=0.0
        ),
        network_faults=NetworkFaults(latency_ms=(0.2, 3.0), silence_ms=400.0),
        commit_ms=(0.05, 0.2),
        burst=1,
    )


def draw_impatient(rng: random.Random) -> SeedPlan:
    """A plan with clients that retry early, while their first attempt is still in flight."""
    plan = draw_mixed(rng)
    return msgspec.structs.replace(
        plan,
        workload=Workload(
            ("r0", "r1", "r2"), mix=(10, 30, 40, 4, 4, 0, 0, 6), think_ms=4.0, timeout_ms=60.0, attempts=6
        ),
        limits=msgspec.structs.replace(plan.limits, retention=100_000),
        client_lateness=0.3,
    )


def draw_forgetful(rng: random.Random) -> SeedPlan:
    """A plan with a short log and lost responses, so that clients retry after the log has forgotten their ids."""
    plan = draw_impatient(rng)
    limits = msgspec.structs.replace(plan.limits, retention=8, log_bytes=0)
    return msgspec.structs.replace(plan, limits=limits, clients=7, client_loss=0.05, client_lateness=0.0)


def draw_replaced(rng: random.Random) -> SeedPlan:
    """A plan with disks that are replaced, and old ones that come back, during replication and take-overs."""
    plan = draw_mixed(rng)
    return _changed(
        msgspec.structs.replace(
            plan,
            write_quorum=rng.choice((1, 2, 2, 3)),
            fixed_leader=False,
            clients=7,
            workload=Workload(
                ("r0", "r1"), mix=(10, 60, 10, 4, 4, 0, 0, 0), think_ms=4.0, timeout_ms=300.0, attempts=1
            ),
            network_faults=NetworkFaults(
                straggler=0.1,
                delays=LinkConditions(max_delay_ms=rng.choice((40.0, 200.0))),
                loss=rng.choice((0.0, 0.0, 0.02)),
                silence_ms=60.0,
            ),
            client_lateness=0.0,
            ambush=0.7,
        ),
        {
            "promote": rng.choice((4, 16)) // plan.burst,
            "crash": rng.choice((0, 4)),
            "partition": rng.choice((0, 4)),
            "pause": 0,
            "wipe": rng.choice((4, 8, 12)),
            "reconfigure": rng.choice((0, 0, 4)),
        },
    )


def draw_damaged(rng: random.Random) -> SeedPlan:
    """A plan with disks that lose their newest commits, shortly before other nodes need them."""
    plan = draw_replaced(rng)
    return _changed(plan, {"wipe": rng.choice((0, 0, 4)), "damage": rng.choice((4, 8, 12))})


def draw_rolled_back(rng: random.Random) -> SeedPlan:
    """A plan that sets one disk back to a snapshot, with so few other faults that the leader often stays."""
    plan = draw_mixed(rng)
    return _changed(
        plan,
        {**{fault: min(count, rng.choice((0, 0, 2))) for fault, count in plan.faults.items()}, **_ONE_ROLLBACK},
        write_quorum=rng.choice((2, 3)),
        fixed_leader=False,
        limits=msgspec.structs.replace(plan.limits, state_save_ms=20.0),
    )


def draw_disaster(rng: random.Random) -> SeedPlan:
    """A plan in which more disks are lost at once than the others can replace; later old ones come back, one by one."""
    plan = draw_replaced(rng)
    return _changed(plan, {"reconfigure": 0}, write_quorum=rng.choice((3, 3, 4)), disaster=True)


def draw_rebootstrapped(rng: random.Random) -> SeedPlan:
    """A plan in which a leader on an empty disk could bootstrap a cluster while the nodes with the data are down.

    An operator then promotes another node: if a write needs every node, the others cannot elect one.
    """
    plan = draw_mixed(rng)
    return _changed(
        plan,
        limits=msgspec.structs.replace(plan.limits, failover_ms=0.0),
        write_quorum=rng.choice((4, 5)),
        fixed_leader=False,
        burst=1,
        faults={"promote": rng.choice((0, 4)), "wipe": 0, "reconfigure": 0, "new_leader_disk": 1},
    )


def draw_elected(rng: random.Random) -> SeedPlan:
    """A plan with leaders that crash, pause and are partitioned, with automatic failover and no manual promotion."""
    plan = draw_mixed(rng)
    return _changed(
        plan,
        {
            "promote": 0,
            "crash": rng.choice((0, 2, 10)),
            "partition": rng.choice((0, 5, 9)),
            "pause": rng.choice((0, 2, 5)),
        },
        fixed_leader=False,
        limits=msgspec.structs.replace(plan.limits, failover_ms=rng.choice((150.0, 300.0, 500.0))),
    )


def draw_long_steps(rng: random.Random) -> SeedPlan:
    """A plan with long steps on a healthy cluster with elections."""
    plan = draw_elected(rng)
    return msgspec.structs.replace(
        plan,
        faults={"long_step": rng.choice((4, 12))},
        limits=msgspec.structs.replace(plan.limits, failover_ms=rng.choice((300.0, 500.0))),
        network_faults=msgspec.structs.replace(plan.network_faults, straggler=0.0, loss=0.0),
    )


def draw_pipelined(rng: random.Random) -> SeedPlan:
    """A plan with pipelines, transactions and TTLs on a few keys. Half of the runs have few faults, so much commits."""
    plan = draw_mixed(rng)
    is_calm = rng.random() < 0.5
    return _changed(
        plan,
        {fault: min(count, 1) for fault, count in plan.faults.items() if is_calm},
        clients=2,
        pipelines=rng.randint(3, 5),
        limits=msgspec.structs.replace(plan.limits, retention=100_000, log_bytes=Limits().log_bytes),
    )


def draw_flushing(rng: random.Random) -> SeedPlan:
    """A plan with pipelines that have flushes among their commands."""
    plan = draw_pipelined(rng)
    reading = msgspec.structs.replace(plan.workload, mix=(1, 0, 0, 0, 0, 0, 0, 0))
    return msgspec.structs.replace(plan, clients=1, workload=reading, flushes=True)


def draw_transferring(rng: random.Random) -> SeedPlan:
    """A plan with pipelines, while nodes request leadership transfers and many crash before completing one."""
    return _changed(draw_pipelined(rng), {"promote": 0, "wipe": 0, "abort_transfer": 12}, fixed_leader=False)


def draw_stale_leaders(rng: random.Random) -> SeedPlan:
    """A plan with pipelines on a fast network, and leaders that take long to notice that they are replaced."""
    plan = msgspec.structs.replace(draw_pipelined(rng), faults={"replace_leader": 10}, fixed_leader=False)
    return msgspec.structs.replace(
        plan,
        pipelines=8,
        workload=msgspec.structs.replace(plan.workload, think_ms=50.0),
        network_faults=NetworkFaults(latency_ms=(0.2, 3.0)),
        duration_ms=3000.0,
    )


def draw_collections(rng: random.Random) -> SeedPlan:
    """A plan with busy collections. Half of the runs have few faults, and half a short log, which needs snapshots."""
    plan = rng.choice((draw_mixed, draw_mixed, draw_scattered))(rng)
    is_calm = rng.random() < 0.5
    faults = {fault: min(count, 2) if is_calm else count // 2 for fault, count in plan.faults.items()}
    plan = _changed(plan, faults, clients=1, duration_ms=plan.duration_ms / 2)
    if rng.random() < 0.5:
        limits = msgspec.structs.replace(plan.limits, retention=8, log_bytes=0)
        plan = _changed(plan, {}, limits=limits, client_lateness=0.0)
    return _with_collections(plan, rng, think_ms=rng.choice((8.0, 30.0)))


def draw_waiting(rng: random.Random) -> SeedPlan:
    """A plan with slow clients of collections and no faults, so that no new command hides a missed wake."""
    plan = draw_collections(rng)
    return _changed(
        plan,
        dict.fromkeys(plan.faults, 0),
        network_faults=NetworkFaults(),
        duration_ms=5000.0,
        collection_clients=9,
        collection_think_ms=200.0,
    )


_PROFILES = (
    (0.15, draw_scattered),
    (0.25, draw_deserted),
    (0.35, draw_impatient),
    (0.38, draw_disaster),
    (0.45, draw_replaced),
    (0.52, draw_damaged),
    (0.62, draw_elected),
    (0.65, draw_long_steps),
    (0.78, draw_mixed),
    (0.84, draw_pipelined),
    (0.86, draw_stale_leaders),
    (0.88, draw_flushing),
    (0.90, draw_transferring),
    (0.95, draw_injected),
    (1.00, draw_rebootstrapped),
)
"""Cumulative probabilities: a number from 0 to 1 selects the first profile whose limit is above it."""
