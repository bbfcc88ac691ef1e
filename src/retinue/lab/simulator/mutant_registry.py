"""The mutant registry and its decorator. `mutants.py` fills it: import `MUTANTS` from there."""

import random
import re
from collections.abc import Callable

import msgspec

from retinue.core.commit_order import CommitOrder
from retinue.core.election import Election
from retinue.core.follower import Follower
from retinue.core.keyspace.table import Table
from retinue.core.leader import Leadership
from retinue.core.lease import Lease
from retinue.core.log import Log
from retinue.core.long_steps import LongSteps
from retinue.core.member_changes import MemberChanges
from retinue.core.membership import Membership
from retinue.core.reconfiguration import Reconfiguration
from retinue.core.replica import Replica
from retinue.core.takeover import Merge, Takeover
from retinue.core.transfer import LeadershipTransfer
from retinue.lab.simulator.faults import SeedPlan, draw_plan
from retinue.lab.simulator.simulation import Simulation
from retinue.node.writes.admission import Admission
from retinue.node.writes.batch import Batch
from retinue.node.writes.circuits import Circuits, LeaderCircuit
from retinue.node.writes.conflicts import KeyConflicts
from retinue.node.writes.executor import Executor
from retinue.node.writes.messages import MessageLog
from retinue.node.writes.passes import PassRunner
from retinue.node.writes.pop_receipts import PopReceipts
from retinue.node.writes.queue import WriteQueue
from retinue.node.writes.waiters import Waiters
from retinue.server.proxy.circuit import Circuit as ProxyCircuit
from retinue.server.proxy.rounds import Rounds


class Mutant(msgspec.Struct, frozen=True):
    """A part of the simulation with one rule removed."""

    breaks: str
    """The rule that the mutant breaks, as a sentence."""
    part: type
    """The class that breaks the rule, and replaces a part of the simulation."""
    draw: Callable[[random.Random], SeedPlan]
    """Draws the kind of plan that exposes the mutant best."""

    def simulation(self, seed: int, tracing: bool = False) -> Simulation:
        """The simulation of one seed with this mutant."""
        return Simulation(seed, mutant=self.part, tracing=tracing, plan=self.draw(random.Random(f"plan {seed}")))


MUTANTS: dict[str, Mutant] = {}
"""Every mutant by its name on the command line."""

_OWNERS: dict[type, tuple[type, str]] = {
    Merge: (Takeover, "merge_class"),
    Reconfiguration: (Leadership, "reconfiguration_class"),
    MemberChanges: (Reconfiguration, "member_changes_class"),
    Membership: (Replica, "membership_class"),
    Takeover: (Replica, "takeover_class"),
    Leadership: (Replica, "leadership_class"),
    Follower: (Replica, "follower_class"),
    Election: (Replica, "election_class"),
    LongSteps: (Replica, "long_steps_class"),
    CommitOrder: (Leadership, "commit_order_class"),
    LeadershipTransfer: (Leadership, "transfer_class"),
    Lease: (Leadership, "lease_class"),
    Log: (Replica, "log_class"),
    Table: (Log, "table_class"),
    PopReceipts: (Executor, "pop_receipts_class"),
    Waiters: (Executor, "waiters_class"),
    WriteQueue: (Executor, "queue_class"),
    KeyConflicts: (Executor, "conflicts_class"),
    Admission: (Executor, "admission_class"),
    PassRunner: (Executor, "runner_class"),
    Batch: (WriteQueue, "batch_class"),
    Circuits: (Executor, "circuits_class"),
    LeaderCircuit: (Circuits, "circuit_class"),
    MessageLog: (Executor, "messages_class"),
    Rounds: (ProxyCircuit, "rounds_class"),
}
"""For each class that is a part of a replica, an executor or a proxy: the class that owns it, and the attribute.

The owner names the part's class in that attribute, so a subclass of the owner can put a mutant there.
"""


def mutant[Part: type](breaks: str, draw: Callable[[random.Random], SeedPlan] = draw_plan) -> Callable[[Part], Part]:
    """Register a class as a mutant."""

    def register(part: Part) -> Part:
        name = re.sub(r"(?<=[a-z])(?=[A-Z])", "-", part.__name__.lstrip("_")).lower()
        MUTANTS[name] = Mutant(breaks, _whole(part), draw)
        return part

    return register


def _whole(part: type) -> type:
    """The class that a simulation must use to get the mutant `part`.

    For a part in `_OWNERS`, it is a new subclass of the outermost owner, such as a replica, that uses the mutant.
    """
    for base, (owner, attribute) in _OWNERS.items():
        if issubclass(part, base):
            return _whole(type(f"Mutant{owner.__name__}", (owner,), {attribute: part}))
    return part
