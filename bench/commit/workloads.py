"""The workloads. Each runs one round, and raises `ClusterError` for a wrong reply."""

import importlib
import os
import socket
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from bench.commit.systems import FLOOR, NODES, VALKEY, Running, connect
from bench.load import generator
from bench.systems.contract import HOST
from bench.workloads.commands import command
from retinue.errors import ClusterError

REQUESTS, JOBS, LOAD_S = 200, 10, 1.5
"""The size of a round."""

_WAIT = command("WAIT", 1, 0)
_STALE_S = 10.0


class Sample(NamedTuple):
    """The operations of a round, and the time of one."""

    operations: int
    each_s: float
    cpu_each_s: float = 0.0
    """The CPU time of the servers for one, if the workload measures that itself."""


class Workload(NamedTuple):
    """A round, and the systems that can run it."""

    run: Callable[[Running], Sample]
    suits: Callable[[Running], bool] = lambda system: True


def _exchange(connection: socket.socket, request: bytes, lines: int) -> bytes:
    reply = b""
    try:
        connection.sendall(request)
        while reply.count(b"\n") < lines:
            reply += (chunk := connection.recv(4096))
            if not chunk or reply.startswith(b"-") or b"\n-" in reply:
                raise ClusterError(f"The request {request[:40]!r} has failed, with the reply {reply!r}.")
    except OSError as error:
        raise ClusterError(f"The request {request[:40]!r} has got no reply: {error.strerror}.") from None
    return reply


def hset(system: Running) -> str:
    """Write a new value of 100 bytes to the leader and one follower, and return it."""
    value = os.urandom(50).hex()
    request = command("HSET", "hash", "field", value)
    if system.name == VALKEY:
        _exchange(system.client, request + _WAIT, 2)
    else:
        _exchange(system.client, request, 1)
    return value


def _repeat(operation: Callable[[], object]) -> Sample:
    begun_s = time.perf_counter()
    for _ in range(REQUESTS):
        operation()
    return Sample(REQUESTS, (time.perf_counter() - begun_s) / REQUESTS)


def _hsets(system: Running) -> Sample:
    return _repeat(partial(hset, system))


def _gets(system: Running) -> Sample:
    _exchange(system.client, command("SET", "string", "v" * 100), 1)
    return _repeat(partial(_exchange, system.client, command("GET", "string"), 2))


def _follower_reads(system: Running) -> Sample:
    """The time from the request of a write until both followers have returned its value."""
    request = command("HGET", "hash", "field")

    def write_and_read(*followers: socket.socket) -> None:
        value, deadline_s = hset(system).encode(), time.monotonic() + _STALE_S
        for follower in followers:
            while value not in _exchange(follower, request, 2):
                if time.monotonic() > deadline_s:
                    raise ClusterError(f"A follower of {system.name} lacks a write after {_STALE_S:g} s.")

    with connect(system.ports[NODES[1]]) as first, connect(system.ports[NODES[2]]) as second:
        return _repeat(partial(write_and_read, first, second))


def _rq_jobs(system: Running) -> Sample:
    """Enqueue jobs, and then run them in this process."""
    rq = importlib.import_module("rq")
    with importlib.import_module("redis").Redis(HOST, system.port) as connection:
        queue = rq.Queue(connection=connection)
        worker = rq.SimpleWorker([queue], connection=connection)
        worker.subscribe = worker.unsubscribe = lambda: None  # Else the wait for their thread would be measured.
        worker._install_signal_handlers = lambda: None  # RQ would keep Ctrl-C for itself, even after this round.
        begun_s = time.perf_counter()
        jobs = [queue.enqueue(abs, -number) for number in range(JOBS)]
        worker.work(burst=True, logging_level="ERROR")
        taken_s = time.perf_counter() - begun_s
        if jobs[-1].return_value() != JOBS - 1 or queue.failed_job_registry.count:
            raise ClusterError(f"A job on {system.name} has no result, or a wrong one.")
    return Sample(JOBS, taken_s / JOBS)


def generate(program: Path, load: generator.Load, system: Running) -> Sample:
    """Run the load generator."""
    result = generator.run(program, replace(load, server_pids=tuple(system.pids.values())))
    if result.errors or not result.count:
        raise ClusterError(f"The load {load.mode} has failed on {system.name}: {result.errors or 'no reply'}.")
    return Sample(result.all, 1 / result.per_second, result.servers_cpu_us / 1e6)


def _sets(program: Path, connections: int, system: Running) -> Sample:
    mode = "resp-set-wait" if system.name == VALKEY else "resp-set"
    load = generator.Load(mode=mode, port=system.port, connections=connections, seconds=LOAD_S, replicas=1)
    return generate(program, load, system)


def _is_store(system: Running) -> bool:
    return system.name != FLOOR


def _is_direct(system: Running) -> bool:
    return _is_store(system) and "proxy" not in system.ports


def workloads(load_generator: Path) -> dict[str, Workload]:
    """All workloads, by name."""
    return {
        "hset": Workload(_hsets),
        "rq": Workload(_rq_jobs, _is_store),
        "get": Workload(_gets, _is_store),
        "follower-read": Workload(_follower_reads, _is_direct),
        "set-64": Workload(partial(_sets, load_generator, 64), _is_direct),
        "set-256": Workload(partial(_sets, load_generator, 256), _is_direct),
    }
