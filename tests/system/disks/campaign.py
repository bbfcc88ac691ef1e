"""Damage a random place of a random file of a real node, follow the printed advice, and count the outcomes.

    python -m tests.system.disks.campaign 0 --count 500
    python -m tests.system.disks.campaign 7 --keep
    python -m tests.system.disks.campaign 0 --count 100 --release 323a153 --strings-only

A run fails if a node serves an altered value or logs a traceback, if a cluster loses an acknowledged write or needs
more than a restart, if a single node loses a write in silence, or if it takes no writes after the advice. The two
losses that docs/reference/guarantees.md calls undetectable are counted.

A seed determines the writes and the damage, but not the timing, on which the files depend.
"""

import argparse
import multiprocessing
import os
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

from tests.system.disks.schedule import Schedule

FAILED = "FAILED"


def _run(parsed: argparse.Namespace, seed: int) -> str:
    """Run a schedule, and return its outcome. The files of one that fails are kept."""
    folder = Path(tempfile.mkdtemp(prefix=f"retinue-disks-{seed}-"))
    schedule = Schedule(seed, folder, has_collections=not parsed.strings_only)
    try:
        outcome = schedule.run()
    except Exception as error:
        (folder / "failure.txt").write_text(traceback.format_exc())
        outcome = f"{FAILED}, {error if isinstance(error, AssertionError) else repr(error)}"
    is_kept = parsed.keep or outcome.startswith(FAILED)
    print(f"{seed}: {outcome} ({schedule}){f', see {folder}' * is_kept}", flush=True)
    if not is_kept:
        shutil.rmtree(folder)
    return outcome.partition(":")[0]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seed", type=int, help="the first seed")
    parser.add_argument("--count", type=int, default=1)
    parser.add_argument("--jobs", type=int, default=4)
    parser.add_argument("--release", help="a commit before release 0.34 to run, instead of this checkout")
    parser.add_argument("--strings-only", action="store_true", help="for a release without collections")
    parser.add_argument("--keep", action="store_true", help="also keep the files of runs that pass")
    parsed = parser.parse_args()
    if parsed.release != "":  # The process that runs a release has done this already, and that release may lack these.
        from tests.inherited import reset_environment
        from tests.releases.recorded import source_of

        reset_environment()
    if parsed.release:
        variables = os.environ | {"PYTHONPATH": str(source_of(parsed.release))}
        command = [sys.executable, "-m", "tests.system.disks.flat_layout", *sys.argv[1:], "--release="]
        return subprocess.call(command, env=variables)
    began_s = time.monotonic()
    with ProcessPoolExecutor(parsed.jobs, multiprocessing.get_context("fork")) as pool:
        outcomes = Counter(pool.map(partial(_run, parsed), range(parsed.seed, parsed.seed + parsed.count)))
    for outcome, count in sorted(outcomes.items()):
        print(f"{count:5} {outcome}")
    failed = sum(count for outcome, count in outcomes.items() if outcome.startswith(FAILED))
    print(f"{parsed.count - failed} of {parsed.count} runs passed in {time.monotonic() - began_s:.0f} s")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
