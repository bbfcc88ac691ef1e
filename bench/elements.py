"""Collections benchmark: the cost of a command by size, the memory of an element, and the longest pauses.

    python bench/elements.py --elements 1000000

One node that logs to disk without syncing each write, with 32-byte elements. The cost is its CPU time, in pipelines of
ten commands on one key, the two sizes in turn. Memory is the growth of its resident set, less the elements' own bytes.
A pause is the longest wait of a client that sends `PING` every 2 ms; commands have 10,000 elements.
"""

from __future__ import annotations

import argparse
import random
import socket
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

from bench.harness.probes import longest_pause, memory_bytes
from bench.harness.running import at_least, console, new_table, run_command
from bench.systems.contract import HOST, Tools
from bench.systems.retinue import resp_port
from bench.workloads.commands import command
from retinue.cluster.local import Cluster
from retinue.cluster.ports import free_ports
from retinue.errors import EXIT_DONE, ClusterError

SIZES, PIPELINE, ROUNDS = (10, 100_000), 10, 300
ELEMENT_BYTES = 32
CHANGES = 10_000
"""The elements of a large command."""

Words = Callable[[int], tuple[object, ...]]

TYPES: dict[str, tuple[str, Words, tuple[object, ...], tuple[object, ...]]] = {
    "list": ("LPUSH", lambda number: (f"{number:032}",), ("LRANGE", 0, -1), ("RPOP", CHANGES)),
    "hash": ("HSET", lambda number: (f"{number:016}", f"{random.getrandbits(48):016}"), ("HGETALL",), ()),
    "set": ("SADD", lambda number: (f"{number:032}",), ("SMEMBERS",), ("SPOP", CHANGES)),
    "zset": ("ZADD", lambda number: (random.random(), f"{number:032}"), ("ZRANGE", 0, -1), ("ZPOPMIN", CHANGES)),
}
"""The command that adds and its words for an element, and the commands that read all and that remove many."""


class Server:
    """A node, with one connection."""

    def __init__(self, cluster: Cluster, connection: socket.socket) -> None:
        self.port, self.pid = resp_port(cluster), cluster.process("leader").pid
        self._connection = connection

    def send(self, requests: bytes) -> None:
        """Send requests, and discard their replies. Raises `ClusterError` if one fails."""
        self._connection.sendall(requests + command("PING"))
        received = b"\r\n"
        while not received.endswith(b"+PONG\r\n"):
            received = received[-8:] + self._connection.recv(1 << 20)
            if (at := received.find(b"\r\n-")) >= 0:
                raise ClusterError(f"{requests[:40]!r} has failed: {received[at + 2 : at + 200]!r}")

    def cpu_us(self) -> float:
        """The CPU time of the node's event loop so far."""
        return int(Path(f"/proc/{self.pid}/schedstat").read_text().split()[0]) / 1000


@contextmanager
def started(folder: Path) -> Iterator[Server]:
    """Run an empty node."""
    settings = {"write_quorum": "0", "min_free_bytes": "0", "failover_ms": "0", "synchronous": "NORMAL"}
    with (
        Cluster(folder, free_ports(1), settings) as cluster,
        socket.create_connection((HOST, resp_port(cluster))) as connection,
    ):
        yield Server(cluster, connection)


def adding(type_: str, key: str, numbers: Iterable[int]) -> bytes:
    """The request that adds or changes these elements."""
    name, words = TYPES[type_][:2]
    return command(name, key, *(word for number in numbers for word in words(number)))


def fill(server: Server, type_: str, key: str, count: int) -> None:
    """Add so many elements."""
    for first in range(0, count, CHANGES):
        server.send(adding(type_, key, range(first, min(first + CHANGES, count))))


def show_costs(server: Server) -> None:
    """Print the CPU time of four commands at both sizes."""
    spent_us: Counter[tuple[str, int]] = Counter()
    kinds = {"LPUSH": "list", "RPOP": "list", "HSET": "hash", "ZADD": "zset"}
    for size in SIZES:
        for type_ in dict.fromkeys(kinds.values()):
            fill(server, type_, f"{type_}:{size}", size)
    for size in SIZES * ROUNDS:
        for name, type_ in kinds.items():
            key, numbers = f"{type_}:{size}", random.sample(range(size), PIPELINE)
            requests = b"".join([command(name, key) if name == "RPOP" else adding(type_, key, [n]) for n in numbers])
            before_us = server.cpu_us()
            server.send(requests)
            spent_us[name, size] += round(server.cpu_us() - before_us)
    columns = [*(f"CPU at {size:,}" for size in SIZES), "ratio"]
    table = new_table("command", *columns, right=columns)
    for name in kinds:
        small_us, large_us = [spent_us[name, size] / (ROUNDS * PIPELINE) for size in SIZES]
        table.add_row(name, f"{small_us:.0f} µs", f"{large_us:.0f} µs", f"{large_us / small_us:.2f}")
    console().print(table)


def measure_large(server: Server, type_: str, count: int) -> list[str]:
    """The memory of an element, and the pauses while filling, reading all, changing many, and deleting."""
    pauses_ms: dict[str, float] = {}
    read, remove = TYPES[type_][2:]
    change = adding(type_, "k", random.sample(range(count), CHANGES))
    empty_bytes = memory_bytes(server.pid)
    with longest_pause(server.port, pauses_ms, "fill"):
        fill(server, type_, "k", count)
    element_bytes = (memory_bytes(server.pid) - empty_bytes) / count - ELEMENT_BYTES
    phases = {
        "read": command(read[0], "k", *read[1:]),
        "change": (command(remove[0], "k", *remove[1:]) if remove else b"") + change,
        "delete": command("DEL", "k") + command("BLPOP", "k", 1),
    }
    for phase, requests in phases.items():
        with longest_pause(server.port, pauses_ms, phase):
            server.send(requests)
    return [f"{element_bytes:.0f} B", *(f"{pause_ms:.0f} ms" for pause_ms in pauses_ms.values())]


def main(argv: Sequence[str]) -> int:
    """Run the script, and return its exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--elements", type=at_least(CHANGES), default=1_000_000, help="for memory and pauses")
    count = parser.parse_args(argv).elements

    def body(tools: Tools) -> int:
        with started(tools.data / "costs") as server:
            show_costs(server)
        columns = ["memory an element", "pause, fill", "read all", "change", "delete"]
        table = new_table("type", *columns, right=columns)
        for type_ in TYPES:
            with started(tools.data / type_) as server:
                table.add_row(type_, *measure_large(server, type_, count))
        console().print(table)
        return EXIT_DONE

    return run_command(body)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
