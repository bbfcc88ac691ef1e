"""Data view benchmark: the time of its requests on a large node, and the longest pause that they cause.

    python bench/data_view.py --keys 1000000

The node is that of `size.py`, with five lists among its strings. The first page builds the ordered index, and the first
request for the longest lists searches the table.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

from bench.harness.probes import longest_pause
from bench.harness.running import at_least, console, new_table, run_command
from bench.load.generator import Load
from bench.load.generator import run as run_load
from bench.size import TIMEOUT_S
from bench.systems.contract import HOST, Tools
from bench.systems.retinue import resp_port
from retinue.cluster.local import Cluster
from retinue.cluster.ports import free_ports
from retinue.errors import EXIT_DONE, ClusterError
from retinue.lab.targets.redis import RedisConnection

PATHS = ("/keyspace", "/previews?limit=50", "/replicas?key=queue0")
REPEATS = 200


async def push_lists(port: int) -> None:
    """Create five lists."""
    with closing(await RedisConnection.dial(HOST, port)) as connection:
        for number in range(5):
            await connection.execute("RPUSH", f"queue{number}", *["job"] * 1000)


def request_ms(cluster: Cluster, path: str, count: int) -> tuple[float, float]:
    """The mean time of so many requests, and the node's CPU time for each."""
    node = cluster.process("leader")
    began_s, cpu_s = time.perf_counter(), sum(node.cpu_times()[:2])
    for _ in range(count):
        cluster.request("leader", "GET", path, timeout_s=TIMEOUT_S).checked()
    return (time.perf_counter() - began_s) * 1000 / count, (sum(node.cpu_times()[:2]) - cpu_s) * 1000 / count


def measure(tools: Tools, keys: int) -> int:
    """Fill a node, and print the times of each route. Raises `ClusterError`."""
    columns = ["first", "its CPU time", "later", "its CPU time", "longest pause"]
    table, pauses_ms = new_table("request", *columns, right=columns), dict[str, float]()
    settings = {"write_quorum": "0", "min_free_bytes": "0", "synchronous": "NORMAL"}
    with Cluster(tools.data / "data-view", free_ports(1), settings) as cluster:
        port = resp_port(cluster)
        load = Load(mode="resp-set", port=port, connections=16, pipeline=64, keys=keys, seconds=TIMEOUT_S, fill=True)
        if errors := run_load(tools.generator, load).errors:
            raise ClusterError(f"The node could not be filled with {keys} keys: {errors}.")
        asyncio.run(push_lists(port))
        for path in PATHS:
            with longest_pause(port, pauses_ms, path):
                times_ms = *request_ms(cluster, path, 1), *request_ms(cluster, path, REPEATS)
            table.add_row(path, *(f"{ms:.1f} ms" for ms in (*times_ms, pauses_ms[path])))
    console().print(table)
    return EXIT_DONE


def main(argv: Sequence[str]) -> int:
    """Run the script, and return its exit code."""
    parser = argparse.ArgumentParser(prog="bench/data_view.py", description="measure the requests of the data view")
    parser.add_argument("--keys", type=at_least(1000), default=1_000_000, help="the number of keys (1000000)")
    keys = parser.parse_args(argv).keys
    return run_command(lambda tools: measure(tools, keys))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
