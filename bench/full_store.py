"""Workers of job queues with default settings drain a full store through a failover.

    python bench/full_store.py                                    # about five minutes
    python bench/full_store.py --limit-mib 256 --ballast 0.95 --libraries huey --failing 1 --error-bytes 3000
    python bench/full_store.py --libraries pydocket taskiq faststream --failing 0    # FastStream has no retries

Each library gets a new cluster of three nodes behind a proxy; huey_expire is huey's RedisExpireHuey. A producer fills
the store until it is refused, and then the worker starts. The producer keeps trying until as many jobs are done as the
first fill had. Halfway there, or once the results are as large as the limit, the leader is killed and restarted. Nobody
reads the results. If the store stops handing out jobs, the remaining ones count as waiting, and the nodes are restarted
without a limit. It needs Linux.

A job that never succeeded is stuck if it is still in the store, and otherwise lost. The refusals are lines in the
worker's log, and the peak is sampled. The exit code is 0 if no job or result is lost, and no job is stuck.
"""

import argparse
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

import msgspec

from bench.harness.running import at_least, copy_logs, run_command
from bench.queues import streams
from bench.queues.draining import LIBRARIES, Plan, measure
from retinue.errors import EXIT_DONE, EXIT_FAILED
from retinue.lab.reports.folder import describe_host

MIB = 1 << 20
COUNTS = ("first_fill", "accepted", "waiting", "done", "repeated", "lost", "lost_results", "stuck", "exits", "refusals")


def _arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    choices = (*LIBRARIES, *streams.WORKERS)
    parser.add_argument("--libraries", nargs="+", choices=choices, default=LIBRARIES, help=f"({' '.join(LIBRARIES)})")
    plan = Plan()
    for flag, minimum, default, meaning in (
        ("--limit-mib", 0.1, plan.limit_bytes / MIB, "max_data_bytes, in MiB"),
        ("--ballast", 0.0, plan.ballast, "the share of the limit that plain keys take"),
        ("--payload-bytes", 0, plan.payload_bytes, "the size of a job's argument"),
        ("--failing", 0.0, plan.failing, "the share of the jobs that fail once"),
        ("--error-bytes", 0, plan.error_bytes, "the size of an error's text"),
        ("--result-bytes", 0, plan.result_bytes, "the size of a result; with 0, a job returns None"),
        ("--stall-s", 1.0, plan.stall_s, "each phase ends after so many seconds without progress"),
        ("--settle-s", 0.0, plan.settle_s, "the seconds to wait for repeats after the last job"),
    ):
        parser.add_argument(flag, type=at_least(minimum), default=default, metavar="N", help=f"{meaning} ({default:g})")
    parser.add_argument("--no-failover", dest="failover", action="store_false", help="do not kill the leader")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the options and the results")
    parser.add_argument("--logs", type=Path, metavar="DIR", help="keep the logs of the workers and nodes here")
    arguments = parser.parse_args(argv)
    if arguments.failing > 1 or arguments.ballast >= 1:
        parser.error("--failing must be at most 1, and --ballast must be less than 1.")
    return arguments


def _print_row(*cells: str) -> None:
    print("|", " | ".join(cells), "|", flush=True)


def _run(arguments: argparse.Namespace, folder: Path) -> int:
    plan = msgspec.convert(vars(arguments) | {"limit_bytes": int(arguments.limit_mib * MIB)}, Plan)
    columns = ("library", *(name.replace("_", " ") for name in COUNTS), "peak, MiB", "peak / limit")
    _print_row(*columns)
    _print_row(*["---"] * len(columns))
    outcomes = []
    for library in arguments.libraries:
        try:
            outcomes.append(outcome := measure(library, plan, folder / library))
        finally:
            copy_logs(folder, arguments.logs)
        shutil.rmtree(folder / library)
        counts = (f"{getattr(outcome, name):,}" for name in COUNTS)
        _print_row(library, *counts, f"{outcome.peak_bytes / MIB:.1f}", f"{outcome.peak_bytes / plan.limit_bytes:.2f}")
    if arguments.json:
        report = {"machine": dict(describe_host()), "plan": plan, "outcomes": outcomes}
        arguments.json.parent.mkdir(parents=True, exist_ok=True)
        arguments.json.write_bytes(msgspec.json.format(msgspec.json.encode(report)))
    has_failed = any(outcome.lost or outcome.lost_results or outcome.stuck for outcome in outcomes)
    return EXIT_FAILED if has_failed else EXIT_DONE


def main(argv: Sequence[str]) -> int:
    """Run the benchmark, and return the exit code."""
    arguments = _arguments(argv)
    return run_command(lambda tools: _run(arguments, tools.data))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
