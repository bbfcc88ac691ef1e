"""What measured latencies prove: whether their mean, and their spread, are those of theory."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy import stats

from retinue.lab.results import Verdict, judged
from retinue.lab.theory import NO_SPREAD_MS, Array, tabulated

# A law is rejected below this p-value. A report tests five quorums, so one report in a hundred rejects the law of a
# perfect system.
REJECTION_LEVEL = 0.002

# How many samples of the law a test simulates, and how many latencies it looks at.
SIMULATED_SAMPLES = 999
MOST_TESTED = 500

# What a healthy system may need beyond its simulated delays: a mean this much off theory is no finding.
TOLERANCE_MS = 5.0
TOLERANCE_SHARE = 0.03
STANDARD_ERRORS = 3.0

# The number of blocks into which writes are cut where neighbours wait for the same late entries.
BLOCKS = 10

# Fewer latencies than this agree with almost any law.
FEWEST_LATENCIES = 5


def standard_error(values: Array, blocks: NDArray[np.int64]) -> float:
    """How far chance moves the mean of values, of which those in the same block may depend on each other.

    `blocks`: the number of the block of each value. Infinite for a single block.
    """
    sums = np.bincount(blocks, weights=values - values.mean())
    return math.sqrt(sums.size) * float(sums.std(ddof=1)) / values.size if sums.size > 1 else math.inf


def standard_error_in_order(values: Array) -> float:
    """The same for values in their order of which neighbours depend on each other."""
    return standard_error(values, np.arange(values.size) // max(1, math.ceil(values.size / BLOCKS)))


def allowed_ms(theory_ms: float, standard_error_ms: float) -> float:
    """How far a mean may be from theory; `standard_error_ms` is how far chance moves the mean."""
    return STANDARD_ERRORS * standard_error_ms + max(TOLERANCE_MS, TOLERANCE_SHARE * theory_ms)


def latency_verdict(found: Iterable[tuple[float, float, float]]) -> Verdict:
    """Whether mean latencies are those of theory. Of each, in ms: the mean, theory, and how far they may differ."""
    agree: list[bool | None] = []
    farthest_ms = 0.0
    for mean_ms, expected_ms, most_ms in found:
        slower_ms = mean_ms - expected_ms
        if abs(slower_ms) > most_ms:
            agree.append(False)
            farthest_ms = max(farthest_ms, slower_ms, key=abs)
        else:
            # With an allowance this large, twice the latency of theory would agree too, and so would none.
            agree.append(None if most_ms >= expected_ms else True)
    slower = (
        "slower than theory" if farthest_ms > 0 else "faster than theory, so its delays are not those of the settings"
    )
    return judged(
        agree,
        yes="Mean latency is what theory gives for the simulated delays alone.",
        no=f"The cluster is up to {abs(farthest_ms):,.0f} ms {slower}.",
        undecided="There are too few writes, or too short delays, to tell.",
    )


def law_p_value(latencies_ms: Sequence[float] | Array, law: Any) -> float:
    """How often chance alone spreads latencies as far from the shape of the law as these; NaN for too few of them.

    The overhead is taken from the latencies themselves: they are moved to the mean of the law. This makes every sample
    fit better, so samples of the law are simulated and moved in the same way (as Lilliefors did, JASA 1967).
    Latencies have to be independent. Of more than 500, as many are tested, evenly chosen.
    """
    tested = np.asarray(latencies_ms)[:: max(1, math.ceil(len(latencies_ms) / MOST_TESTED))]
    if len(tested) < FEWEST_LATENCIES or law.standard_deviation() < NO_SPREAD_MS:
        return math.nan
    table, mean_ms = tabulated(law), law.mean()
    steps = np.arange(len(tested) + 1) / len(tested)

    def distance(samples_ms: Array, axis: int) -> Array:
        """The largest distance between the steps of each sample and the law (Kolmogorov and Smirnov)."""
        ordered = np.sort(np.moveaxis(samples_ms, axis, -1), axis=-1)
        expected = table.cdf(ordered + (mean_ms - ordered.mean(axis=-1, keepdims=True)))
        return np.asarray(np.maximum(steps[1:] - expected, expected - steps[:-1]).max(axis=-1))

    rng = np.random.default_rng(1)  # a report that is made again says the same
    result = stats.monte_carlo_test(
        tested,
        lambda size: table.icdf(rng.random(size)),
        distance,
        vectorized=True,
        n_resamples=SIMULATED_SAMPLES,
        alternative="greater",
    )
    return float(result.pvalue)


def law_verdict(p_values: Iterable[float]) -> Verdict:
    """Whether latencies are spread as the law of the delays says, whatever the overhead."""
    return judged(
        (None if math.isnan(p) else p >= REJECTION_LEVEL for p in p_values),
        yes="Latencies are spread as the law of the delays says.",
        no="Latencies are not spread as the law of the delays says.",
        undecided="There are too few writes to tell.",
    )
