"""Soak three nodes and a proxy, and measure whether their memory, descriptors, threads or disk grow.

    python -m bench.soak --minutes 45 --plot soak.png --json soak.json

The nodes use TLS and tokens, and forward writes, as after `retinue init`. `clients.py` has the load, `deployment.py`
the failovers, and `growth.py` the definition of growth. The exit status is 0 only if nothing has grown by more than 5 %
over the second half, and the load has kept its pace without an error.
"""

import argparse
import sys
import time
from pathlib import Path

import msgspec
from rich.markup import escape

from bench.harness.running import at_least, console, new_table, optional_plot, run_command
from bench.soak.deployment import NODES, Deployment, deployed
from bench.soak.growth import LIMIT, Growth, Sample, growths, pace
from bench.soak.load import Tally, running_load
from bench.systems.contract import Tools
from retinue.errors import EXIT_DONE, EXIT_FAILED

ROTATIONS = 6
"""In each rotation every node leads once. The second half has three rotations."""

SAMPLES_PER_TERM = 50

LEAST_PACE = 0.8
"""A load that slows down would hide growth."""


class Report(msgspec.Struct):
    """All results of a run."""

    minutes: float
    failovers: int
    lost_leaderships: int
    """How often a leader has lost its role apart from those."""
    cpu_cores: dict[str, float]
    """The mean CPU load of each process."""
    load: dict[str, Tally]
    paces: dict[str, float]
    """Each client's operations in the last rotation, divided by those in the rotation that ends at the middle."""
    growths: list[Growth]
    samples: list[Sample]

    @property
    def has_passed(self) -> bool:
        """Whether nothing has grown beyond the limit, and every kind of client has kept its pace without an error."""
        has_worked = min(self.paces.values()) >= LEAST_PACE and not any(tally.errors for tally in self.load.values())
        return has_worked and all(each.share <= LIMIT for each in self.growths)


def soak(deployment: Deployment, minutes: float, rotations: int) -> Report:
    """Run the load, and change the leader after each of the equally long terms."""
    terms, samples = rotations * NODES, []
    term_s = 60 * minutes / terms
    with running_load(deployment) as tallies:
        began_s, cpu_before_s = time.monotonic(), deployment.cpu_s()
        done = {name: [0] for name in tallies}
        for term in range(terms):
            if term:
                deployment.fail_over(is_planned=term % 2 == 1)
            for _ in range(SAMPLES_PER_TERM):
                time.sleep(term_s / SAMPLES_PER_TERM)
                deployment.keep_leader()
                samples.append(Sample(time.monotonic() - began_s, term // NODES, deployment.usage()))
                if samples[-1].time_s >= (term + 1) * term_s:
                    break
            for name, tally in tallies.items():
                done[name].append(tally.done)
            memory = ", ".join(f"{name} {usage['memory']:.1f}" for name, usage in samples[-1].usage.items())
            errors = sum(tally.errors.total() for tally in tallies.values())
            print(f"term {term + 1} of {terms}: {errors} errors; MiB: {memory}", file=sys.stderr)
        cores = {name: (cpu_s - cpu_before_s[name]) / samples[-1].time_s for name, cpu_s in deployment.cpu_s().items()}
    paces = {name: pace(totals[::NODES]) for name, totals in done.items()}
    return Report(minutes, terms - 1, deployment.lost_leaderships, cores, tallies, paces, growths(samples), samples)


def show(report: Report) -> None:
    """Print the load and the growth."""
    load = new_table("load", "done", "pace", "interrupted", "errors", right=("done", "pace", "interrupted"))
    for name, tally in report.load.items():
        errors = "; ".join(f"{count} x {text}" for text, count in tally.errors.items())
        load.add_row(
            name, f"{tally.done:,}", f"{report.paces[name]:.0%}", str(tally.interrupted), escape(errors) or "0"
        )
    numbers = ("before the middle", "at the end", "growth")
    table = new_table("process", "resource", *numbers, "", right=numbers)
    for each in report.growths:
        verdict = "" if each.share <= LIMIT else "too much"
        table.add_row(
            each.process, each.resource, f"{each.middle:.1f}", f"{each.end:.1f}", f"{each.share:+.1%}", verdict
        )
    cores = ", ".join(f"{name} {used:.2f}" for name, used in report.cpu_cores.items())
    console().print(load, table, f"Memory and disk are in MiB. CPU in cores: {cores}.")
    console().print(f"Failovers: {report.failovers}. Other losses of the leadership: {report.lost_leaderships}.")


def main() -> int:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(prog="python -m bench.soak", description=__doc__.splitlines()[0])
    parser.add_argument("--minutes", type=at_least(0.1), default=45.0, help="the duration (default: 45)")
    parser.add_argument(
        "--rotations",
        type=int,
        choices=range(2, 100, 2),
        default=ROTATIONS,
        metavar="N",
        help=f"how often each node leads; an even number (default: {ROTATIONS})",
    )
    parser.add_argument("--plot", type=Path, metavar="FILE", help="write a plot as PNG")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results and all samples")
    options = parser.parse_args()

    def run(tools: Tools) -> int:
        with deployed(tools.data) as deployment:
            report = soak(deployment, options.minutes, options.rotations)
        show(report)
        if options.json:
            options.json.parent.mkdir(parents=True, exist_ok=True)
            options.json.write_bytes(msgspec.json.encode(report))
        if options.plot:
            with optional_plot(options.plot):
                from bench.soak import plot

                plot.write(report.samples, options.plot)
        return EXIT_DONE if report.has_passed else EXIT_FAILED

    return run_command(run)


if __name__ == "__main__":
    sys.exit(main())
