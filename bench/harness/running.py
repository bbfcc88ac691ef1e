"""Running a benchmark: a data directory on the checkout's disk, the load generator, output helpers and cleanup."""

import argparse
import os
import shutil
import signal
import statistics
import tempfile
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from rich import box
from rich.console import Console
from rich.table import Table

from bench.load.generator import build
from bench.systems.contract import Tools
from retinue.errors import EXIT_FAILED, ClusterError, RetinueError
from retinue.plumbing.processes import restore_signals

CHECKOUT = Path(__file__).resolve().parents[2]
BENCH_DIR = CHECKOUT / ".bench"
_NEEDED_BYTES = 4 << 30
_WIDTH = 150


def console(width: int = _WIDTH) -> Console:
    """A console on standard output, wide enough for the tables even if it is not a terminal."""
    default = Console()
    return default if default.is_terminal else Console(width=max(default.width, width))


def new_table(*columns: str, right: Collection[str]) -> Table:
    """An empty table with these columns; those in `right` are right-aligned."""
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    for column in columns:
        table.add_column(column, justify="right" if column in right else "left")
    return table


def format_ratio(own: Sequence[float], baseline: Sequence[float]) -> str:
    """The median ratio of two figures from the same round, and the range of these ratios."""
    ratios = [ours / theirs for ours, theirs in zip(own, baseline, strict=True)]
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})"


@contextmanager
def prepared() -> Iterator[Tools]:
    """Build the generator and create a temporary data directory. Raises `ClusterError`."""
    packages = BENCH_DIR / "packages"
    packages.mkdir(parents=True, exist_ok=True)
    if shutil.disk_usage(BENCH_DIR).free < _NEEDED_BYTES:
        raise ClusterError(f"{BENCH_DIR} has less than {_NEEDED_BYTES >> 30} GiB of free space: free some.")
    generator = build(packages)
    # Run the nodes from this checkout, whatever is installed.
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (str(CHECKOUT / "src"), os.environ.get("PYTHONPATH"))))
    with tempfile.TemporaryDirectory(prefix="run-", dir=BENCH_DIR, ignore_cleanup_errors=True) as folder:
        data = Path(folder)
        data.chmod(0o711)  # PostgreSQL may run as another user and must reach its directory
        yield Tools(generator, packages, data)


@contextmanager
def _interruptible() -> Iterator[None]:
    """Treat SIGTERM like Ctrl-C, so that all started processes are stopped."""

    def stop(*_: object) -> None:
        raise KeyboardInterrupt

    restore_signals()
    before = signal.signal(signal.SIGTERM, stop)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def at_least(minimum: int | float) -> Callable[[str], int | float]:
    """An argparse type for numbers >= `minimum`; integers if `minimum` is one."""
    number_type = type(minimum)

    def parse(text: str) -> int | float:
        try:
            number = number_type(text)
        except ValueError:
            number = number_type(-1)
        if not minimum <= number < float("inf"):
            kind = "an integer" if number_type is int else "a number"
            raise argparse.ArgumentTypeError(f"{text} is not allowed: give {kind} of at least {minimum:g}")
        return number

    return parse


@contextmanager
def optional_plot(file: Path) -> Iterator[None]:
    """Wrap a block that imports `plots` and writes `file`; without matplotlib, print a note and continue."""
    try:
        yield
    except ModuleNotFoundError as error:
        console().print(f"No plot: {error.name} is not installed (it is in the lab extra).", markup=False)
    else:
        console().print(f"plot: {file}", markup=False)


def copy_logs(folder: Path, destination: Path | None) -> None:
    """Copy the logs in `folder` and its subfolders, if there is a `destination`."""
    if destination is not None:
        for log in folder.rglob("*.log"):
            (kept := destination / log.relative_to(folder)).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(log, kept)


def run_command(body: Callable[[Tools], int]) -> int:
    """Run `body` in the prepared environment, always clean up, and print errors without a traceback."""
    try:
        with _interruptible(), prepared() as tools:
            return body(tools)
    except RetinueError as error:
        Console(stderr=True).print(error.detail, markup=False)
        return error.exit_code
    except KeyboardInterrupt:
        Console(stderr=True).print("Interrupted; all processes were stopped.")
        return EXIT_FAILED
