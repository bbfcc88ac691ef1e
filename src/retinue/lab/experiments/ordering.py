"""The experiment `ordering`: what it costs when messages must arrive, or be acknowledged, in the order they were sent.

The same Poisson writes run twice: over links where entries overtake each other, and over links that deliver in order.
From the first run a third latency follows, without further writes: that of a server which acknowledges writes in order.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Annotated, Any

import msgspec
import numpy as np
from msgspec import Meta

from retinue.core.events import Outcome
from retinue.errors import SettingsError
from retinue.lab.experiments.contract import Experiment, Report, Run, check_target, choose_quorum
from retinue.lab.inference import allowed_ms, latency_verdict, standard_error_in_order
from retinue.lab.loads import IN_FLIGHT_LIMIT, new_keys, open_loop
from retinue.lab.options import LARGEST, Count, ExperimentSettings, LargestDelay, check_quorums
from retinue.lab.reports.figures import Panel, Series, plot, points
from retinue.lab.results import Latency, Plot, Row, Summary, all_succeeded, grouped, table
from retinue.lab.targets.contract import Target, Unsuitable
from retinue.lab.theory import answers_in_order, links_in_order

INDEPENDENT, ACKNOWLEDGED, LINKS = KINDS = ("independent delays", "acknowledged in order", "links in order")

KEYS = 100
# At a low rate the run is extended until it has this many writes, because the mean of fewer scatters too much.
FEWEST_WRITES = 200
# Each write under way has a connection of its own. A cluster that is started for the experiment takes 5000 of them.
OWN_IN_FLIGHT_LIMIT = 4000


class OrderingSettings(ExperimentSettings, frozen=True, kw_only=True):
    """What `retinue lab ordering` can be told."""

    takes_distances = False
    on_engines = None  # TCP delivers in order.
    max_delay_ms: LargestDelay = 1000.0
    quorum: Annotated[Count, Meta(description="write quorum")] = 3
    rates: Annotated[
        tuple[Annotated[float, Meta(gt=0, le=100_000)], ...],
        Meta(min_length=1, description="rates of the writes, per second"),
    ] = (10, 100, 1000)
    duration_s: Annotated[
        float, Meta(ge=0.1, description="how long each rate lasts, for each kind of delivery, or longer for 200 writes")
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
        return max(FEWEST_WRITES, round(rate_per_s * self.duration_s))


class OrderingSample(msgspec.Struct, frozen=True, kw_only=True):
    """One acknowledged write. `in_order`: over links that deliver in order. `sent_ms`: from the first write of the run.

    `version`: 0 where the server does not tell. Writes that were not acknowledged have `latency_ms` as the time until
    that was known, and `acknowledged` false.
    """

    in_order: bool
    rate_per_s: float
    sent_ms: float
    latency_ms: float
    version: int
    acknowledged: bool


class Ordering(Experiment[OrderingSettings, OrderingSample]):
    """Independent delays against links, and acknowledgements, in order."""

    name = "ordering"
    title = "The price of order"
    question = "What does it cost when entries must arrive, or be acknowledged, in the order they were sent?"
    settings_type = OrderingSettings
    sample_type = OrderingSample

    async def measure(self, target: Target, settings: OrderingSettings, run: Run[OrderingSample]) -> None:
        """Write at each rate over both kinds of links; the network is as it was before at the end."""
        check_target(target, (settings.quorum,), "--quorum")
        if target.network is None:
            raise Unsuitable(
                "The links of this cluster cannot be changed between independent delays and delivery in order: start "
                "one of our own, without --url."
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
        """A row for each kind of order and each rate; the picture shows them."""
        rows = _rows(settings, samples)
        return Report(_summary(settings, samples, rows), _pictures(settings, rows))


def _summary(settings: OrderingSettings, samples: Sequence[OrderingSample], rows: Sequence[Row]) -> Summary:
    acknowledged = all_succeeded(
        sum(sample.acknowledged for sample in samples), len(samples), "writes were acknowledged"
    )
    means = {(row["order"], row["writes/s"]): row["mean (ms)"] for row in rows}
    highest = max(settings.rates)
    compared = ", ".join(f"{means[kind, highest]:,.0f} ms ({kind})" for kind in KINDS if (kind, highest) in means)
    return Summary(
        tables=[
            table(
                f"Latency at write quorum {settings.quorum} by order and rate, {settings.simulated_delay}",
                rows,
                "Writes arrive at random (Poisson); latency counts from the intended start.",
                "Acknowledged in order: the run with independent delays, if writes were answered in their order.",
                keys=2,
                printed=6,
            )
        ],
        reading=[
            "With independent delays a write waits for its own copies only, at any rate of writes.",
            "Where a link delivers in order, as one TCP connection does, a late entry holds up all that follow.",
        ],
        conclusion=f"At {highest:,g} writes/s the mean latency is {compared}." if compared else acknowledged.why,
        verdicts={
            "writes_acknowledged": acknowledged,
            "latency_as_theory": latency_verdict(
                (row["mean (ms)"], row["expected (ms)"], row["allowed ± (ms)"]) for row in rows
            ),
        },
    )


def _pictures(settings: OrderingSettings, rows: Sequence[Row]) -> Iterator[Plot]:
    """Mean and p95 over the rate."""
    if not rows:
        return
    rates = np.geomspace(min(settings.rates) / 1.5, max(settings.rates) * 1.5, 25)
    laws = {kind: [(float(rate), _law(settings, kind, float(rate))) for rate in rates] for kind in KINDS}
    figures: Sequence[tuple[str, str, Callable[[Any], float]]] = (
        ("Mean latency", "mean (ms)", lambda law: law.mean()),
        ("p95 latency", "p95 (ms)", lambda law: float(law.icdf(0.95))),
    )
    yield plot(
        "ordering-latency-over-rate",
        "With independent delays latency does not depend on the rate; in order it rises to the largest delay.",
        *(
            Panel(
                f"{heading}, write quorum {settings.quorum}",
                "writes per second",
                "latency (ms)",
                [
                    Series(
                        kind,
                        points([row for row in rows if row["order"] == kind], "writes/s", column),
                        [(rate, expected(law)) for rate, law in laws[kind]],
                    )
                    for kind in KINDS
                ],
                ticks=sorted(settings.rates),
                log="x",
            )
            for heading, column, expected in figures
        ),
    )


def _rows(settings: OrderingSettings, samples: Sequence[OrderingSample]) -> list[Row]:
    """The latencies of each kind of order at each rate. Each entry is a column."""
    runs = grouped([sample for sample in samples if sample.acknowledged], "in_order", "rate_per_s")
    found = []
    for kind in KINDS:
        for (in_order, rate_per_s), writes in runs.items():
            if in_order != (kind == LINKS):
                continue
            latencies_ms = acknowledged_in_order(writes) if kind == ACKNOWLEDGED else [w.latency_ms for w in writes]
            seen, law = Latency.of(latencies_ms), _law(settings, kind, rate_per_s)
            found.append(
                {
                    "order": kind,
                    "writes/s": rate_per_s,
                    "mean (ms)": seen.mean_ms,
                    "expected (ms)": law.mean(),
                    "p95 (ms)": seen.p95_ms,
                    "expected p95 (ms)": float(law.icdf(0.95)),
                    "allowed ± (ms)": allowed_ms(law.mean(), standard_error_in_order(np.array(latencies_ms))),
                    "writes": seen.count,
                }
            )
    return found


def _law(settings: OrderingSettings, kind: str, rate_per_s: float) -> Any:
    """What theory says of one kind of order; Poisson writes at this rate."""
    if kind == INDEPENDENT:
        return settings.latency_law(settings.quorum)
    law = answers_in_order if kind == ACKNOWLEDGED else links_in_order
    return law(settings.delay_law, settings.quorum, settings.followers, rate_per_s)


def acknowledged_in_order(samples: Sequence[OrderingSample]) -> list[float]:
    """The latencies if each write were answered only when all before it are answered, too, in ms."""
    ordered = sorted(samples, key=lambda sample: (sample.version, sample.sent_ms))
    answered = itertools.accumulate((sample.sent_ms + sample.latency_ms for sample in ordered), max)
    return [answered_ms - sample.sent_ms for sample, answered_ms in zip(ordered, answered, strict=True)]


def _check_in_flight(target: Target, settings: OrderingSettings) -> None:
    """Refuse rates at which more writes would be under way than a node takes connections: they would wait outside."""
    most, limit = round(max(settings.rates) * settings.longest_delay_ms() / 1000), _in_flight_limit(target)
    if most > limit:
        raise SettingsError(
            f"--rates={max(settings.rates):g} is not possible with these delays: up to {most} writes would be under "
            f"way, and at most {limit} may; give a lower rate, shorter delays, or --simulated."
        )


def _in_flight_limit(target: Target) -> int:
    """How many writes may be under way at once; simulated ones need no connections."""
    if target.virtual:
        return LARGEST
    return OWN_IN_FLIGHT_LIMIT if target.faults else IN_FLIGHT_LIMIT


async def _write(
    target: Target, settings: OrderingSettings, rate_per_s: float, in_order: bool, run: Run[OrderingSample]
) -> None:
    fresh, writes, first_ms, answered = new_keys(target), settings.writes(rate_per_s), target.now_ms(), 0

    async def write(number: int, intended_ms: float) -> None:
        nonlocal answered
        written = await target.write(f"{fresh}{number % KEYS}", f"write {number}", settings.quorum)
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
        answered += 1
        run.at(answered / writes)

    limit = _in_flight_limit(target)
    await open_loop(target, range(writes), rate_per_s, write, poisson_seed=settings.seed, in_flight_limit=limit)
