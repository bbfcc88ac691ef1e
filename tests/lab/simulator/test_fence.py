"""Schedules of circuits that seeds miss. In them, another write nearly always hides a fence that commits nothing."""

import math

import pytest

from retinue.core.events import PromoteRequested
from retinue.core.replica import Limits
from retinue.lab.simulator.circuit_links import SimulatedLink
from retinue.lab.simulator.cluster import Setup, SimulatedCluster
from retinue.lab.simulator.collection_model import value_of
from retinue.lab.simulator.mutants import MUTANTS
from retinue.lab.simulator.network import NetworkFaults
from retinue.server.proxy.circuit import Circuit
from retinue.server.resp.protocol.frames import request
from tests.core.parts import F1, F2, L


class Client:
    """The ports of a circuit whose links neither wait nor fail."""

    cursor = now_ms = links = 0

    def __init__(self, name, cluster):
        self.replies, self.cluster, self.circuit = [], cluster, Circuit(name, self)

    def connect(self, name):
        self.links += 1
        self.node, number = self.cluster.nodes[name], self.links

        def to_proxy(data):
            if data and number == self.links:
                self.circuit.receive(data)

        self.link = SimulatedLink(self.node, self.circuit.id, number, to_proxy)
        self.circuit.lose_link()
        self.circuit.opened()
        wait(self.cluster)

    def send(self, text):
        self.circuit.waiting.add(text.split(), request(*text.split()), self.circuit.arrival)
        self.circuit.advance()
        wait(self.cluster)

    def send_to_leader(self, data):
        self.node.deliver(lambda _: self.link.end.receive(data))

    def send_to_client(self, *chunks):
        self.replies += b"".join(chunks).split()


def wait(cluster, duration_ms=100):
    cluster.time.run_until(cluster.time.now_ms + duration_ms)


def promote(cluster, name):
    cluster.nodes[name].deliver(PromoteRequested(cluster.calls.new_call_id(), False, math.inf))
    wait(cluster, 3000)
    assert cluster.nodes[name].serving


def start_cluster(mutant=object):
    limits = Limits(heartbeat_ms=40.0, failover_ms=0.0)
    setup = Setup(
        members=(L, F1, F2), write_quorum=1, limits=limits, tick_ms=10.0, range_bytes=1000, commit_ms=(0.1, 0.2)
    )
    cluster = SimulatedCluster(setup, 0, NetworkFaults(), mutant=mutant)
    for name in cluster.nodes:
        cluster.start(name)
    wait(cluster, 1000)
    return cluster


def test_no_pop_blocks_after_the_end_of_the_input():
    worker = Client(b"worker", start_cluster())
    worker.connect(L)
    worker.send(b"BLPOP jobs 60")
    worker.circuit.end_input()
    worker.send(b"BLPOP jobs 60")
    assert worker.replies == [b"_", b"_"]


@pytest.mark.parametrize(("mutant", "is_lost"), [(object, False), (MUTANTS["fence-commits-nothing"].part, True)])
def test_a_pop_that_was_answered_with_null_does_not_come_back_under_a_later_leader(mutant, is_lost):
    cluster = start_cluster(mutant)
    producer, worker = Client(b"producer", cluster), Client(b"worker", cluster)
    for client in producer, worker:
        client.connect(L)
    producer.send(b"RPUSH other 1")
    worker.send(b"BLPOP jobs 0.5")
    cluster.isolate(L)
    producer.send(b"RPUSH jobs job")  # Only the leader has the entry with this push and the pop.
    cluster.kill(L)

    promote(cluster, F1)
    worker.connect(F1)
    wait(cluster, 1000)
    assert worker.replies == [b"_"]
    cluster.kill(F1)

    cluster.heal(L)
    cluster.start(L)
    promote(cluster, L)
    for client in worker, producer:
        client.connect(L)
    wait(cluster, 20_000)
    assert producer.replies == [b"1", b"1"]
    assert (value_of(cluster.nodes[L].replica.read_committed("jobs")) is None) == is_lost


def test_a_pop_that_its_client_gives_up_is_answered_only_when_its_job_is_back():
    cluster = start_cluster()
    worker, replica = Client(b"worker", cluster), cluster.nodes[L].replica
    worker.connect(L)
    worker.send(b"RPUSH jobs job")
    words = [b"BLPOP", b"jobs", b"60"]
    worker.circuit.waiting.add(words, request(*words), worker.circuit.arrival)
    worker.circuit.advance()
    while not replica.log.has_pop_receipts:
        wait(cluster, 0.01)
    worker.circuit.end_input()
    while worker.circuit.has_requests:
        wait(cluster, 0.01)
    assert worker.replies == [b"1", b"_"]
    assert replica.read_committed("jobs") is not None


def test_a_subscription_after_a_reply_arrives_after_the_messages_of_that_entry():
    """Nothing delivers the message here, as if the leader died between the reply and the delivery."""
    client = Client(b"client", start_cluster())
    client.connect(L)
    client.send(b"PUBLISH news hello")
    assert client.circuit.arrival.cursor == client.node.replica.log.trusted > client.link.delivered_version
