"""The time and the peak memory of `retinue load` and `retinue export`, beside pipelines of redis-py.

    python bench/records.py --records 10000 100000 1000000

Three synced nodes get keys of 16 bytes with values of 100 bytes. The times of the subcommands include their start.
redis-py sends the same records as `SET` commands, without a check beforehand and without request ids.
"""

from __future__ import annotations

import argparse
import filecmp
import json
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

import psutil
import redis

from bench.harness.running import at_least, console, new_table
from retinue import LocalCluster
from retinue.cluster.processes import RETINUE

PIPELINE = 1000
POLL_S = 0.02
COLUMNS = ("records", "load", "its memory", "export", "its memory", "redis-py")


def _write_records(file: Path, count: int) -> None:
    with file.open("w", encoding="utf-8") as lines:
        lines.writelines(f'{{"key":"key:{number:012}","value":"{number:0100}"}}\n' for number in range(count))


def _measure(words: list[str], output: Path) -> tuple[str, str]:
    """Run a subcommand, and return its time and its peak memory."""
    begun_s, peak_bytes = time.perf_counter(), 0
    with output.open("wb") as sink, subprocess.Popen([*RETINUE, *words], stdout=sink) as process:
        while process.poll() is None:
            with suppress(psutil.Error):
                peak_bytes = max(peak_bytes, psutil.Process(process.pid).memory_info().rss)
            time.sleep(POLL_S)
    if process.returncode:
        sys.exit(f"retinue {words[0]} has failed.")
    return f"{time.perf_counter() - begun_s:.1f} s", f"{peak_bytes / 1e6:.0f} MB"


def _load_with_pipelines(url: str, file: Path) -> str:
    """Write the records with redis-py, and return the time."""
    begun_s = time.perf_counter()
    with redis.Redis.from_url(url) as client, file.open(encoding="utf-8") as lines:
        pipeline = client.pipeline(transaction=False)
        for record in map(json.loads, lines):
            pipeline.set(record["key"], record["value"])
            if len(pipeline) == PIPELINE:
                pipeline.execute()
        pipeline.execute()
    return f"{time.perf_counter() - begun_s:.1f} s"


def _row(folder: Path, count: int) -> list[str]:
    """Measure one size. Each of the two loads gets a new cluster."""
    file, exported = folder / "records.jsonl", folder / "exported.jsonl"
    _write_records(file, count)
    with LocalCluster(3, directory=folder / "first") as cluster:
        url = ["--url", ",".join(cluster.urls)]
        row = [f"{count:,}", *_measure(["load", str(file), *url], exported), *_measure(["export", *url], exported)]
    if not filecmp.cmp(file, exported, shallow=False):
        sys.exit("The export differs from the loaded file.")
    with LocalCluster(3, directory=folder / "second") as cluster:
        return [*row, _load_with_pipelines(cluster.redis_url, file)]


def main() -> None:
    """Print a row for each size."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--records",
        type=at_least(1),
        nargs="+",
        default=[10_000, 100_000, 1_000_000],
        help="how many records (10000 100000 1000000)",
    )
    table = new_table(*COLUMNS, right=COLUMNS)
    for count in parser.parse_args().records:
        with tempfile.TemporaryDirectory() as folder:
            table.add_row(*_row(Path(folder), count))
    console().print(table)


if __name__ == "__main__":
    main()
