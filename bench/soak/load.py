"""The load of a soak: a paced thread for each client in `clients.py`, and an RQ worker."""

import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec

from bench.soak.clients import DIRECT, PROXIED, Client, WrongReply
from bench.soak.deployment import Deployment
from bench.systems.proxy_process import own_environment
from retinue.plumbing import processes

FAILOVER_GRACE_S = 2.0
"""A failover may interrupt a request that began so long before it. For so long after it, a node may not know the new
leader yet."""


class Tally(msgspec.Struct):
    """The outcomes of one client's operations."""

    done: int = 0
    interrupted: int = 0
    """The operations of a direct client that have failed during a failover. A wrong reply is always an error."""
    errors: Counter[str] = msgspec.field(default_factory=Counter)


def _run(client: Client, per_second: float, deployment: Deployment, tally: Tally, stopping: threading.Event) -> None:
    """Step a client at its pace, without catching up after a delay. After a failure, start it again."""
    steps, began_s = client(deployment), 0.0
    while not stopping.wait(began_s + 1 / per_second - time.monotonic()):
        began_s = time.monotonic()
        try:
            next(steps)
        except Exception as error:
            steps = client(deployment)
            from_s, until_s = deployment.failover_began_s, deployment.failover_ended_s
            is_in_failover = from_s - FAILOVER_GRACE_S < began_s < until_s + FAILOVER_GRACE_S
            if client in DIRECT and is_in_failover and not isinstance(error, WrongReply):
                tally.interrupted += 1
            else:
                tally.errors[text := f"{type(error).__name__}: {error}"] += 1
                when = "during a failover" if is_in_failover else "with a stable leader"
                print(f"{client.__name__} failed {when}, at load {os.getloadavg()[0]:.0f}: {text}", file=sys.stderr)
        else:
            tally.done += 1


@contextmanager
def running_load(deployment: Deployment) -> Iterator[dict[str, Tally]]:
    """Run all clients during the block, and count their operations by name."""
    worker = [sys.executable, "-m", "rq.cli", "worker"]
    environment = own_environment() | {"RQ_REDIS_URL": deployment.proxy_url}
    deployment.keeper.keep(processes.spawn(worker, environment, deployment.folder / "worker.log"))
    rates, stopping = PROXIED | DIRECT, threading.Event()
    tallies = {client.__name__: Tally() for client in rates}
    threads = [
        threading.Thread(target=_run, args=(client, rate, deployment, tallies[client.__name__], stopping))
        for client, rate in rates.items()
    ]
    for thread in threads:
        thread.start()
    try:
        yield tallies
    finally:
        stopping.set()
        for thread in threads:
            thread.join()
