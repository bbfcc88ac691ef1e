"""A simulated cluster: its nodes, their network, client calls, and the oracle that observes them.

`simulation` injects faults by the plan of a seed. The laboratory injects only the faults that an experiment specifies.
"""

from collections.abc import Callable, Sequence
from functools import partial

import msgspec

from retinue.core.entries import Change, Kind, content_of
from retinue.core.events import Condition, Effect, Event, Paced
from retinue.core.quorum import replicas_needed
from retinue.core.replica import Limits, Replica
from retinue.errors import ClusterError
from retinue.lab.simulator.network import Calls, NetworkFaults, Pairs, Query, SimulatedNetwork
from retinue.lab.simulator.node import SimulatedNode
from retinue.lab.simulator.oracle import Oracle
from retinue.lab.simulator.virtual_time import VirtualTime
from retinue.node.driver.driver import RANGE_LIMIT_BYTES
from retinue.node.driver.ticker import TICK_S
from retinue.node.links.network import NetworkPatch
from retinue.node.writes.commands import FIRST_ATTEMPT, Attempt, Lane, SoloWrite
from retinue.plumbing.settings import Settings

LOCAL_MS = (0.1, 0.3)
"""Bounds of message and commit latency, roughly those of a small cluster on one machine."""


class Setup(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration that all nodes share."""

    members: tuple[str, ...]
    write_quorum: int
    limits: Limits
    tick_ms: float
    range_bytes: int
    """The size limit of one catch-up range."""
    commit_ms: tuple[float, float]
    """The shortest and the longest time that a node's disk takes to commit a transaction."""
    write_timeout_ms: float = Settings.write_timeout_ms
    spares: tuple[str, ...] = ()
    """Nodes that run beside the `members`, and may be added."""


class SimulatedCluster:
    """A cluster of nodes on virtual time. The first member is the configured leader.

    `mutant` is a subclass that replaces one part of the simulation (`part`).
    """

    def __init__(
        self, setup: Setup, seed: int, network_faults: NetworkFaults, *, mutant: type = object, tracing: bool = False
    ) -> None:
        self.setup = setup
        self.names = setup.members + setup.spares
        self.time = VirtualTime(seed, tracing)
        self.oracle = Oracle(self.names, setup.write_quorum)
        self.nodes: dict[str, SimulatedNode] = {}
        self.network = SimulatedNetwork(self, network_faults, seed)
        self.calls = Calls(self)
        self.cluster_id = ""
        """The id of the first cluster that was bootstrapped."""
        self.on_second_cluster: Callable[[], None] = lambda: None
        """Called when a node finds out that its cluster is a second one, and not the one bootstrapped first."""
        self.on_event: Callable[[SimulatedNode, Event, Sequence[Effect]], None] | None = None
        """Called after each event that a node of this cluster has handled."""
        self._mutant = mutant
        self._isolated: set[str] = set()
        for name in self.names:
            self.nodes[name] = self.part(SimulatedNode)(name, self)

    def part[Part](self, correct: type[Part]) -> type[Part]:
        """The class to use in place of `correct`: this run's mutant if that is a subclass of it, and else `correct`."""
        return self._mutant if issubclass(self._mutant, correct) else correct

    @classmethod
    def healthy(cls, names: tuple[str, ...], seed: int, write_quorum: int, network: NetworkPatch) -> SimulatedCluster:
        """A cluster without faults, with the limits and timeouts of real nodes."""
        setup = Setup(
            members=names,
            write_quorum=write_quorum,
            limits=Limits(heartbeat_ms=Settings.heartbeat_ms),
            tick_ms=TICK_S * 1000,
            range_bytes=RANGE_LIMIT_BYTES,
            commit_ms=LOCAL_MS,
        )
        cluster = cls(setup, seed, NetworkFaults(latency_ms=LOCAL_MS, silence_ms=Settings.peer_timeout_ms))
        cluster.calls.latency_ms = LOCAL_MS
        cluster.simulate(network)
        return cluster

    def write_request(
        self,
        node: str,
        changes: Sequence[Change],
        deadline: float,
        request_id: str,
        conditions: Sequence[tuple[str, Condition]] = (),
        acks: int | None = None,
        attempt: Attempt = FIRST_ATTEMPT,
    ) -> Callable[[int], Query]:
        """Build a request for `Calls.send` that submits a write to a node's executor, as the HTTP server does."""

        def submit(call_id: int, replica: Replica) -> None:
            finish, now_ms = partial(self.calls.complete, call_id), self.time.now_ms
            executor, first = self.nodes[node].executor, changes[0]
            if len(changes) == 1 and first.kind == Kind.PUT and not conditions and acks is None:
                put = first.key, content_of(first.value), len(first.value)
                if executor.fast_paths.try_put_once(*put, finish, request_id, first.fingerprint()):
                    return
            write = SoloWrite(
                changes,
                finish,
                now_ms,
                deadline,
                conditions=conditions,
                request_id=request_id,
                acks=acks,
                attempt=attempt,
            )
            executor.submit(Lane(), write)

        return lambda call_id: partial(submit, call_id)

    # --- leadership ---

    def serving(self) -> list[SimulatedNode]:
        """The nodes that serve as the leader, as far as they know.

        Nodes of a second cluster, bootstrapped beside the first one, are left out.
        """
        return [node for node in self.nodes.values() if node.serving and not node.is_astray]

    def can_write(self) -> bool:
        """Whether a node leads and has the followers that a write needs."""
        return any(node.has_quorum for node in self.serving())

    def leader(self) -> str | None:
        """The node that leads in the latest epoch, among those that are running."""
        leading = [(node.disk.hard.promised, node.name) for node in self.serving() if not node.paused]
        return max(leading)[1] if leading else None

    def complete(self) -> bool:
        """Whether a node leads and all its followers are live."""
        name = self.leader()
        leadership = None if name is None else self.nodes[name].leadership
        return leadership is not None and all(progress.live for progress in leadership.progress.values())

    # --- settings ---

    def expect_quorum(self, write_quorum: int) -> None:
        """Prepare the oracle for a change of the write quorum: from now on fewer replicas may suffice."""
        self.oracle.replicas = min(self.oracle.replicas, replicas_needed(write_quorum))
        self.oracle.ambiguous = True

    def simulate(self, network: NetworkPatch) -> None:
        """Change the simulated delays. Messages in flight keep theirs."""
        delays = self.network.delays
        delays.configure(network, self.names)
        limits = msgspec.structs.replace(self.setup.limits, retransmit_ms=delays.retransmit_ms)
        self.setup = msgspec.structs.replace(self.setup, limits=limits)
        for node in self.nodes.values():
            node.deliver(Paced(delays.retransmit_ms))

    # --- faults, under the same names as for a cluster of real processes ---

    def start(self, name: str) -> None:
        """Start a node on its existing data. Does nothing if it is running or retired."""
        if not self.nodes[name].up and not self.nodes[name].is_retired:
            self.nodes[name].start()

    def kill(self, name: str) -> None:
        """Kill a node's process. Does nothing if it is down."""
        if self.nodes[name].up:
            self.nodes[name].crash()
            self.calls.died(name)

    def pause(self, name: str) -> None:
        """Pause a node. Raises `ClusterError` if it is not running."""
        if not self.nodes[name].up:
            raise ClusterError(f"{name} is not running, so it cannot be paused: start it first.")
        self.nodes[name].pause()

    def resume(self, name: str) -> None:
        """Resume a node. Does nothing unless it is paused."""
        if self.nodes[name].up and self.nodes[name].paused:
            self.nodes[name].resume()

    def isolate(self, name: str) -> None:
        """Partition this node from all others."""
        if name not in self._isolated:
            self._isolated.add(name)
            self.network.cut(self._links(name))

    def heal(self, name: str) -> None:
        """Reconnect a node that `isolate` has partitioned. Does nothing for any other."""
        if name in self._isolated:
            self._isolated.remove(name)
            self.network.heal(self._links(name))

    def _links(self, name: str) -> Pairs:
        return [pair for other in self.names if other != name for pair in ((name, other), (other, name))]
