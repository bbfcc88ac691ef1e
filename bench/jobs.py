"""Celery and RQ jobs through leader kills and partitions, on retinue and on Valkey with Sentinel.

    python bench/jobs.py --json jobs.json --plot jobs.png    # about a quarter of an hour
    python bench/jobs.py --kills 5 --partitions 2 --systems retinue

The libraries have the settings of docs/queues.md, which describes the method. Both systems run at the same time, on
loopback. It needs Linux. The exit code is 0 if retinue ran every acknowledged job.
"""

from __future__ import annotations

import argparse
import importlib.metadata
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

import msgspec

from bench.harness import at_least, console, new_table, optional_plot, run_command
from bench.jobs_clusters import SYSTEMS
from bench.jobs_run import Fault, Run, measure_all, schedule
from retinue.errors import EXIT_DONE, EXIT_FAILED
from retinue.lab.reports.folder import describe_host


def _arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=at_least(0), default=50, help="of the leader (50)")
    parser.add_argument("--partitions", type=at_least(0), default=20, help="between the leader and the others (20)")
    parser.add_argument("--seed", type=int, default=1, help="of the schedule (1)")
    parser.add_argument("--settle", type=at_least(0.0), default=150.0, help="least seconds for recovery (150)")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS), help="(both)")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the schedule and the results")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="also draw lost and repeated jobs, as PNG")
    parser.add_argument("--logs", type=Path, metavar="DIR", help="keep the logs of the workers and nodes here")
    return parser.parse_args(argv)


def _run(arguments: argparse.Namespace, folder: Path) -> int:
    faults = schedule(arguments.kills, arguments.partitions, arguments.seed)
    try:
        runs = measure_all(list(dict.fromkeys(arguments.systems)), faults, folder, arguments.settle)
    finally:
        for log in folder.rglob("*.log") if arguments.logs else ():
            (kept := arguments.logs / log.relative_to(folder)).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(log, kept)
    _show(runs)
    if arguments.json:
        _write(faults, runs, arguments.json)
    tallies = [tally for run in runs for tally in run.tallies]
    if arguments.plot:
        with optional_plot(arguments.plot):
            from bench import jobs_plot, plots

            plots.write(jobs_plot.outcomes(faults, tallies), arguments.plot)
    return EXIT_FAILED if any(each.lost or each.stored for each in tallies if each.system == "retinue") else EXIT_DONE


def _show(runs: Sequence[Run]) -> None:
    columns = ("acknowledged", "refused", "lost", "stored, not run", "repeated", "longest wait, s", "worker exits")
    table = new_table("system", "library", *columns, right=columns)
    for each in (tally for run in runs for tally in run.tallies):
        counts = (each.acknowledged, each.refused, *map(len, (each.lost, each.stored, each.repeated)))
        cells = (f"{number:,}" for number in (*counts, each.longest_wait_s, each.worker_exits))
        table.add_row(each.system, each.library, *cells)
    output = console()
    output.print(table)
    for run in runs:
        idle = f"{run.idle_faults} faults met an idle worker"
        output.print(f"{run.configuration}: {run.seconds:g} s, {idle}", highlight=False)


def _write(faults: Sequence[Fault], runs: Sequence[Run], file: Path) -> None:
    versions = {name: importlib.metadata.version(name) for name in ("celery", "kombu", "rq", "redis")}
    report = {"machine": describe_host(), "versions": versions, "faults": faults, "runs": runs}
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(msgspec.json.format(msgspec.json.encode(report)))


def main(argv: Sequence[str]) -> int:
    """Run the benchmark, and return the exit code."""
    arguments = _arguments(argv)
    return run_command(lambda tools: _run(arguments, tools.data))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
