"""Concurrent clients of the proxy see one Valkey that never fails, while leaders are killed, frozen and stopped.

A seed decides the requests and the fault, but not the timing. So a failure leaves all histories and logs in a file.
"""

import os
import random
import time
from contextlib import ExitStack, closing

import pytest

from tests.forking.spawning import ForkServers, can_fork
from tests.selection import IS_LONG, campaign_seeds
from tests.server.proxy.serving import Proxied
from tests.server.resp.test_differential import valkey_port  # noqa: F401 - a fixture
from tests.system.proxy.clients import Clients
from tests.system.proxy.faults import FAULTS
from tests.system.proxy.history import shown
from tests.system.proxy.ordering import check

SEEDS_PER_CASE = 25


@pytest.fixture(scope="module", autouse=True)
def _forked_nodes():
    """Fork the nodes in a campaign too. Most seeds restart one, and its imports would be much of their cost."""
    with ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
        if IS_LONG and can_fork():
            patch.setattr(os, "posix_spawn", stack.enter_context(closing(ForkServers())).posix_spawn)
        yield


def run_with_fault(cluster, clients, seed):
    fault, leader = FAULTS[seed % len(FAULTS)], cluster.wait_for_leader()
    with clients.running():
        clients.wait_for_pipelines(random.Random(seed).randint(1, 8))
        print(f"seed {seed}: {fault.__name__} of {leader.name} at {time.monotonic():.4f}")
        with fault(leader, [node for node in cluster.nodes if node is not leader]):
            clients.wait_for_next_leader()
        print(f"seed {seed}: a write has succeeded at {time.monotonic():.4f}")
        clients.wait_for_pipelines(6)
    leader.start()
    cluster.wait_for_replication()


def evidence(cluster, histories):
    steps = sorted(
        ((step, each.name) for each in histories for step in each.steps), key=lambda pair: pair[0].answered_s
    )
    lines = [f"{name} {step}" for step, name in steps]
    lines += [f"{each.name} received {shown(each.messages)}" for each in histories if each.messages]
    lines += [f"The log of {node.name}:\n{node.log(50)}" for node in cluster.nodes]
    return "\n".join([*lines, f"The log of the proxy:\n{cluster.proxy_log(50)}"])


def compare(proxied, oracle_port, seed, folder):
    with Clients(proxied, seed) as clients:
        try:
            run_with_fault(proxied.cluster, clients, seed)
            states = check(oracle_port, clients.histories)
        except Exception as failure:
            file = folder / f"seed-{seed}.txt"
            file.write_text(evidence(proxied.cluster, clients.histories))
            failure.add_note(f"The proxy's log ends with:\n{proxied.cluster.proxy_log(5)}")
            failure.add_note(f"Seed {seed} has failed. Its histories and logs are in {file}.")
            raise
    print(f"seed {seed}: {sum(len(each.steps) for each in clients.histories)} steps, {states} states searched")


@pytest.mark.timeout(900)
@pytest.mark.parametrize("seeds", [range(3), range(3, 5), *campaign_seeds(100, 500, SEEDS_PER_CASE)], ids=str)
def test_the_clients_could_have_seen_the_same_on_one_valkey(valkey_port, tmp_path, seeds):  # noqa: F811
    is_secured = seeds[0] % 8 == 3
    with Proxied(failover_ms=700, tls=is_secured, require_token=is_secured) as proxied:
        for seed in seeds:
            compare(proxied, valkey_port, seed, tmp_path)
