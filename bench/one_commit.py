"""What one commit costs a single client on three synced nodes, beside Valkey and a floor, in short alternating rounds.

    python bench/one_commit.py                       # this checkout, directly and through the proxy
    python bench/one_commit.py 83c05c4a              # a commit beside it
    python bench/one_commit.py --sync-delay-ms 2     # as on a cloud disk
    python bench/one_commit.py --timeline            # the system calls of one commit

The floor is three Python processes that only pass on a request and insert it into SQLite. The client of Valkey sends
`WAIT 1 0` with each write, but not in a job. The CPU time is that of the nodes and the proxy. It needs Linux.
"""

import argparse
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

from bench.commit import timeline
from bench.commit.comparison import Comparison
from bench.commit.systems import Running, running_floor, running_retinue, running_valkey
from bench.commit.workloads import hset, workloads
from bench.harness.running import at_least, console, run_command
from bench.harness.sources import sources_beside
from bench.load.generator import compile_c
from bench.systems.contract import Tools
from retinue.errors import EXIT_DONE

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


@contextmanager
def _new_systems(
    sources: Mapping[str, Path], routes: Sequence[str], parent: Path, variables: Mapping[str, str]
) -> Iterator[list[Running]]:
    """Valkey, the floor, and a cluster for each commit and route, all warmed up."""
    with ExitStack() as stack:
        data = Path(stack.enter_context(TemporaryDirectory(dir=parent)))
        starts = [running_valkey(data, variables), running_floor(data, variables)]
        for route in routes:
            for commit, source in sources.items():
                name, folder = f"{commit}, {route}", data / f"cluster-{len(starts)}"
                starts.append(running_retinue(name, source, folder, variables, has_proxy=route == PROXY))
        systems = [stack.enter_context(start) for start in starts]
        for system in systems:
            if variables:
                system.check_preloaded(Path(variables["LD_PRELOAD"]))
            for _ in range(WARM_UP_WRITES):
                hset(system)
        yield systems


def _run(parsed: argparse.Namespace, tools: Tools) -> int:
    variables = preload_variables(tools.data, sync_delay_ms=parsed.sync_delay_ms, has_timeline=parsed.timeline)
    sources = sources_beside(parsed.commits, tools.data)
    routes = [parsed.only] if parsed.only else [DIRECT, PROXY]
    if parsed.timeline:
        with _new_systems(sources, routes, tools.data, variables) as systems:
            for system in systems:
                recorded = timeline.record(system, Path(variables["BENCH_TIMELINE"]))
                console().print(system.name, timeline.counts_table(recorded), timeline.calls_table(recorded))
        return EXIT_DONE
    comparisons = [Comparison(name, workloads(tools.generator)[name]) for name in parsed.workloads]
    for number in range(parsed.starts):  # Two clusters of the same source can differ by a tenth for their whole life.
        print(f"start {number + 1} of {parsed.starts}", file=sys.stderr)
        with _new_systems(sources, routes, tools.data, variables) as systems:
            for comparison in comparisons:
                comparison.add_rounds(systems, parsed.rounds)
    for comparison in comparisons:
        console().print(comparison.table(parsed.commits[0] if parsed.commits else None))
    return EXIT_DONE


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commits", nargs="*", metavar="COMMIT", help="to run beside this checkout")
    parser.add_argument("--workloads", nargs="+", choices=workloads(Path()), default=["hset", "rq"], help="(hset rq)")
    parser.add_argument("--only", choices=(DIRECT, PROXY), help="one way to reach retinue (both)")
    parser.add_argument("--starts", type=at_least(1), default=5, help="how often all systems are started anew (5)")
    parser.add_argument("--rounds", type=at_least(2), default=6, help="of each workload after each start (6)")
    parser.add_argument("--sync-delay-ms", type=at_least(0.0), default=0.0, help="added to each sync of all systems")
    parser.add_argument("--timeline", action="store_true", help="print the system calls of an HSET instead")
    parsed = parser.parse_args(arguments)
    if "rq" in parsed.workloads and not parsed.timeline and find_spec("rq") is None:
        parser.error("RQ is not installed: install the package's extra dev, or choose other workloads")
    return run_command(partial(_run, parsed))


if __name__ == "__main__":
    sys.exit(main())
