"""Memory benchmark (goal 12): a node's memory per key and its restart time, with a million keys.

    python bench/memory.py --keys 1000000

A cluster that syncs to disk is filled with 16-byte keys and 100-byte values. Memory is the resident set of a node's
process minus that of the empty node. The leader is then restarted, and counts as serving once it leads, accepts writes
and returns the data.
"""

import argparse
import sys
import time
from collections.abc import Sequence
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

import msgspec

from bench.comparison.rounds import Plan
from bench.harness.results import Outcome, at_most
from bench.harness.running import at_least, console, new_table, run_command
from bench.load.generator import Load
from bench.load.generator import run as run_load
from bench.systems.contract import Tools
from bench.systems.retinue import resp_port
from retinue.cluster.local.cluster import Cluster
from retinue.errors import EXIT_DONE, ClusterError, RetinueError
from retinue.plumbing.ports import free_ports

KEYS = 1_000_000
BYTES_PER_KEY, RESTART_S = 300, 1.5
_FILL_TIMEOUT_S = 600.0
_SERVING_TIMEOUT_S = 120.0


class Measured(msgspec.Struct, kw_only=True):
    """The result of one run. All sizes are per key."""

    keys: int
    leader_bytes: float
    follower_bytes: float
    """The maximum over the followers."""
    restarted_bytes: float
    """The leader after its restart."""
    restart_s: float
    """The time until the restarted leader served."""
    fill_s: float
    disk_bytes: float


def measure(tools: Tools, keys: int) -> Measured:
    """Fill a cluster with this many keys, and restart its leader. Raises `ClusterError`."""
    # Without elections: the restarted node would follow another leader for two seconds first.
    settings = {"write_quorum": "3", "min_free_bytes": "0", "failover_ms": "0"}
    cluster = Cluster(tools.data / f"memory-{keys}", free_ports(6), settings)
    with cluster:
        empty = {name: resident_bytes(cluster, name) for name in cluster.names}
        fill_s = fill(tools, cluster, keys)
        _wait_until_replicated(cluster)
        grown = {name: (resident_bytes(cluster, name) - empty[name]) / keys for name in cluster.names}
        disk = sum(file.stat().st_size for file in cluster.node_dir("leader").rglob("*") if file.is_file()) / keys
        cluster.stop(["leader"])
        begun_s = time.monotonic()
        cluster.launch(["leader"])
        _wait_until_serving(cluster, keys)
        restart_s = time.monotonic() - begun_s
        return Measured(
            keys=keys,
            leader_bytes=grown["leader"],
            follower_bytes=max(grown[name] for name in cluster.names[1:]),
            restarted_bytes=(resident_bytes(cluster, "leader") - empty["leader"]) / keys,
            restart_s=restart_s,
            fill_s=fill_s,
            disk_bytes=disk,
        )


def resident_bytes(cluster: Cluster, name: str) -> int:
    """The resident set size of a node's process."""
    return int(cluster.process(name).memory_info().rss)


def fill(tools: Tools, cluster: Cluster, keys: int, value_bytes: int = 100) -> float:
    """Write each key once over the Redis protocol, and return the duration in seconds."""
    load = Load(
        mode="resp-set",
        port=resp_port(cluster),
        connections=16,
        pipeline=16,
        keys=keys,
        value_bytes=value_bytes,
        seconds=_FILL_TIMEOUT_S,
        fill=True,
    )
    result = run_load(tools.generator, load)
    if result.errors:
        raise ClusterError(f"The cluster could not be filled with {keys} keys: {result.errors}.")
    return result.seconds


def _wait_until_replicated(cluster: Cluster) -> None:
    """Wait until every follower holds what the leader holds."""
    deadline_s = time.monotonic() + _SERVING_TIMEOUT_S
    while True:
        versions = {
            str(cluster.request(name, "GET", "/kv?limit=1").checked().json()["version"]) for name in cluster.names
        }
        if len(versions) == 1:
            return
        if time.monotonic() > deadline_s:
            raise ClusterError(f"The followers did not catch up within {_SERVING_TIMEOUT_S:.0f} s.")
        time.sleep(0.2)


def _wait_until_serving(cluster: Cluster, keys: int) -> None:
    """Wait until the leader accepts a write and returns the last key that was written."""
    deadline_s = time.monotonic() + _SERVING_TIMEOUT_S
    while True:
        try:
            cluster.request("leader", "PUT", "/kv/after", {"value": "the restart"}, 1.0).checked()
            cluster.request("leader", "GET", f"/kv/key:{keys - 1:012d}").checked()
            return
        except RetinueError as error:
            if time.monotonic() > deadline_s:
                raise ClusterError(f"The leader did not serve again: {error.detail}") from None
        time.sleep(0.02)


def outcomes(tools: Tools, plan: Plan) -> list[Outcome]:
    """The rows of goal 12 in the table of goals; one measurement, whatever the number of rounds."""
    result = measure(tools, KEYS)
    worst = max(result.leader_bytes, result.follower_bytes, result.restarted_bytes)
    bytes_of = f"leader {result.leader_bytes:.0f}, follower {result.follower_bytes:.0f}, "
    return [
        at_most(
            12,
            "memory of a node per key, 1 M keys",
            worst,
            BYTES_PER_KEY,
            goal=f"<= {BYTES_PER_KEY} B",
            ours=f"{worst:.0f} B",
            note=f"{bytes_of}restarted {result.restarted_bytes:.0f} B",
        ),
        at_most(
            12,
            "restart of the leader until it serves, 1 M keys",
            result.restart_s,
            RESTART_S,
            goal=f"<= {RESTART_S:g} s",
            ours=f"{result.restart_s:.1f} s",
        ),
    ]


def main(argv: Sequence[str]) -> int:
    """Run the script, and return its exit code."""
    parser = argparse.ArgumentParser(prog="bench/memory.py", description="measure memory per key and restart time")
    parser.add_argument("--keys", type=at_least(1000), default=KEYS, help=f"how many keys, at least 1000 ({KEYS})")
    arguments = parser.parse_args(argv)

    def body(tools: Tools) -> int:
        _show(measure(tools, arguments.keys))
        return EXIT_DONE

    return run_command(body)


def _show(result: Measured) -> None:
    table = new_table("what", "measured", "wanted", right=("measured", "wanted"))
    table.add_row("filling", f"{result.fill_s:.1f} s, {result.keys / result.fill_s:,.0f} keys/s", "")
    table.add_row("memory of the leader per key", f"{result.leader_bytes:.0f} B", f"<= {BYTES_PER_KEY} B")
    table.add_row("memory of a follower per key", f"{result.follower_bytes:.0f} B", f"<= {BYTES_PER_KEY} B")
    table.add_row("memory of the restarted leader per key", f"{result.restarted_bytes:.0f} B", f"<= {BYTES_PER_KEY} B")
    table.add_row("disk of the leader per key", f"{result.disk_bytes:.0f} B", "")
    table.add_row("restart of the leader until it serves", f"{result.restart_s:.1f} s", f"<= {RESTART_S:g} s")
    console().print(f"{result.keys:,} keys of 16 B, values of 100 B")
    console().print(table)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
