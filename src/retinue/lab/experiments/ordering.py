"""The `ordering` experiment: the cost of in-order delivery and in-order acknowledgement (head-of-line blocking).

The same Poisson writes run twice: over links where entries overtake each other, and over in-order links. The first run
also yields a third latency, without more writes: that of a server which acknowledges writes in order.
"""

import itertools
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Annotated, Any

import msgspec
import numpy as np
from msgspec import Meta

from retinue.core.events import Outcome
from retinue.errors import SettingsError
from retinue.lab.experiments.contract import Experiment, Report, Run, check_target, choose_quorum
from retinue.lab.inference import MeanLatency, allowed_ms, latency_verdict, standard_error_in_order
from retinue.lab.loads import IN_FLIGHT_LIMIT, new_key_prefix, open_loop
from retinue.lab.options import LARGEST, Count, ExperimentSettings, LargestDelay, check_quorums
from retinue.lab.reports.figures import Panel, PlotSeries, plot, points
from retinue.lab.reports.phrases import but_failed, listed, rounded
from retinue.lab.results import (
    YES,
    Analysis,
    Latency,
    Plot,
    ResultTable,
    Row,
    RunSummary,
    all_succeeded,
    grouped,
    table,
)
from retinue.lab.targets.contract import Target, Unsuitable
from retinue.lab.theory import acks_in_order, links_in_order

INDEPENDENT, ACKNOWLEDGED, LINKS = KINDS = ("independent delays", "acknowledged in order", "links in order")
CONDITIONS = {
    INDEPENDENT: "with independent delays",
    ACKNOWLEDGED: "if acknowledged in order",
    LINKS: "with links in order",
}
"""How a sentence names each kind of order."""

CAUSES = (
    "With independent delays a write waits only for its own entries, at any write rate. "
    "On an in-order link, such as one TCP connection, a late entry blocks all later ones."
)
COMPUTED = (
    '"Acknowledged in order" is computed from the run with independent delays, as if each write had waited for all '
    "earlier ones."
)

MEAN_PLOT, P95_PLOT = "ordering-latency-over-rate", "ordering-p95-over-rate"

KEYS = 100
# At low rates the run is extended to this many writes, because the mean of fewer is too noisy.
MIN_WRITES = 200
# Each write in flight needs its own connection. A cluster started for the experiment accepts 5000.
OWN_IN_FLIGHT_LIMIT = 4000


class OrderingSettings(ExperimentSettings, frozen=True, kw_only=True):
    """Settings of `retinue lab ordering`."""

    takes_distances = False
    on_engines = None  # TCP delivers in order.
    max_delay_ms: LargestDelay = 1000.0
    quorum: Annotated[Count, Meta(description="write quorum")] = 3
    rates: Annotated[
        tuple[Annotated[float, Meta(gt=0, le=100_000)], ...],
        Meta(min_length=1, description="write rates, per second"),
    ] = (10, 100, 1000)
    duration_s: Annotated[
        float, Meta(ge=0.1, description="duration of each rate and delivery order; extended to reach 200 writes")
    ] = 8.0

    def __post_init__(self) -> None:
        super().__post_init__()
        check_quorums((self.quorum,), "--quorum", self.followers)
        if max(self.rates) * self.duration_s > LARGEST:
            raise SettingsError(
                f"--duration-s={self.duration_s:g} is not allowed at {max(self.rates):g} writes/s: give less, so that "
                f"at most {LARGEST:,} writes are sent."
            )

    def writes(self, rate_per_s: float) -> int:
        """How many writes are sent at this rate."""
        return max(MIN_WRITES, round(rate_per_s * self.duration_s))


class OrderingSample(msgspec.Struct, frozen=True, kw_only=True):
    """One write."""

    in_order: bool
    """Whether the links delivered in order."""
    rate_per_s: float
    sent_ms: float
    """When the write was scheduled to start, relative to the first write of the run."""
    latency_ms: float
    """The write's latency; for an unacknowledged write, the time until it failed."""
    version: int
    """The write's version; 0 if the server reports none."""
    acknowledged: bool


class Ordering(Experiment[OrderingSettings, OrderingSample]):
    """Independent delays compared with in-order links and in-order acknowledgements."""

    name = "ordering"
    title = "The price of order"
    question = "What does it cost when entries must arrive, or be acknowledged, in the order they were sent?"
    settings_type = OrderingSettings
    sample_type = OrderingSample

    def unused(self, target: Target, settings: OrderingSettings) -> dict[str, str]:
        """Report `delivery` as unused, because this experiment measures both delivery orders."""
        return {"delivery": "this experiment measures both delivery orders"}

    async def measure(self, target: Target, settings: OrderingSettings, run: Run[OrderingSample]) -> None:
        """Write at each rate over both kinds of links, then restore the network."""
        check_target(target, (settings.quorum,), "--quorum")
        if target.network is None:
            raise Unsuitable(
                "This cluster's links cannot be switched between independent delays and in-order delivery: omit "
                "--url to start a local cluster."
            )
        _check_in_flight(target, settings)
        before = target.conditions
        await choose_quorum(target, settings.quorum)
        longest_ms = {
            rate: settings.writes(rate) / rate * 1000 + settings.longest_delay_ms() for rate in settings.rates
        }
        run.expect(2 * sum(longest_ms.values()))
        try:
            for in_order in (False, True):
                await target.network.simulate(msgspec.structs.replace(settings.conditions, in_order_delivery=in_order))
                for rate_per_s in settings.rates:
                    kind = LINKS if in_order else INDEPENDENT
                    run.begin(f"{rate_per_s:g} writes/s, {kind}", longest_ms[rate_per_s])
                    await _write(target, settings, rate_per_s, in_order, run)
        finally:
            await target.network.simulate(before or settings.conditions)

    def report(self, settings: OrderingSettings, samples: Sequence[OrderingSample]) -> Report:
        """One row per kind of order and rate, and a plot of them."""
        rows = _rows(settings, samples)
        return Report(_summary(settings, samples, rows), _plots(settings, rows))


def _summary(settings: OrderingSettings, samples: Sequence[OrderingSample], rows: Sequence[Row]) -> RunSummary:
    acknowledged = all_succeeded(
        sum(sample.acknowledged for sample in samples), len(samples), "writes were acknowledged"
    )
    as_theory = latency_verdict([*map(MeanLatency.of, rows)], settings.slowdown)
    failures = but_failed(sum(not sample.acknowledged for sample in samples), len(samples), "writes")
    analyses = [Analysis("What does order cost?", MEAN_PLOT, "No write was acknowledged, so the cost is unknown.")]
    if rows:
        mean = f"{_at_highest_rate(rows, 'mean')}{failures}. {CAUSES} {as_theory.why}"
        p95 = f"{_at_highest_rate(rows, 'p95')}. Of the acknowledged writes, 95 % took at most this long. {COMPUTED}"
        analyses = [
            Analysis("What does order cost?", MEAN_PLOT, mean),
            Analysis("What does it cost the slow writes?", P95_PLOT, p95),
        ]
    return RunSummary(
        tables=[
            table(
                f"Latency at write quorum {settings.quorum} by order and rate, {settings.simulated_delay}",
                rows,
                "Writes arrive at random (Poisson); latency counts from the intended start.",
                "The figures count only acknowledged writes.",
                COMPUTED,
                keys=2,
            )
        ],
        analyses=analyses,
        workload=f"Writes start at random times, at quorum {settings.quorum}, with {settings.simulated_delay}.",
        key_table=_means_table(rows) if rows else None,
        conclusion=acknowledged.why if acknowledged.answer == YES else "",
        verdicts={"writes_acknowledged": acknowledged, "latency_as_theory": as_theory},
    )


def _at_highest_rate(rows: Sequence[Row], statistic: str) -> str:
    """The sentence that gives one latency `statistic` for each kind of order in `KINDS`, at a single write rate.

    That is the highest of the rates that have rows for the most kinds.
    """
    counts = Counter(row["writes/s"] for row in rows)
    rate = max(counts, key=lambda rate: (counts[rate], rate))
    latencies = listed(
        f"{rounded(row[f'{statistic} (ms)'])} ms {CONDITIONS[row['order']]}" for row in rows if row["writes/s"] == rate
    )
    return f"At {rate:,g} writes per second, the {statistic} latency was {latencies}"


def _means_table(rows: Sequence[Row]) -> ResultTable:
    """One row per rate, with the mean latency of each kind of order."""
    by_rate: dict[float, Row] = {}
    for row in sorted(rows, key=lambda row: row["writes/s"]):
        cells = by_rate.setdefault(row["writes/s"], {"writes/s": row["writes/s"]})
        cells[row["order"]] = (row["mean (ms)"], float(row["expected (ms)"]))
    return table("Mean latency in ms, with theory in parentheses", by_rate.values())


def _plots(settings: OrderingSettings, rows: Sequence[Row]) -> Iterator[Plot]:
    """Plot mean and p95 latency by rate, for the kinds of order that have rows."""
    if not rows:
        return
    rates = np.geomspace(min(settings.rates) / 1.5, max(settings.rates) * 1.5, 25)
    kinds = dict.fromkeys(row["order"] for row in rows)
    dists = {kind: [(float(rate), _dist(settings, kind, float(rate))) for rate in rates] for kind in kinds}
    figures: Sequence[tuple[str, str, str, Callable[[Any], float]]] = (
        (MEAN_PLOT, "Mean latency", "mean (ms)", lambda dist: dist.mean()),
        (P95_PLOT, "p95 latency", "p95 (ms)", lambda dist: float(dist.icdf(0.95))),
    )
    for name, heading, column, expected in figures:
        series = [
            PlotSeries(
                kind,
                points([row for row in rows if row["order"] == kind], "writes/s", column),
                [(rate, expected(dist)) for rate, dist in dists[kind]],
            )
            for kind in kinds
        ]
        title = f"{heading}, write quorum {settings.quorum}"
        panel = Panel(title, "writes per second", "latency (ms)", series, ticks=sorted(settings.rates), log="x")
        yield plot(name, f"{heading} by write rate, for each kind of order.", panel)


def _rows(settings: OrderingSettings, samples: Sequence[OrderingSample]) -> list[Row]:
    """The latencies of each kind of order at each rate. Each entry is a column."""
    runs = grouped([sample for sample in samples if sample.acknowledged], "in_order", "rate_per_s")
    found = []
    for kind in KINDS:
        for (in_order, rate_per_s), writes in runs.items():
            if in_order != (kind == LINKS):
                continue
            latencies_ms = acknowledged_in_order(writes) if kind == ACKNOWLEDGED else [w.latency_ms for w in writes]
            seen, dist = Latency.of(latencies_ms), _dist(settings, kind, rate_per_s)
            found.append(
                {
                    "order": kind,
                    "writes/s": rate_per_s,
                    "mean (ms)": seen.mean_ms,
                    "expected (ms)": dist.mean(),
                    "p95 (ms)": seen.p95_ms,
                    "expected p95 (ms)": float(dist.icdf(0.95)),
                    "allowed ± (ms)": allowed_ms(dist.mean(), standard_error_in_order(np.array(latencies_ms))),
                    "writes": seen.count,
                }
            )
    return found


def _dist(settings: OrderingSettings, kind: str, rate_per_s: float) -> Any:
    """The theoretical latency distribution for one kind of order, with Poisson writes at this rate."""
    if kind == INDEPENDENT:
        return settings.latency_dist(settings.quorum)
    model = acks_in_order if kind == ACKNOWLEDGED else links_in_order
    return model(settings.delay_dist, settings.quorum, settings.followers, rate_per_s)


def acknowledged_in_order(samples: Sequence[OrderingSample]) -> list[float]:
    """The latencies in ms if each write were acknowledged only after all earlier ones."""
    ordered = sorted(samples, key=lambda sample: (sample.version, sample.sent_ms))
    acked_times = itertools.accumulate((sample.sent_ms + sample.latency_ms for sample in ordered), max)
    return [acked_ms - sample.sent_ms for sample, acked_ms in zip(ordered, acked_times, strict=True)]


def _check_in_flight(target: Target, settings: OrderingSettings) -> None:
    """Reject rates that need more writes in flight than a node accepts connections: they would queue."""
    needed, limit = round(max(settings.rates) * settings.longest_delay_ms() / 1000), _in_flight_limit(target)
    if needed > limit:
        raise SettingsError(
            f"--rates={max(settings.rates):g} is not possible with these delays: up to {needed} writes would be in "
            f"flight, and the limit is {limit}; give a lower rate, shorter delays, or --simulated."
        )


def _in_flight_limit(target: Target) -> int:
    """The maximum number of writes in flight; simulated writes need no connections."""
    if target.virtual:
        return LARGEST
    return OWN_IN_FLIGHT_LIMIT if target.faults else IN_FLIGHT_LIMIT


async def _write(
    target: Target, settings: OrderingSettings, rate_per_s: float, in_order: bool, run: Run[OrderingSample]
) -> None:
    prefix, writes, first_ms, completed = new_key_prefix(target), settings.writes(rate_per_s), target.now_ms(), 0

    async def write(number: int, intended_ms: float) -> None:
        nonlocal completed
        written = await target.write(f"{prefix}{number % KEYS}", f"write {number}", settings.quorum)
        run.samples.append(
            OrderingSample(
                in_order=in_order,
                rate_per_s=rate_per_s,
                sent_ms=round(intended_ms - first_ms, 3),
                latency_ms=round(written.ended_ms - intended_ms, 3),
                version=written.version,
                acknowledged=written.outcome is Outcome.COMMITTED,
            )
        )
        completed += 1
        run.at(completed / writes)

    limit = _in_flight_limit(target)
    await open_loop(target, range(writes), rate_per_s, write, poisson_seed=settings.seed, in_flight_limit=limit)
