"""Runs in which members are added, removed and replaced, beside the usual faults."""

import random
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from retinue.core.entries import Location
from retinue.core.events import ConfigureRequested, MembersRequested, MetadataRequested, Outcome, Result
from retinue.core.replica import Replica
from retinue.lab.simulator.faults import FaultInjector, SeedPlan, draw_elected, draw_mixed, draw_scattered
from retinue.lab.simulator.network import Call, CallResult

if TYPE_CHECKING:
    from retinue.lab.simulator.cluster import SimulatedCluster
    from retinue.lab.simulator.node import SimulatedNode

SPARES = 4
CHANGE_TIMEOUT_MS = 700.0


class MemberFaults(FaultInjector):
    """The fault injector for a plan with spare nodes, which also adds, removes and replaces members.

    The simulated network reaches a node by its name, so the `Location` of a member is stored but never used.
    """

    def __init__(self, plan: SeedPlan, cluster: SimulatedCluster) -> None:
        super().__init__(plan, cluster)
        self._spare_followers = int(plan.has("wipe", "damage", "replace_member"))
        """How many followers the write quorum must leave to spare: 1 if the plan loses disks, and else 0."""
        cluster.on_second_cluster = lambda: self._later(600, self._end_second_cluster)

    # --- changes ---

    def change_members(self) -> None:
        """Request the addition or the removal of a member, at every node that believes it leads."""
        if not self.cluster.can_write():
            self.time.after(self.time.random.uniform(20, 300), self._retry_change)
            return
        for node in self.cluster.serving():
            replica = _running(node)
            trusted = replica.trusted_configuration
            followers = replica.membership.others_in([trusted])
            has_spare = (trusted.next_number or replica.nodes) < len(self.names)
            removes = followers and (not has_spare or self.time.chance(0.45))
            quorum = self._draw_quorum(len(followers) + (-1 if removes else 1), trusted.write_quorum)
            if quorum is not None and removes:
                self._request(node, self.time.random.choice(followers), None, quorum)
            elif quorum is not None and has_spare:
                self._request(node, "", self._new_location(), quorum)

    def _retry_change(self) -> None:
        if not self.over:
            self.change_members()

    def replace_member(self) -> None:
        """A member's machine dies, and the operator names a new one."""
        node = self._any()
        if self._may_lose(node):
            node.crash()
            node.wipe()
            for leader in self.cluster.serving():
                self.time.after(40, self._do, self._request, leader, node.name, self._new_location(), 0)
            self.time.after(60, self._do, self._start_replaced, node)

    def reconfigure(self) -> None:
        """Change the write quorum or the metadata."""
        for node in self.cluster.serving():
            replica, call_id = _running(node), self.cluster.calls.new_call_id()
            quorum, deadline = self._draw_quorum(len(replica.membership.names) - 1, -1), self.time.now_ms + 500
            if quorum is not None and self.time.chance(0.7):
                node.deliver(ConfigureRequested(call_id, quorum, deadline))
            else:
                before = replica.trusted_configuration.metadata
                node.deliver(MetadataRequested(call_id, before, before | {"call": str(call_id)}, deadline))

    def _new_location(self) -> Location:
        return Location(f"{self.time.now_ms}", "")

    def _draw_quorum(self, followers: int, present: int) -> int | None:
        """Draw a write quorum for this many followers, never below that of the plan; `None` if none is possible.

        Often it is the `present` quorum.
        """
        choices = range(self.plan.write_quorum, followers + 1 - self._spare_followers)
        if not choices:
            return None
        return present if present in choices and self.time.chance(0.5) else self.time.random.choice(choices)

    def _request(self, node: SimulatedNode, name: str, location: Location | None, quorum: int) -> None:
        """Request a change, and often split the network while its entry is undecided."""
        founders = dict.fromkeys(self.cluster.setup.members, Location("", ""))
        request = partial(
            MembersRequested,
            name=name,
            location=location,
            write_quorum=quorum,
            founders=founders,
            timeout_ms=CHANGE_TIMEOUT_MS,
        )
        call = Call(node.name, partial(self._on_result, "" if location else name))
        self.cluster.calls.send(call, request, 4 * CHANGE_TIMEOUT_MS)
        if self.time.chance(0.35):
            self.time.after(40 * self.time.random.random() ** 2, self._do, self._split, node.name)

    def _on_result(self, removed: str, result: CallResult) -> None:
        """Handle the result of a member change.

        If it reports that the node `removed` has been removed, then in half of the cases that node never runs again.
        """
        if removed and isinstance(result, Result) and result.outcome is Outcome.COMMITTED and self.time.chance(0.5):
            self.cluster.kill(removed)
            self.nodes[removed].is_retired = True

    def _split(self, leader: str) -> None:
        """Cut the cluster in two, and promote nodes on both sides."""
        near = [name for name in self.names if name == leader or self.time.chance(0.4)]
        if far := [name for name in self.names if name not in near]:
            self._cut([pair for one in near for other in far for pair in ((one, other), (other, one))], 900)
            for side in far, far, near:
                self.time.after(self.time.random.uniform(5, 200), self._do, self._promote_one_of, side)

    # --- a second cluster, which the first node bootstraps if its disk is lost and its settings stay ---

    def _end_second_cluster(self) -> None:
        """End a cluster that was bootstrapped beside the first one, in the way that its nodes advise an operator to.

        They get empty disks, and the node that bootstrapped it starts as a follower.
        """
        for node in [node for node in self.nodes.values() if node.is_astray]:
            self.cluster.kill(node.name)
            node.wipe()
            node.former.pop()
            node.may_bootstrap = False
            self.cluster.start(node.name)

    def end(self) -> None:
        """End all faults and repair everything.

        Also end any cluster that was bootstrapped beside the first one, and let no further one begin.
        """
        self._end_second_cluster()
        first = self.nodes[self.names[0]]
        if self.cluster.cluster_id and not first.disk.hard.cluster_id:
            self.cluster.kill(first.name)
            first.may_bootstrap = False
            self._end_second_cluster()
        super().end()

    # --- what an operator can know ---

    def _possible_members(self) -> set[str]:
        """The members of the newest configuration that a running node trusts, and of any above it."""
        running = [node.replica for node in self.nodes.values() if node.replica is not None and not node.is_astray]
        if not running:
            return set()
        best = max(running, key=lambda replica: replica.log.trusted)
        above = [each for replica in running for each in replica.log.configurations_above.values()]
        return {best.name, *best.membership.others_in([best.trusted_configuration, *above])}

    def _may_lose(self, node: SimulatedNode) -> bool:
        """Whether this node may lose its disk now.

        A member may lose it only while all members have a vote, by every roster that one of them still uses. A node
        that is no member needs no such condition. The exception is the first node, which could bootstrap a second
        cluster: it keeps its disk once it is no member.
        """
        if not node.up or not all((each.up or each.is_retired) and not each.is_astray for each in self.nodes.values()):
            return False
        members = self._possible_members()
        for member in [self.nodes[name] for name in members if self.nodes[name].up]:
            members.update(_running(member).membership.names)
        if node.name not in members:
            return node.name != self.names[0]  # No member would call the cluster that it bootstraps.
        return all(self.nodes[name].up and self._has_a_vote(self.nodes[name]) for name in members)

    def _voters(self) -> list[SimulatedNode]:
        members = self._possible_members()
        return [node for node in super()._voters() if node.up and node.name in members]

    def ensure_leader(self) -> None:
        """Unless a leader can write, promote the voter with the longest trusted prefix.

        Nodes that know of their own removal from the cluster are passed over if there is another.
        """
        voters = self._voters()
        able = [node for node in voters if _running(node).election.may_lead] or voters
        if able and not self.cluster.can_write() and not any(map(self._is_receiving_entries, voters)):
            self._promote(max(able, key=lambda node: (_running(node).log.trusted, self.time.random.random())))


def _running(node: SimulatedNode) -> Replica:
    assert node.replica is not None
    return node.replica


def draw_members(rng: random.Random) -> SeedPlan:
    """A plan with one to six founders, whose members change many times."""
    plan = rng.choice((draw_mixed, draw_scattered, draw_elected))(rng)
    founders = rng.choice((1, 2, 3, 3, 3, 4, 4, 5, 6))
    quorum = rng.randint(min(1, founders - 1), min(2, founders - 1))
    loses_disks = 0 < quorum < founders - 1 and rng.random() < 0.35
    faults = {
        **plan.faults,
        **{name: plan.faults[name] // rng.choice((1, 3)) for name in ("crash", "partition")},
        **dict.fromkeys(("wipe", "damage", "replace_member"), 2 * loses_disks),
        "promote": plan.faults["promote"] // 3,
        "change_members": rng.choice((6, 14, 24)),
        "reconfigure": rng.choice((0, 0, 4)),
    }
    return msgspec.structs.replace(
        plan,
        founders=founders,
        spares=SPARES,
        write_quorum=quorum,
        fixed_leader=False,
        faults=faults,
        clients=3,
        limits=plan.limits if quorum else msgspec.structs.replace(plan.limits, failover_ms=0.0),
        workload=msgspec.structs.replace(plan.workload, think_ms=max(30.0, plan.workload.think_ms)),
    )
