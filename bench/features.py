"""The CPU time of each feature through each interface, at a small and a large size, beside its peer. Worst first.

    python bench/features.py                            # all rows, in under ten minutes
    python bench/features.py HEAD~1 --only 'ZADD|lock'  # these rows, also on another commit
    python bench/features.py --only ^job --scale 10     # an operator's jobs with about a million keys

Unless a row needs more, each side has one server that logs without syncing. The sides take turns in short rounds. A
ratio is retinue's CPU time for one operation, divided by the peer's in the same round. The table gives the median and
the range. A dash means that a commit lacks the feature. A row fails if its results differ from the peer's, and the exit
code is then 1. It needs Linux. To add a row, see `bench/survey/rows/`.
"""

import argparse
import asyncio
import random
import re
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

import msgspec

from bench.harness.running import CHECKOUT, at_least, console, run_command
from bench.harness.sources import sources_beside
from bench.survey.catalog import ROWS
from bench.survey.messages import Case
from bench.survey.rounds import PEER, RowFailed, Side, measure, running_side
from bench.survey.row import Row
from bench.survey.table import Line, lines_of, table, worst_first
from bench.systems.contract import Tools
from retinue.errors import EXIT_DONE, EXIT_FAILED
from retinue.lab.targets.engines.programs import program

WORST_OF_A_COMMIT = 10
WIDTH = 240


def _programs(rows: Sequence[Row]) -> dict[str, Path]:
    """The peers' programs, which are fetched if they are missing. Raises `ProgramMissing`."""
    valkey = asyncio.run(program("valkey-server"))
    programs = {"valkey-server": valkey, "valkey-cli": valkey.with_name("valkey-cli")}
    if any(row.peer == "etcdctl" for row in rows):
        programs["etcdctl"] = asyncio.run(program("etcd")).with_name("etcdctl")
    return programs


def _measure(rows: Sequence[Row], sides: Sequence[Side], parsed: argparse.Namespace) -> tuple[list[Line], list[str]]:
    """The lines of all rows, and the titles of the cases that have failed."""
    lines, failed = [], []
    for number, row in enumerate(rows, 1):
        for size in row.sizes.draw(parsed.seed, parsed.scale):
            title = f"{row.name}, {size:,} {row.sizes.unit}"
            print(f"{number} of {len(rows)}: {title}", file=sys.stderr)
            case, seconds = Case(row.name, size, parsed.seed), 0 if row.is_single else parsed.seconds
            try:
                lines += lines_of(row, size, measure(sides, case, parsed.rounds, seconds))
            except RowFailed as error:
                print(f"FAILED: {title}. {error}", file=sys.stderr)
                failed.append(title)
    return worst_first(lines), failed


def _run(rows: Sequence[Row], parsed: argparse.Namespace, tools: Tools) -> int:
    output, programs = console(WIDTH), _programs(rows)
    output.print(f"seed {parsed.seed}")
    sources = {PEER: CHECKOUT / "src"} | sources_beside(parsed.commits, tools.data)
    with ExitStack() as stack:
        sides = [stack.enter_context(running_side(*source, tools.data, programs)) for source in sources.items()]
        lines, failed = _measure(rows, sides, parsed)
    output.print(table(lines, parsed.commits))
    for commit in parsed.commits:
        output.print(f"The worst lines of {commit}:", markup=False)
        output.print(table(worst_first(lines, commit)[:WORST_OF_A_COMMIT], [commit]))
    for title in failed:
        output.print(f"FAILED: {title}", markup=False)
    if parsed.json:
        parsed.json.write_bytes(msgspec.json.encode({"seed": parsed.seed, "lines": lines, "failed": failed}))
    return EXIT_FAILED if failed else EXIT_DONE


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commits", nargs="*", metavar="COMMIT", help="to run beside this checkout")
    parser.add_argument("--only", default="", metavar="REGEX", help="the rows whose names contain a match (all)")
    parser.add_argument("--seed", type=int, default=random.randrange(10_000), help="of sizes and keys (random)")
    parser.add_argument("--scale", type=at_least(0.0), default=1.0, help="multiplies the large sizes; 0 omits them (1)")
    parser.add_argument("--rounds", type=at_least(1), default=3, help="of each row at each size (3)")
    parser.add_argument("--seconds", type=at_least(0.0), default=0.05, help="the CPU time of a short round (0.05)")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the times of all rounds to this file")
    parsed = parser.parse_args(arguments)
    try:
        rows = [row for name, row in ROWS.items() if re.search(parsed.only, name)]
    except re.error as error:
        parser.error(f"--only is not a regular expression: {error}")
    if not rows:
        parser.error("--only matches none of these rows:\n" + "\n".join(ROWS))
    if parsed.json and not parsed.json.parent.is_dir():
        parser.error(f"{parsed.json.parent} is not a folder: create it, or give --json another file")
    return run_command(partial(_run, rows, parsed))


if __name__ == "__main__":
    sys.exit(main())
