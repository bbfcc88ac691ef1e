"""Interleaved rounds: two systems run side by side and are loaded alternately, so that noise affects both alike."""

import statistics
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack

import msgspec

from bench.comparison.goals import SYSTEMS, Goal, Side
from bench.harness.results import FAILED, MET, NOT_MET, SKIPPED, Outcome
from bench.load.generator import LoadResult
from bench.systems.contract import System, Tools, Work
from retinue.errors import RetinueError
from retinue.lab.targets.engines.programs import ProgramMissing

_BUSY = 0.9


class Plan(msgspec.Struct, frozen=True):
    """How long to measure: `rounds` times each side, `seconds` each, with values of `value_bytes`."""

    rounds: int
    seconds: float
    value_bytes: int = 100


def run_goals(goals: Sequence[Goal], tools: Tools, plan: Plan, advance: Callable[[str, int], None]) -> list[Outcome]:
    """Measure the goals. `advance(label, steps)` reports progress."""
    outcomes: dict[Goal, Outcome] = {}
    for pair, group in _by_pair(goals).items():
        advance(" against ".join(dict.fromkeys(pair)), 0)
        outcomes |= zip(group, _run_pair(pair, group, tools, plan, advance), strict=True)
    return [outcomes[goal] for goal in goals]


def sides(goals: Sequence[Goal]) -> list[Side]:
    """The distinct sides of these goals, each next to its counterpart. One measurement serves all goals."""
    return list(dict.fromkeys(side for goal in goals for side in (goal.ours, goal.peer)))


def count_measurements(goals: Sequence[Goal]) -> int:
    """How many measurements one round of these goals takes."""
    return sum(len(sides(group)) for group in _by_pair(goals).values())


def _by_pair(goals: Sequence[Goal]) -> dict[tuple[str, str], list[Goal]]:
    pairs: dict[tuple[str, str], list[Goal]] = {}
    for goal in goals:
        pairs.setdefault(goal.systems, []).append(goal)
    return pairs


def _run_pair(
    pair: tuple[str, str], goals: list[Goal], tools: Tools, plan: Plan, advance: Callable[[str, int], None]
) -> Iterator[Outcome]:
    """Start two systems, load them alternately and stop them. Yields one outcome per goal."""
    wanted = sides(goals)
    measured: dict[Side, list[LoadResult]] = {side: [] for side in wanted}
    done = 0
    try:
        with ExitStack() as stack:
            running: dict[str, System] = {}
            for name in dict.fromkeys(pair):
                running[name] = stack.enter_context(SYSTEMS[name](tools))
            for number in range(plan.rounds):
                for side in wanted if number % 2 == 0 else reversed(wanted):
                    measured[side].append(running[side.system].work(_work(side, plan)))
                    advance("", 1)
                    done += 1
    except ProgramMissing as reason:
        verdict, note = SKIPPED, reason.detail
    except RetinueError as error:
        verdict, note = FAILED, error.detail
    else:
        verdict = note = ""
    advance("", plan.rounds * len(wanted) - done)
    for goal in goals:
        if verdict:
            yield Outcome(number=goal.number, what=goal.what, goal=_bound(goal), verdict=verdict, note=note)
        else:
            yield _evaluate(goal, measured[goal.ours], measured[goal.peer])


def _work(side: Side, plan: Plan) -> Work:
    return Work(
        what=side.what,
        connections=side.connections,
        seconds=plan.seconds,
        pipeline=side.pipeline,
        value_bytes=plan.value_bytes,
        route=side.route,
    )


def _evaluate(goal: Goal, ours: list[LoadResult], peer: list[LoadResult]) -> Outcome:
    values = [[float(getattr(result, goal.metric)) for result in results] for results in (ours, peer)]
    outcome = Outcome(
        number=goal.number,
        what=goal.what,
        goal=_bound(goal),
        verdict=FAILED,
        ours=_format_median(goal, values[0]),
        peer=_format_median(goal, values[1]),
        cpu=" / ".join(_cpu(results) for results in (ours, peer)),
        results={"ours": ours, "peer": peer},
    )
    errors = sum(sum(result.errors.values()) for result in ours + peer)
    if errors or not all(result.count for result in ours + peer):
        kinds = sorted({kind for result in ours + peer for kind in result.errors})
        outcome.note = f"{errors} requests failed ({', '.join(kinds)})" if errors else "a round had no responses"
        return outcome
    outcome.ratios = [mine / theirs for mine, theirs in zip(*values, strict=True)]
    outcome.verdict = MET if goal.met(statistics.median(outcome.ratios)) else NOT_MET
    if any(result.generator_cpu_s > _BUSY * result.seconds for result in ours + peer):
        outcome.note = "the load generator itself was the limit in some rounds"
    return outcome


def _cpu(results: list[LoadResult]) -> str:
    median_us = statistics.median(result.servers_cpu_us for result in results)
    return f"{median_us:.0f}" if median_us else "?"


def _bound(goal: Goal) -> str:
    return f"{'>=' if goal.at_least else '<='} {goal.bound:g}x"


def _format_median(goal: Goal, values: list[float]) -> str:
    median = statistics.median(values)
    return f"{median:,.0f}/s" if goal.at_least else f"{median / 1000:,.2f} ms"
