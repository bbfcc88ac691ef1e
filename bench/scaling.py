"""Scaling benchmark (goal 13): the cost of a write as the number of keys and followers and the value size grow.

    python bench/scaling.py                      # a table, and a plot: .bench/scaling.png

The cost is the user and system CPU time of all nodes per completed write. Unlike throughput, it hardly depends on other
load on the machine. It should be constant in the number of keys, and linear in followers and bytes, with the slope
reported.
"""

import argparse
import statistics
import sys
from collections.abc import Sequence
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

import msgspec
from rich.console import Console
from rich.progress import track

from bench.comparison.rounds import Plan
from bench.harness.results import Curve, Outcome, Point, at_most
from bench.harness.running import BENCH_DIR, at_least, console, new_table, optional_plot, run_command
from bench.load.generator import Load
from bench.load.generator import run as run_load
from bench.memory import fill
from bench.systems.contract import Tools, cpu_seconds
from bench.systems.retinue import resp_port
from retinue.cluster.local.cluster import Cluster
from retinue.errors import EXIT_DONE, ClusterError
from retinue.plumbing.ports import free_ports

KEYS = (1_000, 10_000, 100_000, 1_000_000)
FOLLOWERS = (1, 2, 3, 5, 7, 9)
VALUE_BYTES = (100, 1_000, 10_000, 30_000, 100_000)
CONNECTIONS = 64
FLAT = 1.25
"""A cost is flat if it grows by no more than a quarter from the smallest to the largest."""
LINEAR = 0.3
"""A cost is linear if no relative residual exceeds this."""


class Sizes(msgspec.Struct, frozen=True):
    """The sizes to measure for each curve. An empty tuple skips the curve."""

    keys: tuple[int, ...] = KEYS
    followers: tuple[int, ...] = FOLLOWERS
    value_bytes: tuple[int, ...] = VALUE_BYTES


def measure(tools: Tools, seconds: float, rounds: int, sizes: Sizes) -> list[Curve]:
    """All curves; each point is the median of some rounds. Raises `ClusterError`."""
    curves = [
        Curve("keys", "key", "keys", []),
        Curve("followers", "follower", "followers", []),
        Curve("values", "byte", "size of a value (bytes)", []),
    ]
    wanted = [(curves[0], keys, (keys, 5, 100)) for keys in sizes.keys]
    wanted += [(curves[1], followers, (1_000, followers, 100)) for followers in sizes.followers]
    wanted += [(curves[2], value_bytes, (1_000, 5, value_bytes)) for value_bytes in sizes.value_bytes]
    for curve, size, parameters in track(wanted, "scaling", console=Console(stderr=True), transient=True):
        per_second, cpu_us = _cost(tools, parameters, seconds, rounds)
        curve.points.append(Point(size, cpu_us, per_second))
    return [curve for curve in curves if curve.points]


def _cost(tools: Tools, sizes: tuple[int, int, int], seconds: float, rounds: int) -> tuple[float, float]:
    """Writes per second, and CPU time in µs per write, of a fresh cluster of these sizes."""
    keys, followers, value_bytes = sizes
    folder = tools.data / f"scaling-{keys}-{followers}-{value_bytes}"
    settings = {
        "write_quorum": str(min(3, followers)),
        "min_free_bytes": "0",
        "max_pending_bytes": str(1 << 28),
    }
    with Cluster(folder, free_ports(followers + 1), settings) as cluster:
        fill(tools, cluster, keys, value_bytes)
        load = Load(
            mode="resp-set",
            port=resp_port(cluster),
            connections=CONNECTIONS,
            seconds=seconds,
            keys=keys,
            value_bytes=value_bytes,
            warm_up=0.0,
        )
        samples = []
        for _ in range(rounds):
            before_s = _cpu_of_all(cluster)
            result = run_load(tools.generator, load)
            if result.errors or not result.count:
                raise ClusterError(
                    f"Writes failed at {keys} keys, {followers} followers: {result.errors or 'no response'}."
                )
            # Divide by all responses: one connection is accepted per loop iteration before timing starts, while the
            # others already write.
            samples.append((result.per_second, (_cpu_of_all(cluster) - before_s) / result.all * 1e6))
    return statistics.median(rate for rate, _ in samples), statistics.median(cost for _, cost in samples)


def _cpu_of_all(cluster: Cluster) -> float:
    return sum(cpu_seconds(cluster.process(name).pid) for name in cluster.names)


def outcomes(tools: Tools, plan: Plan) -> list[Outcome]:
    """The rows of goal 13 in the table of goals."""
    keys, followers, values = measure(tools, plan.seconds, min(plan.rounds, 3), Sizes())
    flat = at_most(
        13,
        f"CPU per write, {keys.points[0].size:,} to {keys.points[-1].size:,} keys",
        keys.growth,
        FLAT,
        goal=f"flat (<= {FLAT:g}x)",
        ours=f"{keys.growth:.2f}x",
        note=keys.summary(),
    )
    return [
        flat,
        *(
            at_most(
                13,
                f"CPU per write, {curve.points[0].size:,} to {curve.points[-1].size:,} {curve.unit}s",
                curve.max_residual,
                LINEAR,
                goal=f"linear (within {LINEAR:.0%})",
                ours=f"within {curve.max_residual:.0%}",
                note=curve.summary(),
            )
            for curve in (followers, values)
        ),
    ]


def main(argv: Sequence[str]) -> int:
    """Run the script, and return its exit code."""
    parser = argparse.ArgumentParser(prog="bench/scaling.py", description="measure how the cost of a write scales")
    parser.add_argument("--seconds", type=at_least(0.2), default=3.0, help="seconds of each measurement (3)")
    parser.add_argument("--rounds", type=at_least(1), default=3, help="measurements of each point (3)")
    for name, values in zip(Sizes.__struct_fields__, (KEYS, FOLLOWERS, VALUE_BYTES), strict=True):
        option, what = f"--{name.replace('_', '-')}", "bytes of a value" if name == "value_bytes" else name
        parser.add_argument(
            option,
            type=at_least(values[1]),
            default=values[-1],
            metavar="N",
            help=f"up to this many {what}, at least {values[1]} ({values[-1]})",
        )
    parser.add_argument("--only", choices=("keys", "followers", "values"), help="measure only this curve")
    parser.add_argument("--plot", type=Path, default=BENCH_DIR / "scaling.png", help="output file of the plot")
    arguments = parser.parse_args(argv)

    def body(tools: Tools) -> int:
        curves = measure(tools, arguments.seconds, arguments.rounds, _sizes(arguments))
        _show(curves)
        with optional_plot(arguments.plot):
            from bench.harness import plots

            plots.write(plots.scaling(curves), arguments.plot)
        return EXIT_DONE

    return run_command(body)


def _sizes(arguments: argparse.Namespace) -> Sizes:
    def chosen(curve: str, values: tuple[int, ...], largest: int) -> tuple[int, ...]:
        return tuple(value for value in values if value <= largest) if arguments.only in (None, curve) else ()

    return Sizes(
        chosen("keys", KEYS, arguments.keys),
        chosen("followers", FOLLOWERS, arguments.followers),
        chosen("values", VALUE_BYTES, arguments.value_bytes),
    )


def _show(curves: list[Curve]) -> None:
    right = ("to", "CPU µs per write", "off the line", "writes/s")
    table = new_table("what grows", *right, "nearest line", right=right)
    for curve in curves:
        line = f"{curve.summary()}, within {curve.max_residual:.0%}; last / first {curve.growth:.2f}"
        for point, residual in zip(curve.points, curve.residuals(), strict=True):
            figures = (f"{point.cpu_us:.1f}", f"{residual:+.0%}", f"{point.per_second:,.0f}")
            table.add_row(curve.what, f"{point.size:,}", *figures, line)
            line = ""
        table.add_section()
    console().print(table)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
