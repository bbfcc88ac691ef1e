"""Instructions per operation on a cluster, counted with callgrind. They repeat within a percent on a busy machine.

    python bench/instructions.py                     # this checkout
    python bench/instructions.py HEAD~1              # a commit beside it
    python bench/instructions.py a018815 HEAD --workload SET --workload GET --sharded
    python bench/instructions.py --nodes 3 --only leader --workload "RQ job"
    python bench/instructions.py --client            # `bench/client_calls.py`

It needs valgrind, and takes about a minute for each commit. `bench/lockstep.py` runs the workloads. The counts include
their clients, about four thousand a request, and exclude the kernel, ticks and cache misses. `--only` leaves out the
clients and the other nodes, except that the shared event loop counts for the leader.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

from bench.harness.running import CHECKOUT, console, new_table
from bench.harness.sources import WORKING_TREE, source_of
from retinue.errors import EXIT_DONE, EXIT_FAILED, ClusterError

# With `--only`, the followers run inside `ffi_call`. So do the clients, if it is the leader that is counted.
_COLLECT = {"leader": ["--toggle-collect=ffi_call", "--collect-atstart=yes"], "follower": ["--toggle-collect=ffi_call"]}


def _program(parsed: argparse.Namespace, folder: Path) -> list[str]:
    if parsed.client:
        return ["bench.client_calls"]
    options = {"--sharded": parsed.sharded, f"--only={parsed.only}": parsed.only, f"--data={folder}": parsed.synced}
    chosen = [option for option, is_chosen in options.items() if is_chosen]
    return ["bench.lockstep", f"--nodes={parsed.nodes}", *chosen, *parsed.workload]


def count(commit: str, parsed: argparse.Namespace) -> dict[str, float]:
    """Thousands of instructions per operation, by workload. Raises `CalledProcessError` or `ClusterError`."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        import_path = f"{source_of(commit, folder)}{os.pathsep}{CHECKOUT}"
        environment = os.environ | {"PYTHONPATH": import_path, "PYTHONHASHSEED": "0"}
        valgrind = ["valgrind", "-q", "--tool=callgrind", "--instr-atstart=no", "--dump-before=getppid"]
        valgrind += _COLLECT.get(parsed.only, [])
        program = [sys.executable, "-Pm", *_program(parsed, folder), "--callgrind"]
        printed = subprocess.check_output([*valgrind, f"--callgrind-out-file={folder}/out", *program], env=environment)
        counts, nodes = {}, parsed.nodes - 1 if parsed.only == "follower" else 1
        for number, (workload, operations) in enumerate(map(json.loads, printed.splitlines()), 1):
            (total,) = re.findall(rb"^totals: (\d+)", (folder / f"out.{2 * number}").read_bytes(), re.MULTILINE)
            counts[workload] = int(total) / operations / nodes / 1000
        return counts


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commits", nargs="*", metavar="COMMIT", help="fewer than two are followed by this checkout")
    parser.add_argument("--workload", action="append", default=[], help="only this one; may be repeated")
    parser.add_argument("--sharded", action="store_true", help="on a table that is split into shards")
    parser.add_argument("--nodes", type=int, choices=range(2, 8), default=6, help="in the cluster (6)")
    parser.add_argument("--only", choices=_COLLECT, help="count one node, without the clients")
    parser.add_argument("--synced", action="store_true", help="with stores on disk instead of in memory")
    parser.add_argument("--client", action="store_true", help="count the blocking client instead, beside redis-py")
    parsed = parser.parse_args(arguments)
    if shutil.which("valgrind") is None:
        parser.error("valgrind is not installed (on Debian: apt install valgrind)")
    commits = parsed.commits if len(parsed.commits) > 1 else [*parsed.commits, WORKING_TREE]
    try:
        counts = [count(commit, parsed) for commit in commits]
    except ClusterError as error:
        print(error.detail, file=sys.stderr)
        return EXIT_FAILED
    except subprocess.CalledProcessError as error:
        print(f"{error.cmd[0]} failed: see above. An old commit may lack a workload.", file=sys.stderr)
        return EXIT_FAILED
    columns = [*commits, *["last / first"] * (len(commits) > 1)]
    table = new_table("thousands of instructions", *columns, right=columns)
    for workload, first in counts[0].items():
        cells = [*(f"{each[workload]:,.1f}" for each in counts), f"{counts[-1][workload] / first:.3f}"]
        table.add_row(workload, *cells[: len(columns)])
    console().print(table)
    return EXIT_DONE


if __name__ == "__main__":
    sys.exit(main())
