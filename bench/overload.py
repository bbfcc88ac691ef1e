"""Overload benchmark: ten times the peak rate of writes, offered at a fixed pace over each protocol.

    python bench/overload.py [--seconds 60] [--only resp]

The peak is the best of several closed loops. Under overload the generator pipelines all requests that are due, as far
as TCP takes them: the table shows how many were due, and how many reached the network. The exit code is 1 unless the
goodput stays at 90 % of the peak, no election happens, memory stays bounded, every node has the last acknowledged write
of every key, and latency is normal 5 s later.
"""

import argparse
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

import msgspec
from msgspec.structs import replace

from bench.harness.results import MET, NOT_MET
from bench.harness.running import at_least, console, new_table, run_command
from bench.load.generator import Load, LoadResult, paced_number
from bench.load.generator import run as run_load
from bench.systems.contract import HOST, Tools, cpu_seconds
from retinue.cluster.local.cluster import Cluster
from retinue.errors import EXIT_DONE, EXIT_FAILED, ClusterError
from retinue.plumbing.ports import free_ports

MODES = {"resp": "resp-set", "http": "http-put"}
PEAK_SHAPES = {"resp": ((64, 16), (16, 256), (4, 1000)), "http": ((64, 1), (256, 1))}
"""The closed loops: connections, and requests in a pipeline."""

KEYS = 250_000
GOODPUT_SHARE = 0.9
RECOVERY_S = 5.0
LATENCY_FACTOR = 2.0
"""Latency is normal if the median of one client is at most this many times what it was before."""
GROWTH_MB, GROWTH_PER_CONNECTION_MB = 100.0, 0.3
"""Memory is bounded if no node grows by more than this beyond its size in the closed loops."""

_PAGE = 1000


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of a run."""

    seconds: float
    factor: float
    connections: int
    nodes: int
    memory: bool
    keys: int = KEYS


class Check(msgspec.Struct, frozen=True):
    """One row of the report; `is_met` is `None` for a figure without a goal."""

    what: str
    measured: str
    goal: str = ""
    is_met: bool | None = None


def measure(tools: Tools, protocol: str, plan: Plan) -> list[Check]:
    """Start a cluster, find its peak, overload it, and check the consequences."""
    settings = {"write_quorum": str(plan.nodes // 2), "memory": str(plan.memory).lower(), "min_free_bytes": "0"}
    with Cluster(tools.data / protocol, free_ports(plan.nodes), settings) as cluster:
        port = _resp_port(cluster, cluster.names[0])
        filling = Load(mode="resp-set", port=port, connections=4, seconds=300, keys=plan.keys, pipeline=100, fill=True)
        run_load(tools.generator, filling)
        port = port if protocol == "resp" else cluster.ports[0]
        single = Load(mode=MODES[protocol], port=port, connections=1, seconds=1, keys=plan.keys)
        epochs, before = _epochs(cluster), run_load(tools.generator, single)
        closed = replace(single, seconds=max(plan.seconds / 6, 1))
        loops = [replace(closed, connections=count, pipeline=depth) for count, depth in PEAK_SHAPES[protocol]]
        peaks = [_watched(tools, cluster, load) for load in loops]
        peak = max((result for result, _ in peaks), key=lambda result: result.per_second)
        normal_mb = max(size_mb for _, size_mb in peaks)
        paced = replace(single, connections=plan.connections, seconds=plan.seconds, pipeline=64, warm_up=1.0)
        result, peak_mb = _watched(tools, cluster, replace(paced, rate=peak.per_second * plan.factor))
        time.sleep(RECOVERY_S)
        # A key that is not checked for lost writes.
        after = run_load(tools.generator, replace(single, keys=1))
        lost = sum(_count_lost(cluster, name, result.acknowledged) for name in cluster.names)
        elections = max(_epochs(cluster)) - max(epochs)
    limit_mb = normal_mb + GROWTH_MB + GROWTH_PER_CONNECTION_MB * plan.connections
    checked, normal_us = sum(map(bool, result.acknowledged[1:])), before.p50_us * LATENCY_FACTOR
    is_normal = after.count > 0 and after.p50_us <= normal_us
    return [
        *_rate_checks(result, peak, plan.seconds + paced.warm_up),
        Check("elections", str(elections), "0", elections == 0),
        Check("peak RSS", f"{peak_mb:.0f} MB, before {normal_mb:.0f}", f"<= {limit_mb:.0f} MB", peak_mb <= limit_mb),
        Check("acknowledged writes lost", f"{lost}, in {checked:,} keys on each node", "0", lost == 0 < checked),
        Check(
            f"median latency {RECOVERY_S:g} s later",
            f"{after.p50_us:,.0f} µs, before {before.p50_us:,.0f}",
            f"<= {normal_us:,.0f} µs",
            is_normal,
        ),
    ]


def _rate_checks(result: LoadResult, best: LoadResult, seconds: float) -> list[Check]:
    peak = best.per_second

    def rate(per_second: float) -> str:
        return f"{per_second:,.0f}/s, {per_second / peak:.2f} of the peak"

    return [
        Check("peak", f"{peak:,.0f}/s"),
        Check("due", rate(result.offered / seconds)),
        Check("taken by TCP", rate(result.sent / seconds)),
        Check("goodput", rate(result.per_second), f">= {GOODPUT_SHARE}", result.per_second >= GOODPUT_SHARE * peak),
        Check("CPU of all nodes per write", f"{result.servers_cpu_us:.1f} µs, at the peak {best.servers_cpu_us:.1f}"),
        Check("refused", ", ".join(f"{count:,} {kind}" for kind, count in result.errors.items()) or "0"),
    ]


def _watched(tools: Tools, cluster: Cluster, load: Load) -> tuple[LoadResult, float]:
    """Run a load. Also returns the largest RSS of a node in MB, sampled every 50 ms."""
    processes, largest = [cluster.process(name) for name in cluster.names], 0
    before_s = sum(cpu_seconds(process.pid) for process in processes)
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(run_load, tools.generator, load)
        while wait([running], 0.05).not_done:
            largest = max(largest, *[process.memory_info().rss for process in processes])
    result, used_s = running.result(), sum(cpu_seconds(process.pid) for process in processes) - before_s
    return replace(result, servers_cpu_us=used_s / max(result.all, 1) * 1e6), largest / 1e6


def _resp_port(cluster: Cluster, name: str) -> int:
    return int(cluster.request(name, "GET", "/config").checked().json_object["resp_port"])


def _epochs(cluster: Cluster) -> list[int]:
    return [int(cluster.request(name, "GET", "/status").checked().json_object["epoch"]) for name in cluster.names]


def _count_lost(cluster: Cluster, name: str, acknowledged: Sequence[int]) -> int:
    """How many keys of a node have a value older than their last acknowledged write. The first key is left out."""
    values = _values(_resp_port(cluster, name), range(1, len(acknowledged)))
    return sum(paced_number(value) < number for value, number in zip(values, acknowledged[1:], strict=True))


def _values(port: int, keys: range) -> Iterator[bytes]:
    """The values of the generator's keys with these numbers; empty for a missing key."""
    with socket.create_connection((HOST, port), 30) as connection, connection.makefile("rb") as replies:
        for start in range(0, len(keys), _PAGE):
            page = keys[start : start + _PAGE]
            connection.sendall(b"MGET%b\r\n" % b"".join([b" key:%012d" % number for number in page]))
            if (line := replies.readline()) != b"*%d\r\n" % len(page):
                raise ClusterError(f"The node at port {port} did not return its values: {line!r}")
            for _ in page:
                yield b"" if replies.readline().startswith(b"$-1") else replies.readline()


def main(argv: Sequence[str]) -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Offer a cluster far more writes than it can take.")
    parser.add_argument("--seconds", type=at_least(1.0), default=60.0, help="duration of the overload (60)")
    parser.add_argument("--factor", type=at_least(1.0), default=10.0, help="multiple of the peak rate to offer (10)")
    parser.add_argument("--connections", type=at_least(1), default=500, help="connections of the overload (500)")
    parser.add_argument("--nodes", type=at_least(1), default=3, help="nodes; a majority must acknowledge (3)")
    parser.add_argument("--memory", action="store_true", help="run the nodes without a disk")
    parser.add_argument("--only", choices=tuple(MODES), help="measure only this protocol")
    given = vars(parser.parse_args(argv))
    only = given.pop("only")

    def body(tools: Tools) -> int:
        table, is_met = new_table("protocol", "what", "measured", "goal", "verdict", right=()), True
        for protocol in [only] if only else MODES:
            for check in measure(tools, protocol, Plan(**given)):
                verdict = "" if check.is_met is None else MET if check.is_met else NOT_MET
                table.add_row(protocol, check.what, check.measured, check.goal, verdict)
                is_met &= verdict != NOT_MET
            table.add_section()
        console().print(table)
        return EXIT_DONE if is_met else EXIT_FAILED

    return run_command(body)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
