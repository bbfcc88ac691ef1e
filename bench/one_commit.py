"""What one commit costs a single client on three synced nodes, beside Valkey and a floor, in short alternating rounds.

    python bench/one_commit.py                       # this checkout, directly and through the proxy
    python bench/one_commit.py 83c05c4a              # a commit beside it
    python bench/one_commit.py --sync-delay-ms 2     # as on a cloud disk
    python bench/one_commit.py --timeline            # the system calls of one commit

The floor is three Python processes that only pass on a request and insert it into SQLite. The client of Valkey sends
`WAIT 1 0` with each write, but not in a job. The CPU time is that of the nodes and the proxy. It needs Linux.
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

from bench.commit import timeline
from bench.commit.systems import VALKEY, Running, running_floor, running_retinue, running_valkey
from bench.commit.workloads import Workload, hset, workloads
from bench.harness.running import at_least, console, new_table, run_command
from bench.harness.sources import WORKING_TREE, source_of
from bench.load.generator import compile_c
from bench.systems.contract import Tools
from retinue.errors import EXIT_DONE, ClusterError

WARM_UP_WRITES = 1200
"""So many writes fill SQLite's write-ahead log. Until then the file grows, which makes each sync slower."""

DIRECT, PROXY = "direct", "proxy"


def preload_variables(folder: Path, *, sync_delay_ms: float, has_timeline: bool) -> dict[str, str]:
    """Build `preload.c` in `folder` if it is needed, and return its environment variables."""
    if not (sync_delay_ms or has_timeline):
        return {}
    library = folder / "preload.so"
    compile_c(Path(timeline.__file__).with_name("preload.c"), library, ["-shared", "-fPIC", "-ldl"])
    variables = {"LD_PRELOAD": str(library), "BENCH_SYNC_DELAY_US": str(round(sync_delay_ms * 1000))}
    if has_timeline:
        timeline.create(file := folder / "timeline")
        variables["BENCH_TIMELINE"] = str(file)
    return variables


def _start(stack: ExitStack, parsed: argparse.Namespace, data: Path, variables: Mapping[str, str]) -> list[Running]:
    commits = dict.fromkeys([*parsed.commits, WORKING_TREE])
    sources = [source_of(commit, data / f"source-{number}") for number, commit in enumerate(commits)]
    starts = [running_valkey(data, variables), running_floor(data, variables)]
    for route in [parsed.only] if parsed.only else [DIRECT, PROXY]:
        for commit, source in zip(commits, sources, strict=True):
            folder = data / f"cluster-{len(starts)}"
            starts.append(running_retinue(f"{commit}, {route}", source, folder, variables, has_proxy=route == PROXY))
    systems = [stack.enter_context(start) for start in starts]
    for system in systems:
        if variables:
            system.check_preloaded(Path(variables["LD_PRELOAD"]))
        for _ in range(WARM_UP_WRITES):
            hset(system)
    return systems


def _format_ratio(baseline_s: Sequence[float], own_s: Sequence[float]) -> str:
    """The median ratio of the rates in the same round, and its quartiles."""
    ratios = [theirs / ours for theirs, ours in zip(baseline_s, own_s, strict=True)]
    lower, median, upper = statistics.quantiles(ratios, method="inclusive")
    return f"{median:.2f} ({lower:.2f}-{upper:.2f})"


def _compare(title: str, workload: Workload, systems: Sequence[Running], parsed: argparse.Namespace) -> None:
    """Run the rounds of a workload, and print its table."""
    systems = [system for system in systems if workload.suits(system)]
    if len(systems) == 1:
        raise ClusterError(f"The workload {title} does not run through the proxy: leave out --only proxy.")
    times_s: dict[str, list[float]] = {system.name: [] for system in systems}
    cpu_times_s: dict[str, list[float]] = {system.name: [] for system in systems}
    for system in systems:
        workload.run(system)
    for number in range(parsed.rounds):
        for system in reversed(systems) if number % 2 else systems:
            cpu_before_s = system.cpu_s()
            sample = workload.run(system)
            cpu_times_s[system.name].append((system.cpu_s() - cpu_before_s) / sample.operations)
            times_s[system.name].append(sample.each_s)
    columns = ["time, ms", "CPU, ms", *[f"rate against {baseline}" for baseline in (VALKEY, *parsed.commits[:1])]]
    table = new_table(title, *columns, right=columns)
    for name, own_s in times_s.items():
        cells = [f"{statistics.median(each) * 1000:.3f}" for each in (own_s, cpu_times_s[name])]
        cells.append(_format_ratio(times_s[VALKEY], own_s))
        _, _, route = name.rpartition(", ")
        if parsed.commits and route in (DIRECT, PROXY):
            cells.append(_format_ratio(times_s[f"{parsed.commits[0]}, {route}"], own_s))
        table.add_row(name, *cells)
    console().print(table)


def _run(parsed: argparse.Namespace, tools: Tools) -> int:
    variables = preload_variables(tools.data, sync_delay_ms=parsed.sync_delay_ms, has_timeline=parsed.timeline)
    with ExitStack() as stack:
        systems = _start(stack, parsed, tools.data, variables)
        if parsed.timeline:
            for system in systems:
                recorded = timeline.record(system, Path(variables["BENCH_TIMELINE"]))
                console().print(system.name, timeline.counts_table(recorded), timeline.calls_table(recorded))
        else:
            for name in parsed.workloads:
                _compare(name, workloads(tools.generator)[name], systems, parsed)
    return EXIT_DONE


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commits", nargs="*", metavar="COMMIT", help="to run beside this checkout")
    parser.add_argument("--workloads", nargs="+", choices=workloads(Path()), default=["hset", "rq"], help="(hset rq)")
    parser.add_argument("--only", choices=(DIRECT, PROXY), help="one way to reach retinue (both)")
    parser.add_argument("--rounds", type=at_least(2), default=21, help="of each workload on each system (21)")
    parser.add_argument("--sync-delay-ms", type=at_least(0.0), default=0.0, help="added to each sync of all systems")
    parser.add_argument("--timeline", action="store_true", help="print the system calls of an HSET instead")
    parsed = parser.parse_args(arguments)
    if "rq" in parsed.workloads and not parsed.timeline and find_spec("rq") is None:
        parser.error("RQ is not installed: install the package's extra dev, or choose other workloads")
    return run_command(partial(_run, parsed))


if __name__ == "__main__":
    sys.exit(main())
