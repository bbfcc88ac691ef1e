"""No message that a link has decoded stops a node: assertions are about the node's own state.

A forged message may still cost data, because the protocol assumes that nodes do not lie. `tests/fuzz` has the decoder.
"""

import random
from itertools import count
from typing import get_args

import msgspec
import pytest

from retinue.core import messages
from retinue.core.entries import Configuration, Entry, Kind, Location, Slice
from retinue.core.events import Injected, MembersRequested, Received
from retinue.core.replica import Limits
from tests.core.cluster import Cluster
from tests.core.parts import F1, L, write
from tests.selection import campaign_seeds

STEPS = 150
LIMITS = Limits(failover_ms=1000, retention=4, log_bytes=100, window=8, catch_up_batch=2)


class Forger:
    """Uses a cluster in the ordinary ways, and in between sends it messages that are nearly right."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        followers = self.random.choice([1, 2, 3])
        self.cluster = Cluster(followers, self.random.randint(0, followers), LIMITS)
        self.call_ids = count(1)
        self.received = set()

    def act(self):
        actions = [self.forge] * 8 + [self.write] * 4 + [self.wait] * 3
        actions += [self.hold, self.cluster.release, self.promote, self.configure, self.restart, self.inject]
        actions += [self.remove_member]
        self.random.choice(actions)()

    def name(self):
        return self.random.choice(self.cluster.names)

    def leader(self):
        return next((name for name, node in self.cluster.nodes.items() if node.leadership), self.name())

    # --- ordinary use ---

    def write(self):
        request_id, acks = self.random.choice(["", "a", "b"]), self.random.choice([None, None, 0, 1, 3])
        deadline = self.cluster.now + 500
        request = write(next(self.call_ids), request_id=request_id, acks=acks, deadline=deadline)
        self.cluster.propose(request, to=self.leader())

    def inject(self):
        node = self.cluster[self.name()]
        self.cluster.handle(node.name, Injected(next(self.call_ids), change=write(0).change, version=self.number(node)))

    def wait(self):
        self.cluster.advance(self.random.choice([50, 250]), times=3)

    def hold(self):
        kind, receiver = (
            self.random.choice([messages.Ack, messages.Append, messages.Promise, messages.Fetch]),
            self.name(),
        )
        self.cluster.hold(lambda sender, to, message: isinstance(message, kind) and receiver in (sender, to))

    def promote(self):
        self.cluster.promote(self.name(), next(self.call_ids), accept_loss=self.random.random() < 0.3, within=500)

    def configure(self):
        write_quorum = self.random.randrange(len(self.cluster.names))
        self.cluster.configure(next(self.call_ids), write_quorum, within=500, to=self.leader())

    def remove_member(self):
        founders = {name: Location(name, name) for name in self.cluster.names}
        self.cluster.handle(self.leader(), MembersRequested(next(self.call_ids), self.name(), None, 0, founders, 500))
        self.cluster.run()

    def restart(self):
        (self.cluster.replace if self.random.random() < 0.3 else self.cluster.restart)(self.name())

    # --- forgeries ---

    def forge(self):
        node = self.cluster[self.name()]
        kind = self.random.choice(get_args(messages.Message))
        message = kind(*[self.field(node, field.name, field.type) for field in msgspec.structs.fields(kind)])
        sender = self.random.choice([name for name in self.cluster.names if name != node.name])
        self.received.add((node.role, kind))
        self.cluster.handle(node.name, Received(sender, message))
        self.cluster.run()

    def number(self, node):
        near = self.random.choice([0, node.log.trusted, node.log.last])
        return max(0, near + self.random.choice([-1, 0, 0, 1, 2]))

    def epoch(self, node):
        return max(0, node.promised + self.random.choice([-1, 0, 0, 0, 0, 1, 2]))

    def configuration(self):
        members = {self.name(): f"{self.name()}.1" for _ in range(self.random.randrange(2))}
        return Configuration(self.random.randrange(len(self.cluster.names) + 1), members)

    def entry(self, node):
        if self.random.random() < 0.2:
            return Entry(
                self.number(node), self.epoch(node), Kind.CONFIG, "", msgspec.json.encode(self.configuration())
            )
        kind = self.random.choice([Kind.PUT, Kind.DELETE, Kind.NOOP, Kind.FLUSH])
        return Entry(self.number(node), self.epoch(node), kind, "k", request_id=self.random.choice(["", "a"]))

    def field(self, node, name, annotation):
        several = range(self.random.randrange(3))
        match name:
            case "epoch" | "promised":
                return self.epoch(node)
            case "epochs":
                return {self.epoch(node): self.number(node) for _ in several}
            case "entries":
                return [self.entry(node) for _ in several]
            case "versions":
                return [self.number(node) for _ in several]
            case "configuration" | "roster":
                return self.configuration()
            case "chain":
                return self.random.choice([node.log.chain, node.log.chain, 1])
            case "round":
                return self.random.choice([node.election.round, 1, messages.PROBE_ROUNDS + 1])
            case "founders" | "write_quorum":
                return self.random.randrange(5)
            case "cluster_id":
                return self.random.choice(["c", "c", "c", "", "other"])
            case "node_id" | "first_node_id":
                return self.cluster[self.name()].node_id
            case "mode":
                return self.random.choice(["", "promote"])
            case "slices":
                return [Slice()]
        return self.random.random() < 0.5 if annotation is bool else self.number(node)


@pytest.mark.main
@pytest.mark.parametrize("seeds", [range(100), *campaign_seeds(100, 20_000, 1000)], ids=str)
def test_no_message_stops_a_node(seeds):
    received = set()
    for seed in seeds:
        forger = Forger(seed)
        for _ in range(STEPS):
            forger.act()
        received |= forger.received
    assert len(received) == 3 * len(get_args(messages.Message)), "each role has received each kind of message"


def test_a_leader_whose_number_of_founders_is_corrected_steps_down():
    cluster = Cluster(1, 1)
    cluster.restart(L)
    seal = messages.RosterSeal(1, "c", "", False, 1, founders=4)
    cluster.handle(L, Received(F1, seal))
    assert (cluster[L].nodes, cluster[L].role) == (4, "follower")
