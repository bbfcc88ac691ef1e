"""The third analysis of a `quorum` run: what would happen if the followers had no versions, and the last arrival won.

The arrivals are computed. A write reaches a follower when its simulated delay has passed, and the receipt of each write
has its delays to all followers.
"""

from collections.abc import Collection, Iterator, Sequence
from statistics import median
from typing import NamedTuple

from retinue.lab.contention import MEASURE_AGAIN, why_busy
from retinue.lab.experiments.quorum_samples import SETTLED, WRITE, QuorumSample, QuorumSettings, acknowledged
from retinue.lab.histories.diagnosis import counted
from retinue.lab.options import Delivery
from retinue.lab.reports.figures import Panel, PlotSeries, plot
from retinue.lab.reports.phrases import listed
from retinue.lab.results import Analysis, Plot, grouped

PLOT_NAME = "race"
DRAWN_ARRIVALS = 10

MAX_OVERHEAD_SHARE = 0.05
"""The largest overhead at which the order of the writes' arrivals at a follower counts as known.

The overhead is the part of a latency that the simulated delays do not explain, and is given here as a share of their
range. Writes are timed by their client, so a larger overhead would blur the order.
"""

NOT_COMPARED = "the replicas were not compared after settling. Let a run finish, with followers that the lab can read."


class WriteArrival(NamedTuple):
    """A write at one follower. The writes of a key are numbered from 1, in the order of their versions."""

    at_ms: float
    number: int
    newest: int
    """The highest `number` among the key's writes that the follower has once this write has arrived."""

    @property
    def is_late(self) -> bool:
        """Whether a newer write of the same key reached the follower before this write."""
        return self.number < self.newest


class KeyArrivals(NamedTuple):
    """One key on one follower, with its writes in the order of their arrival."""

    quorum: int
    arrivals: list[WriteArrival]

    @property
    def writes_behind(self) -> int:
        """How many writes the cell would end behind the leader's if the last arrival won."""
        last = self.arrivals[-1]
        return last.newest - last.number


class Race(NamedTuple):
    """The computed order in which writes reached the followers, at those quorums for which it is known."""

    cells: list[KeyArrivals]
    differing: int
    """How many cells of these quorums really differed from the leader's after settling."""
    full_quorum: int
    """The quorum at which a write waits for every follower."""
    left_out: dict[str, list[int]]
    """The quorums whose order is unknown, by the reason and the advice."""
    why_none: str = ""
    """Why the run's settings allow no race at any quorum, and what to do."""


def race_of(settings: QuorumSettings, samples: Sequence[QuorumSample]) -> Race:
    """Compute the arrivals of each quorum that has the data for it."""
    if why_none := _why_no_race(settings):
        return Race([], 0, settings.followers, {}, why_none)
    cells, differing, left_out = [], 0, dict[str, list[int]]()
    for quorum, here in grouped(samples, "quorum").items():
        writes = [sample for sample in here if sample.kind == WRITE]
        settled = [sample for sample in here if sample.moment == SETTLED and sample.cells]
        if why := _why_order_is_unknown(settings, writes) or ("" if settled else NOT_COMPARED):
            left_out.setdefault(why, []).append(quorum)
            continue
        differing += sum(sample.differing for sample in settled)
        for of_key in grouped(writes, "key").values():
            cells += [KeyArrivals(quorum, _arrivals(of_key, follower)) for follower in range(settings.followers)]
    return Race(cells, differing, settings.followers, left_out)


def _why_no_race(settings: QuorumSettings) -> str:
    """The sentences on why no run with these settings can show a race, and what to do; empty if one can."""
    if settings.other_server:
        return "This server does not report the delay of each copy. `retinue check` tests a server for the race."
    if settings.delivery is not Delivery.INDEPENDENT:
        return "The race needs links on which writes can overtake each other: measure with --delivery=independent."
    if not settings.has_spread:
        return "The race needs delays that vary, so that writes overtake each other: give them a range."
    return ""


def _why_order_is_unknown(settings: QuorumSettings, writes: Sequence[QuorumSample]) -> str:
    """Why the simulated delays do not show which of these writes overtook others, and what to do; empty if they do.

    The delays come from the receipt of each write. A failed write has none, so all must have been acknowledged.
    """
    if not writes or len(acknowledged(writes)) < len(writes):
        return "not every write was acknowledged. Measure again."
    if any(len(write.delays_ms) != settings.followers for write in writes):
        return "the delays of some copies were not reported. Measure again while all followers are connected."
    overhead_ms = median(write.latency_ms - (write.drawn_ms or 0) for write in writes)
    if overhead_ms <= MAX_OVERHEAD_SHARE * (settings.max_delay_ms - settings.min_delay_ms):
        return ""
    if why_busy(settings.slowdown):
        return f"the busy machine blurred the order of arrival. {MEASURE_AGAIN}"
    return "the cluster's own work blurred the order of arrival. Measure with a wider range of delays."


def _arrivals(writes: Sequence[QuorumSample], follower: int) -> list[WriteArrival]:
    """The arrivals of one key's writes at one follower.

    Writes that share a version are sent together, after the last.
    """
    due = []
    for number, batch in enumerate(grouped(writes, "version").values(), 1):
        sent_ms = max(write.begun_ms for write in batch)
        due.append((sent_ms + batch[0].delays_ms[follower], number))
    arrivals, newest = [], 0
    for at_ms, number in sorted(due):
        newest = max(newest, number)
        arrivals.append(WriteArrival(at_ms, number, newest))
    return arrivals


def old_by_quorum(race: Race) -> dict[int, int]:
    """At each quorum, the number of cells that would have ended with an old value."""
    return {
        quorum: len([cell for cell in cells if cell.writes_behind])
        for quorum, cells in grouped(race.cells, "quorum").items()
    }


def race_analysis(race: Race) -> Analysis:
    """The analysis "What if the last arrival won?". It says what it leaves out, and why."""
    findings = _explain(race) if race.cells else ["This run cannot tell.", race.why_none]
    text = " ".join(filter(None, [*findings, *race_omissions(race)]))
    return Analysis("What if the last arrival won?", PLOT_NAME if race.cells else "", text)


def race_omissions(race: Race) -> list[str]:
    """For each reason why the analysis leaves out quorums, the sentences that say so."""
    return [
        f"The analysis of the race leaves out {_named(quorums)}, because {why}"
        for why, quorums in race.left_out.items()
    ]


def _named(quorums: Collection[int]) -> str:
    return f"{'quorum' if len(quorums) == 1 else 'the quorums'} {listed(map(str, quorums))}"


def _explain(race: Race) -> Iterator[str]:
    old = old_by_quorum(race)
    with_versions = f"{race.differing:,} differed from the leader's" if race.differing else "0 did"
    yield (
        f"Without versions, {sum(old.values()):,} of {counted(len(race.cells), 'cell')} would have ended with an old "
        f"value; with them, {with_versions}."
    )
    arrivals = [arrival for cell in race.cells for arrival in cell.arrivals]
    late = [arrival for arrival in arrivals if arrival.is_late]
    if late:
        yield (
            f"Each copy of a write has its own delay, so the copies race: {len(late):,} of {len(arrivals):,} reached "
            "their follower after a newer copy of the same key."
        )
    else:
        yield f"None of the {len(arrivals):,} copies reached its follower after a newer copy of the same key."
    yield (
        "A follower that stores whatever arrives would let such a late copy replace the newer value, and stay wrong if "
        "that copy is the last. Here the leader gives each write a version, and a follower keeps the highest."
    )
    yield f"The counts cover {_named(old)}."
    if at_full_quorum := old.get(race.full_quorum):
        yield f"Waiting for all followers is no cure: it would still leave {counted(at_full_quorum, 'old cell')}."
    yield "The arrivals are computed, not observed: each is the start of its write plus the delay that the leader drew."


def race_plot(race: Race) -> Plot:
    """Plot the last arrivals at the cell that would have ended furthest behind. At least one cell must be behind."""
    cell = max(race.cells, key=lambda cell: cell.writes_behind)
    arrivals = cell.arrivals[-DRAWN_ARRIVALS:]
    first, last = arrivals[0], arrivals[-1]
    with_versions = [(arrival.at_ms - first.at_ms, arrival.newest) for arrival in arrivals]
    without_versions = [(arrival.at_ms - first.at_ms, arrival.number) for arrival in arrivals]
    return plot(
        PLOT_NAME,
        "The write that one follower holds after each copy of one key has arrived.",
        Panel(
            f"Copies of one key reach one follower, the worst cell of the run (quorum {cell.quorum})",
            "computed time of arrival (ms)",
            "write that the follower holds",
            [
                PlotSeries(f"highest version wins: ends with write {last.newest}", with_versions, steps=True),
                PlotSeries(f"last arrival wins: would end with write {last.number}", without_versions, steps=True),
            ],
            bottom=min(arrival.number for arrival in arrivals) - 1,
            top=last.newest + 0.5,
        ),
    )
