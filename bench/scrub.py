"""What the scrub costs on an idle node, and how long healing from memory takes.

    python bench/scrub.py --keys 1000000

One synced node has 16-byte keys and 100-byte values, and scrubs without a pause between its passes. It then idles for
as long without the scrub. At last its database is deleted, while a client sends `PING` every 2 ms.
"""

import argparse
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

from bench.harness.probes import longest_pause
from bench.harness.running import at_least, console, run_command
from bench.load.generator import Load
from bench.load.generator import run as run_load
from bench.size import TIMEOUT_S
from bench.systems.contract import Tools
from bench.systems.retinue import resp_port
from retinue.cluster.local.cluster import Cluster
from retinue.errors import EXIT_DONE, ClusterError
from retinue.plumbing.ports import free_ports

POLL_S = 5.0


def cpu_s(cluster: Cluster) -> float:
    """The CPU time that the node has used."""
    times = cluster.process("leader").cpu_times()
    return times.user + times.system


def wait_for(cluster: Cluster, condition: Callable[[dict[str, Any]], object], poll_s: float) -> float:
    """Wait for a condition on the node's status, and return the seconds taken. Raises `ClusterError` on timeout."""
    began_s = time.monotonic()
    while not condition(cluster.request("leader", "GET", "/status").json()):
        if time.monotonic() > began_s + TIMEOUT_S:
            raise ClusterError(f"The node has not finished within {TIMEOUT_S:.0f} s.")
        time.sleep(poll_s)
    return time.monotonic() - began_s


def measure(tools: Tools, keys: int) -> int:
    """Print the figures, and return the exit code."""
    with Cluster(tools.data / "scrub", free_ports(1), {"write_quorum": "0", "scrub_interval_s": "0.01"}) as cluster:
        port, pauses_ms = resp_port(cluster), dict[str, float]()
        load = Load(mode="resp-set", port=port, connections=16, pipeline=64, keys=keys, seconds=TIMEOUT_S, fill=True)
        if errors := run_load(tools.generator, load).errors:
            raise ClusterError(f"The node could not be filled with {keys} keys: {errors}.")
        cluster.restart("leader")
        before_s = cpu_s(cluster)
        pass_s = wait_for(cluster, lambda status: status["scrubs"], POLL_S)
        share = (cpu_s(cluster) - before_s) / pass_s
        cluster.stop()
        cluster.settings["scrub_interval_s"] = "0"
        cluster.start()
        before_s = cpu_s(cluster)
        idle_s = wait_for(cluster, lambda status: status["uptime_s"] > pass_s, POLL_S)
        idle_share = (cpu_s(cluster) - before_s) / idle_s
        console().print(f"A pass over {keys:,} keys takes {pass_s:.0f} s.")
        console().print(f"The node uses {share:.2%} of a core with the scrub, and {idle_share:.2%} without.")
        with longest_pause(port, pauses_ms, "healing"):
            (cluster.node_dir("leader") / "retinue.db").unlink()
            wait_for(cluster, lambda status: status["damage"], 0.05)
            healing_s = wait_for(cluster, lambda status: status["damage"]["state"] == "healed", 0.05)
        console().print(f"Healing takes {healing_s:.1f} s, with a longest pause of {pauses_ms['healing']:.0f} ms.")
    return EXIT_DONE


def main(argv: Sequence[str]) -> int:
    """Run the script, and return its exit code."""
    parser = argparse.ArgumentParser(prog="bench/scrub.py", description="measure the scrub and healing from memory")
    parser.add_argument("--keys", type=at_least(1000), default=1_000_000, help="the number of keys (1,000,000)")
    keys = parser.parse_args(argv).keys
    return run_command(lambda tools: measure(tools, keys))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
