"""Job queues with default settings through leader faults: retinue's proxy beside Valkey with Sentinel.

    python bench/jobs.py --json jobs.json --plot jobs.png    # about 30 minutes, and more than two cores
    python bench/jobs.py --kills 5 --partitions 2 --systems retinue
    python bench/jobs.py --libraries pydocket taskiq faststream    # installs requirements/streams.txt into .bench

There are 100 faults of six kinds, or only those whose numbers are given; but --kills alone implies 20 partitions, and
--partitions alone 50 kills. docs/reference/performance.md has the method. Each fault follows a job of 3 MiB. The
systems run at the same time, on loopback, and those with the same faults get each fault together. It needs Linux.
On the tuned Valkey, Celery has one setting that is not its default: `broker_channel_error_retry`.
The exit code is 0 if retinue ran every acknowledged job.
"""

import argparse
import importlib.metadata
import sys
from collections.abc import Sequence
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

import msgspec

from bench.harness.running import at_least, console, copy_logs, new_table, optional_plot, run_command
from bench.queues import streams
from bench.queues.faults import KINDS, Fault, schedule
from bench.queues.run import ALL_DATABASES, DATABASES, SYSTEMS, Run, measure_all
from bench.queues.tally import Tally
from retinue.errors import EXIT_DONE, EXIT_FAILED
from retinue.lab.reports.folder import describe_host


class Report(msgspec.Struct, frozen=True):
    """The file of `--json`."""

    machine: dict[str, object]
    versions: dict[str, str]
    faults: list[Fault]
    runs: list[Run]


def _report(path: str) -> Report:
    try:
        return msgspec.json.decode(Path(path).read_bytes(), type=Report)
    except (OSError, msgspec.DecodeError) as error:
        raise argparse.ArgumentTypeError(f"{path} is not a file of --json: {error}") from None


def _arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, kind in KINDS.items():
        parser.add_argument(kind.flag, dest=name, type=at_least(0), metavar="N", help=f"{kind.help} ({kind.count})")
    parser.add_argument(
        "--slow-faults", type=at_least(0), default=20, metavar="N", help="valkey-default gets only the first N (20)"
    )
    parser.add_argument("--no-large-jobs", action="store_true", help="leave out the job of 3 MiB before each fault")
    parser.add_argument("--seed", type=int, default=1, help="of the schedule (1)")
    parser.add_argument("--settle", type=at_least(0.0), default=150.0, help="least seconds for recovery (150)")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS), help="(all)")
    parser.add_argument(
        "--libraries", nargs="+", choices=ALL_DATABASES, default=list(DATABASES), help=f"({' '.join(DATABASES)})"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the schedule and the results")
    parser.add_argument("--beside", type=_report, metavar="FILE", help="add the other systems of an earlier --json")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="also draw the results, as PNG")
    parser.add_argument("--logs", type=Path, metavar="DIR", help="keep the logs of the workers and nodes here")
    parser.add_argument("--strict", action="store_true", help="also fail at an error, an exit or a repeated job")
    arguments = parser.parse_args(argv)
    given = {name: count for name in KINDS if (count := getattr(arguments, name)) is not None}
    if given.keys() in ({"kill"}, {"partition"}):
        given = {"kill": 50, "partition": 20} | given
    arguments.faults = schedule(given or {name: kind.count for name, kind in KINDS.items()}, arguments.seed)
    if arguments.beside and arguments.beside.faults != arguments.faults:
        parser.error("--beside: that run had other faults. Give the same numbers and the same --seed.")
    return arguments


def _run(arguments: argparse.Namespace, folder: Path) -> int:
    faults = arguments.faults
    plan = {name: faults[: arguments.slow_faults] if name == "valkey-default" else faults for name in arguments.systems}
    try:
        libraries = dict.fromkeys(arguments.libraries)
        runs = measure_all(plan, folder, arguments.settle, large_jobs=not arguments.no_large_jobs, libraries=libraries)
    finally:
        copy_logs(folder, arguments.logs)
    own = [tally for run in runs if run.system == "retinue" for tally in run.tallies]
    is_clean = all(tally.is_clean if arguments.strict else not (tally.lost or tally.stored) for tally in own)
    runs += [run for run in arguments.beside.runs if run.system not in plan] if arguments.beside else []
    runs.sort(key=lambda run: list(SYSTEMS).index(run.system))
    _show(runs)
    if arguments.json:
        _write(faults, runs, arguments.json)
    if arguments.plot:
        with optional_plot(arguments.plot):
            from bench.harness import plots
            from bench.queues import plot

            plots.write(plot.outcomes(runs), arguments.plot)
    return EXIT_DONE if is_clean else EXIT_FAILED


def _cells(tally: Tally) -> list[str]:
    counts = map(len, (tally.errors, tally.exits, tally.lost, tally.stored, tally.repeated))
    numbers = (tally.acknowledged, *counts, max(tally.stalls_s), tally.logged_errors, tally.large)
    return [f"{number:,}" for number in numbers]


def _show(runs: Sequence[Run]) -> None:
    columns = (
        "faults",
        "jobs",
        "errors",
        "exits",
        "lost",
        "stuck",
        "repeated",
        "longest stall, s",
        "worker's errors",
        "large jobs",
    )
    table = new_table("system", "library", *columns, right=columns)
    for run in runs:
        for tally in run.tallies:
            table.add_row(run.system, tally.library, str(run.faults), *_cells(tally))
    output = console()
    output.print(table)
    for run in runs:
        idle = f"{run.idle_faults} faults met an idle worker"
        load = f"load average {run.load:g}" + ("" if run.cpu_percent is None else f", cores {run.cpu_percent:g} % busy")
        output.print(f"{run.configuration}: {run.seconds:g} s, {idle}, {load}", highlight=False)


def _write(faults: list[Fault], runs: list[Run], file: Path) -> None:
    versions = {name: importlib.metadata.version(name) for name in ("celery", "kombu", "rq", "dramatiq", "redis")}
    if any(tally.library in streams.WORKERS for run in runs for tally in run.tallies):
        packages = importlib.metadata.distributions(path=[str(streams.installed())])
        versions |= {each.name: each.version for each in packages}
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(msgspec.json.format(msgspec.json.encode(Report(dict(describe_host()), versions, faults, runs))))


def main(argv: Sequence[str]) -> int:
    """Run the benchmark, and return the exit code."""
    arguments = _arguments(argv)
    return run_command(lambda tools: _run(arguments, tools.data))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
