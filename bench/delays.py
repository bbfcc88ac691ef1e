"""Delay accuracy benchmark (goals 10 and 11): how closely write latency follows the simulated delays.

    python bench/delays.py                       # a table, and a plot: .bench/delays.png

A receipt has the delays drawn for its write and the time of each follower's acknowledgement. Three overheads are
measured:

* delivery: the deadline timer alone, in this process, with the same number of writes in flight and five deadlines each.
  It is the time until a write's third deadline fires, minus its third smallest delay: the simulation's overhead.
* acknowledgement: in a running cluster, the time until a follower's acknowledgement minus the delay drawn for it. This
  adds a loopback round trip, the follower's work, and waiting for a CPU core.
* whole excess: in a running cluster, the time until the third acknowledgement minus the third smallest drawn delay.

With all clients writing at once the machine is saturated, and the last two are mostly waiting for a core. `--pause-ms`
makes each client pause between writes.
"""

import argparse
import asyncio
import itertools
import random
import statistics
import sys
import time
from collections.abc import Sequence
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[1] / "src"), str(Path(__file__).resolve().parents[1])]

import uvloop

from bench.comparison.rounds import Plan
from bench.harness.results import Case, Measured, Outcome, at_most
from bench.harness.running import BENCH_DIR, at_least, console, new_table, optional_plot, run_command
from bench.systems.contract import Tools
from retinue.core.events import Outcome as WriteOutcome
from retinue.errors import EXIT_DONE, ClusterError
from retinue.lab.options import ExperimentSettings, NetworkConditions
from retinue.lab.results import Latency
from retinue.lab.targets.contract import Written
from retinue.lab.targets.retinue import StartedCluster, local_cluster
from retinue.node.links.delays import DeadlineTimer

QUORUM, FOLLOWERS = 3, 5
WARM_UP_SHARE = 0.2


CASES = (Case(10, 0, 1000, 10, 0.25), Case(10, 0, 1000, 1000, 0.25), Case(11, 0.1, 1, 10, 0.4))


def measure(
    folder: Path, cases: Sequence[Case], seconds: float, *, pause_ms: float = 0.0, synced: bool = False
) -> list[Measured]:
    """Start a cluster, and write for `seconds` with each case's delays. Raises `ClusterError` if a write fails."""

    async def run() -> list[Measured]:
        async with local_cluster(ExperimentSettings(followers=FOLLOWERS, memory=not synced), folder) as target:
            await target.set_quorum(QUORUM)
            return [await _measure(target, case, seconds, pause_ms) for case in cases]

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(run())


async def _measure(target: StartedCluster, case: Case, seconds: float, pause_ms: float) -> Measured:
    await target.simulate(NetworkConditions(min_delay_ms=case.min_ms, max_delay_ms=case.max_ms))
    delivery_ms = await _deliveries(case, max(1.0, min(seconds, 3.0)))
    from_ms = target.now_ms() + seconds * 1000 * WARM_UP_SHARE
    until_ms = from_ms + seconds * 1000
    writes: list[Written] = []

    async def client(number: int) -> None:
        for key in itertools.cycle(f"key{number}-{place}" for place in range(10)):
            if target.now_ms() >= until_ms:
                return
            writes.append(await target.write(key, "v" * 100, QUORUM))
            if pause_ms:
                await asyncio.sleep(pause_ms * random.uniform(0.5, 1.5) / 1000)

    await asyncio.gather(*(client(number) for number in range(case.in_flight)))
    failed = [written.detail for written in writes if written.outcome is not WriteOutcome.COMMITTED]
    counted = [written for written in writes if written.begun_ms >= from_ms]
    if failed or not counted:
        raise ClusterError(f"{case.name}: writes failed: {failed[0] if failed else 'no response'}")
    whole = [(written.acked_by, written.delays_ms) for written in counted if written.delays_ms]
    late_ms = [ack.ms - delays[ack.node] for acked_by, delays in whole for ack in acked_by]
    excess_ms = [acked_by[QUORUM - 1].ms - sorted(delays.values())[QUORUM - 1] for acked_by, delays in whole]
    return Measured(case, delivery_ms, late_ms, excess_ms, len(counted) / seconds)


class _Deadlines:
    """A closed loop of writes that consist only of five deadlines. The next starts when the third deadline fires."""

    def __init__(self, case: Case, until_s: float) -> None:
        self.case, self.until_s = case, until_s
        self.excess_ms: list[float] = []
        loop = asyncio.get_running_loop()
        self.timer: DeadlineTimer[tuple[_PendingWrite, float]] = DeadlineTimer(loop, self.due)
        self.ended: asyncio.Future[None] = loop.create_future()
        self.begin(case.in_flight)

    def begin(self, count: int) -> None:
        """Draw the delays of `count` writes, and schedule their deadlines."""
        items = []
        for _ in range(count):
            delays_ms = [random.uniform(self.case.min_ms, self.case.max_ms) for _ in range(FOLLOWERS)]
            write = _PendingWrite(time.monotonic(), sorted(delays_ms)[QUORUM - 1])
            items += [(write.begun_s + delay_ms / 1000, (write, delay_ms)) for delay_ms in delays_ms]
        self.timer.schedule(items)

    def due(self, items: list[tuple[_PendingWrite, float]]) -> None:
        """Record the deadlines that fired, and start a write for each completed one."""
        now_s = time.monotonic()
        complete = 0
        for write, _ in items:
            write.delivered += 1
            if write.delivered == QUORUM:
                self.excess_ms.append((now_s - write.begun_s) * 1000 - write.third_ms)
                complete += 1
        if now_s < self.until_s:
            self.begin(complete)
        elif not len(self.timer) and not self.ended.done():
            self.ended.set_result(None)


class _PendingWrite:
    """One write of `_Deadlines`."""

    __slots__ = ("begun_s", "delivered", "third_ms")

    def __init__(self, begun_s: float, third_ms: float) -> None:
        self.begun_s, self.third_ms, self.delivered = begun_s, third_ms, 0


async def _deliveries(case: Case, seconds: float) -> list[float]:
    run = _Deadlines(case, time.monotonic() + seconds)
    await run.ended
    run.timer.close()
    return run.excess_ms


def outcomes(goal: int, tools: Tools, plan: Plan) -> list[Outcome]:
    """The rows of goal 10 or 11 in the table of goals."""
    results = []
    for case in (case for case in CASES if case.goal == goal):
        rounds = measure(tools.data, [case] * plan.rounds, max(plan.seconds, 2.0))
        rows = [
            ("3rd delivery (timer alone)", [each.delivery_ms for each in rounds]),
            ("whole excess", [each.excess_ms for each in rounds]),
        ]
        acks_ms = statistics.median(statistics.fmean(each.acknowledgements_ms) for each in rounds)
        for what, values in rows:
            mean_ms = statistics.median(statistics.fmean(each) for each in values)
            results.append(
                at_most(
                    goal,
                    f"{case.name}: {what}",
                    mean_ms,
                    case.bound_ms,
                    goal=f"<= {case.bound_ms:g} ms",
                    ours=f"{mean_ms:.3f} ms",
                    note="" if what.startswith("3rd delivery") else f"any acknowledgement: {acks_ms:.3f} ms",
                )
            )
    return results


def main(argv: Sequence[str]) -> int:
    """Run the script, and return its exit code."""
    parser = argparse.ArgumentParser(prog="bench/delays.py", description="measure the accuracy of simulated delays")
    parser.add_argument("--seconds", type=at_least(0.5), default=10.0, help="seconds for each case (10)")
    parser.add_argument("--pause-ms", type=at_least(0.0), default=0.0, help="pause of a client between two writes (0)")
    parser.add_argument("--synced", action="store_true", help="sync to disk, instead of keeping all in memory")
    parser.add_argument("--plot", type=Path, default=BENCH_DIR / "delays.png", help="output file of the plot")
    arguments = parser.parse_args(argv)

    def body(tools: Tools) -> int:
        results = measure(tools.data, CASES, arguments.seconds, pause_ms=arguments.pause_ms, synced=arguments.synced)
        _show(results)
        with optional_plot(arguments.plot):
            from bench.harness import plots

            plots.write(plots.delays(results), arguments.plot)
        return EXIT_DONE

    return run_command(body)


def _show(results: list[Measured]) -> None:
    figures = ("mean ms", "p50", "p99", "wanted")
    table = new_table("goal", "delays", "writes/s", "what", *figures, right=("goal", "writes/s", *figures))
    for result in results:
        case = result.case
        first = (str(case.goal), case.name, f"{result.per_second:,.0f}")
        for what, values, wanted in (
            ("delivery (timer alone)", result.delivery_ms, f"<= {case.bound_ms:g}"),
            ("acknowledgement", result.acknowledgements_ms, ""),
            ("whole excess", result.excess_ms, f"<= {case.bound_ms:g}"),
        ):
            ms = Latency.of(values)
            table.add_row(*first, what, f"{ms.mean_ms:.3f}", f"{ms.p50_ms:.3f}", f"{ms.p99_ms:.3f}", wanted)
            first = ("", "", "")
    console().print(table)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
