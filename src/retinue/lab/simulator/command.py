"""`retinue simulate`: run seeds, and print how to replay failures.

Exit code 0: no violation; 2: unknown mutant; 7: a violation was found.

The simulator is imported only when the subcommand runs, because its nodes cannot be imported on Windows.
"""

import argparse
import json
import multiprocessing
import os
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

from rich.console import Console
from rich.progress import track

from retinue.errors import EXIT_USAGE, EXIT_VIOLATION
from retinue.lab.histories.diagnosis import counted
from retinue.plumbing.platforms import require_posix

if TYPE_CHECKING:
    from retinue.lab.simulator.faults import SeedPlan
    from retinue.lab.simulator.simulation import SeedReport

SEEDS = 100
_SHOWN_SEEDS = 5
_SHOWN_VIOLATIONS = 4


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of the subcommand."""
    seeds = f"how many seeds to run (default {SEEDS}, or 1 with --seed)"
    parser.add_argument("--seeds", type=int, default=None, metavar="N", help=seeds)
    parser.add_argument("--seed", type=int, default=None, metavar="S", help="the first seed")
    parser.add_argument("--trace", action="store_true", help="print every event and effect of one seed, in order")
    parser.add_argument("--elected", action="store_true", help="only runs in which no operator promotes a node")
    parser.add_argument("--members", action="store_true", help="runs in which members are added, removed and replaced")
    parser.add_argument("--collections", action="store_true", help="only runs with busy collections and blocking pops")
    parser.add_argument("--circuits", action="store_true", help="runs with clients of `retinue proxy`")
    parser.add_argument("--mutant", metavar="NAME", help="remove one safety rule: the run must fail")
    parser.add_argument("--list-mutants", action="store_true", help="list the mutants and the rules they break")
    parser.add_argument("--jobs", type=int, default=None, metavar="J", help="processes (default: one per core)")
    parser.add_argument("--json", action="store_true", help="print one JSON object instead of a table")


def run(arguments: argparse.Namespace) -> int:
    """Run the subcommand and return the exit code."""
    require_posix("retinue simulate", "use WSL, or `docker compose exec leader retinue simulate` in the checkout.")
    from retinue.lab.simulator.mutants import MUTANTS

    console = Console(highlight=False, soft_wrap=True)  # a wrapped command line cannot be pasted
    mutant = arguments.mutant
    if arguments.list_mutants:
        _list_mutants(console, arguments.json)
        return 0
    if mutant is not None and mutant not in MUTANTS:
        console.print(f"Unknown mutant {mutant!r}. `retinue simulate --list-mutants` lists them.")
        return EXIT_USAGE
    profile = next((name for name in reversed(_profiles()) if getattr(arguments, name, False)), "")
    first = arguments.seed or 0
    count = 1 if arguments.trace else arguments.seeds or (SEEDS if arguments.seed is None else 1)
    tasks = [_Task(seed, mutant, profile, arguments.trace) for seed in range(first, first + count)]
    reports = _reports(tasks, arguments.jobs)
    done = list(track(reports, "seeds", count, console=console, disable=arguments.json or count == 1))
    for line in done[0].trace:
        print(line)
    failing = [report for report in done if report.violations]
    totals = {name: sum(getattr(report, name) for report in done) for name in ("operations", "take_overs", "undecided")}
    if arguments.json:
        violations = [
            {"seed": report.seed, "check": violation.check, "detail": violation.detail}
            for report in failing
            for violation in report.violations
        ]
        print(json.dumps({"seeds": count, "mutant": mutant, **totals, "violations": violations}))
    else:
        console.print(
            f"{counted(count, 'seed')}, {counted(totals['operations'], 'client operation')}, "
            f"{counted(totals['take_overs'], 'take-over')}; {counted(totals['undecided'], 'key')} undecided; "
            f"{counted(len(failing), 'seed')} with violations"
        )
        options = (f" --{profile}" if profile else "") + (f" --mutant {mutant}" if mutant else "")
        _show_failing(console, failing, options)
    return EXIT_VIOLATION if failing else 0


class _Task(NamedTuple):
    seed: int
    mutant: str | None
    profile: str
    tracing: bool


def _profiles() -> dict[str, Callable[..., SeedPlan]]:
    from retinue.lab.simulator.circuit_plans import draw_circuits
    from retinue.lab.simulator.faults import draw_collections, draw_elected
    from retinue.lab.simulator.member_faults import draw_members

    return {
        "elected": draw_elected,
        "members": draw_members,
        "collections": draw_collections,
        "circuits": draw_circuits,
    }


def _run_seed(task: _Task) -> SeedReport:
    from retinue.lab.simulator.faults import plan_of
    from retinue.lab.simulator.mutants import MUTANTS
    from retinue.lab.simulator.simulation import Simulation

    if task.mutant is not None:
        return MUTANTS[task.mutant].simulation(task.seed, task.tracing).run()
    plan = plan_of(task.seed, _profiles()[task.profile]) if task.profile else None
    return Simulation(task.seed, tracing=task.tracing, plan=plan).run()


def _reports(tasks: Sequence[_Task], jobs: int | None) -> Iterator[SeedReport]:
    processes = min(jobs or os.cpu_count() or 1, max(1, len(tasks) // 8))
    if processes <= 1:
        yield from map(_run_seed, tasks)
        return
    with multiprocessing.get_context("spawn").Pool(processes) as pool:
        yield from pool.imap(_run_seed, tasks, chunksize=8)


def _show_failing(console: Console, failing: Sequence[SeedReport], options: str) -> None:
    for report in failing[:_SHOWN_SEEDS]:
        console.print(f"seed {report.seed}; replay: ./run.sh retinue simulate --seed {report.seed}{options} --trace")
        for violation in report.violations[:_SHOWN_VIOLATIONS]:
            console.print(f"  {violation.check}: {violation.detail}", markup=False)


def _list_mutants(console: Console, as_json: bool) -> None:
    from retinue.lab.simulator.mutants import MUTANTS

    if as_json:
        print(json.dumps({name: mutant.breaks for name, mutant in MUTANTS.items()}))
        return
    width = max(map(len, MUTANTS))
    for name, mutant in MUTANTS.items():
        console.print(f"{name:<{width}}  {mutant.breaks}")
