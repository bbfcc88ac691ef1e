"""Viewer benchmark: the CPU cost per write that subscribers of `GET /events` add at full load.

    python bench/viewers.py                      # six nodes, writes over the Redis protocol and HTTP

Rounds with and without viewers are interleaved, so that other load on the machine affects both alike.
"""

import argparse
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from threading import Thread

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

import msgspec
from rich.console import Console
from rich.progress import track

from bench.harness.running import at_least, console, run_command
from bench.load.generator import Load
from bench.load.generator import run as run_load
from bench.systems.contract import Tools, cpu_seconds
from retinue.cluster.local.cluster import Cluster
from retinue.errors import EXIT_DONE, ClusterError
from retinue.plumbing.ports import free_ports

VIEWERS = (0, 1, 8)
CONNECTIONS = 64
DISCONNECT_S = 0.3
"""Time for the node to notice that the previous round's viewers have disconnected."""


class Cost(msgspec.Struct):
    """The measurements with one number of viewers."""

    cpu_us: list[float] = []
    """CPU time of all nodes per write, for each round."""
    per_second: list[float] = []
    received_kb: list[float] = []
    """kB/s, for each viewer and round."""

    def summary(self, unwatched: Cost) -> str:
        """The medians, and how the cost compares with that of the `unwatched` nodes, round by round."""
        cpu_us, per_second = statistics.median(self.cpu_us), statistics.median(self.per_second)
        text = f"{cpu_us:.0f} µs of CPU a write, {per_second:,.0f} writes/s"
        if self is unwatched:
            return text
        more = [cost / other - 1 for cost, other in zip(self.cpu_us, unwatched.cpu_us, strict=True)]
        low, middle, high = statistics.quantiles(more)
        return (
            f"{text}, {statistics.median(self.received_kb):.0f} kB/s each; "
            f"{middle:+.0%} CPU (half of the rounds: {low:+.0%} to {high:+.0%})"
        )


@contextmanager
def viewer(port: int, sizes: list[int]) -> Iterator[None]:
    """Read the event stream in a thread, and append the number of bytes received to `sizes` at the end."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=10)) as connection:
        connection.request("GET", "/events")
        response = connection.getresponse()
        if response.status != 200:
            raise ClusterError(f"GET /events returned {response.status}.")
        sock = connection.sock
        seen = [0]

        def read() -> None:
            with suppress(ConnectionResetError):
                while chunk := sock.recv(1 << 16):
                    seen[0] += len(chunk)

        thread = Thread(target=read, daemon=True)
        thread.start()
        try:
            yield
        finally:
            sock.shutdown(2)
            thread.join()
            sizes.append(seen[0])


def measure(tools: Tools, mode: str, seconds: float, rounds: int) -> dict[int, Cost]:
    """The cost by number of viewers. Raises `ClusterError`."""
    costs = {count: Cost() for count in VIEWERS}
    with Cluster(tools.data / f"viewers-{mode}", free_ports(6), {"min_free_bytes": "0"}) as cluster:
        resp_port = cluster.request("leader", "GET", "/config").checked().json()["resp_port"]
        port = resp_port if mode == "resp-set" else cluster.ports[0]
        load = Load(mode=mode, port=port, connections=CONNECTIONS, seconds=seconds, warm_up=0.0)
        run_load(tools.generator, load)
        order = [count for _ in range(rounds) for count in VIEWERS]
        for count in track(order, mode, console=Console(stderr=True), transient=True):
            sizes: list[int] = []
            time.sleep(DISCONNECT_S)
            with ExitStack() as stack:
                for _ in range(count):
                    stack.enter_context(viewer(cluster.ports[0], sizes))
                before_s = _cpu_of_all(cluster)
                result = run_load(tools.generator, load)
                if result.errors or not result.count:
                    raise ClusterError(f"Writes failed: {result.errors or 'no response'}.")
                costs[count].cpu_us.append((_cpu_of_all(cluster) - before_s) / result.all * 1e6)
                costs[count].per_second.append(result.per_second)
            costs[count].received_kb += [size / seconds / 1000 for size in sizes]
    return costs


def _cpu_of_all(cluster: Cluster) -> float:
    return sum(cpu_seconds(cluster.process(name).pid) for name in cluster.names)


def main(argv: Sequence[str]) -> int:
    """Run the script, and return its exit code."""
    parser = argparse.ArgumentParser(prog="bench/viewers.py", description="measure the cost of live page viewers")
    parser.add_argument("--seconds", type=at_least(0.2), default=1.0, help="seconds of each measurement (1)")
    parser.add_argument("--rounds", type=at_least(2), default=12, help="measurements of each kind (12)")
    arguments = parser.parse_args(argv)

    def body(tools: Tools) -> int:
        for mode in ("resp-set", "http-put"):
            costs = measure(tools, mode, arguments.seconds, arguments.rounds)
            for count, cost in costs.items():
                console().print(f"{mode}, {count} viewers: {cost.summary(costs[0])}")
        return EXIT_DONE

    return run_command(body)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
