"""The faults that are in force, and whether the rule of liveness applies under them.

The rule: while enough healthy nodes reach each other, every client that reaches them can write within 10 s, and sees
others' writes within 10 s.

- *Enough* is a majority, which is both the write quorum and the election quorum of a cluster that `init` has made.
- A node is *healthy* if it runs, its disk is not slow, and it has had the time to receive the data that it lacks: 1.3
  times as long as its slowest link needs for that data.
- Nodes *reach each other* if no direction between two of them loses more than 2% of the packets, and one of them can
  resolve the names of the others. No link is slower than 2 Mbit/s.
- A client *reaches them* if it can resolve the name of that one, and of the node that leads. A client's links fail only
  to a machine that is cut off from all others.
- A process *can resolve* a name if a lookup takes at most 5 s, or has given this process the present address.

Nothing is asked of the other nodes, and one of them may be the leader.
"""

import itertools
import math
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import reduce

from tests.system.liveness.hardware import Link
from tests.system.liveness.names import SERVERS, Delays, NameServers
from tests.system.repair.machines import Machine

MAX_LOSS = 0.02
MAX_LOOKUP_S = 5
"""The system's resolver also waits this long for the first name server, before it asks the second."""
CATCH_UP_FACTOR = 1.3


@dataclass(eq=False)
class Fault:
    """What a fault changes for as long as it lasts."""

    text: str
    down: Machine | None = None
    links: Mapping[tuple[Machine, Machine], Link] = field(default_factory=dict)
    """By sender and receiver."""
    sync_ms: Mapping[Machine, int] = field(default_factory=dict)
    delays: Delays = field(default_factory=dict)


def link_under(faults: Iterable[Fault], sender: Machine, receiver: Machine) -> Link:
    return reduce(Link.worsened, (fault.links.get((sender, receiver), Link()) for fault in faults), Link())


def delay_under(faults: Iterable[Fault], server: str, named: Machine) -> float:
    return max((fault.delays.get((server, named), 0) for fault in faults), default=0)


class Conditions:
    def __init__(self, nodes: list[Machine], names: NameServers) -> None:
        self.nodes, self.names = nodes, names
        self.faults: list[Fault] = []
        self.caught_up_s = dict.fromkeys(nodes, 0.0)
        """When each node has had the time to receive what it lacks."""

    def __str__(self) -> str:
        return "; ".join(fault.text for fault in self.faults) or "no fault"

    def allow_for(self, node: Machine, lacking_bytes: int) -> None:
        """Count a node as unhealthy for as long as its slowest link needs for these bytes."""
        mbit = min(link_under(self.faults, other, node).mbit for other in self.nodes)
        if lacking_bytes and mbit < math.inf:
            due_s = time.monotonic() + CATCH_UP_FACTOR * lacking_bytes * 8 / (mbit * 1e6)
            self.caught_up_s[node] = max(self.caught_up_s[node], due_s)

    def _resolves(self, faults: list[Fault], asker: Machine, named: Machine) -> bool:
        first_s, second_s = (delay_under(faults, server, named) for server in SERVERS)
        return min(first_s, MAX_LOOKUP_S + second_s) <= MAX_LOOKUP_S or self.names.has_told(asker, named)

    def has_majority(self, faults: list[Fault], application: Machine, at_s: float = math.inf) -> bool:
        """Whether enough healthy nodes reach each other, and the application can resolve one that can lead them."""
        healthy = [
            node
            for node in self.nodes
            if self.caught_up_s[node] <= at_s and not any(node is each.down or node in each.sync_ms for each in faults)
        ]
        return any(
            self._resolves(faults, application, node)
            and all(self._resolves(faults, node, other) for other in majority if other is not node)
            for majority in itertools.combinations(healthy, len(self.nodes) // 2 + 1)
            if all(link_under(faults, *way).loss <= MAX_LOSS for way in itertools.permutations(majority, 2))
            for node in majority
        )

    def served(self, applications: Iterable[Machine]) -> set[Machine]:
        """The machines to whose clients the rule applies now."""
        faults = list(self.faults)
        unknown = {
            each: {node for node in self.nodes if not self._resolves(faults, each, node)}
            for each in applications
            if self.has_majority(faults, each, time.monotonic())
        }
        leading = {node for node in set().union(*unknown.values()) if node.status().get("writable")}
        return {each for each, nodes in unknown.items() if not leading & nodes}
