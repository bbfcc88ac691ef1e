"""Statistical tests: whether measured latencies match theory, in their mean and in their distribution."""

import math
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy import stats

from retinue.lab.results import Verdict, judged
from retinue.lab.theory import NO_SPREAD_MS, Array, tabulated

# A distribution is rejected below this p-value. A report tests five quorums, so one report in a hundred rejects a
# perfect system.
REJECTION_LEVEL = 0.002

# The number of Monte Carlo resamples, and the maximum number of latencies tested.
SIMULATED_SAMPLES = 999
MAX_TESTED = 500

# Overhead allowed beyond the simulated delays: a mean this far from theory is not a finding.
TOLERANCE_MS = 5.0
TOLERANCE_SHARE = 0.03
STANDARD_ERRORS = 3.0

# The number of blocks into which writes are split when neighbours wait for the same late entries.
BLOCKS = 10

# Fewer latencies than this fit almost any distribution.
MIN_LATENCIES = 5


def standard_error(values: Array, blocks: NDArray[np.int64]) -> float:
    """The standard error of the mean of values that may be correlated within a block.

    `blocks`: the block number of each value. Infinite for a single block.
    """
    sums = np.bincount(blocks, weights=values - values.mean())
    return math.sqrt(sums.size) * float(sums.std(ddof=1)) / values.size if sums.size > 1 else math.inf


def standard_error_in_order(values: Array) -> float:
    """The standard error of the mean of a sequence whose neighbours are correlated."""
    return standard_error(values, np.arange(values.size) // max(1, math.ceil(values.size / BLOCKS)))


def allowed_ms(theory_ms: float, standard_error_ms: float) -> float:
    """The tolerance of a mean around theory, given its standard error.

    The measured overhead is not added to the theory, because any slow server would then pass.
    """
    return STANDARD_ERRORS * standard_error_ms + max(TOLERANCE_MS, TOLERANCE_SHARE * theory_ms)


def latency_verdict(means: Iterable[tuple[float, float, float]]) -> Verdict:
    """Whether mean latencies match theory. Each tuple has the mean, the theory and the tolerance, in ms."""
    agree: list[bool | None] = []
    farthest_ms = 0.0
    for mean_ms, expected_ms, tolerance_ms in means:
        slower_ms = mean_ms - expected_ms
        if abs(slower_ms) > tolerance_ms:
            agree.append(False)
            farthest_ms = max(farthest_ms, slower_ms, key=abs)
        else:
            # With a tolerance this large, zero latency and twice the theory would both pass.
            agree.append(None if tolerance_ms >= expected_ms else True)
    slower = (
        "slower than theory" if farthest_ms > 0 else "faster than theory, so its delays are not those of the settings"
    )
    return judged(
        agree,
        yes="Mean latency matches theory for the simulated delays alone.",
        no=f"The cluster is up to {abs(farthest_ms):,.0f} ms {slower}.",
        undecided="There are too few writes, or the delays are too short, to decide.",
    )


def fit_p_value(latencies_ms: Sequence[float] | Array, dist: Any) -> float:
    """The p-value of a Kolmogorov-Smirnov test of the latencies against a distribution; NaN for too few.

    The overhead is estimated from the latencies, by shifting them to the distribution's mean. That improves every fit,
    so the null distribution is simulated with the same shift (Lilliefors, JASA 1967).

    Latencies must be independent. At most 500 are tested, evenly spaced.
    """
    tested = np.asarray(latencies_ms)[:: max(1, math.ceil(len(latencies_ms) / MAX_TESTED))]
    if len(tested) < MIN_LATENCIES or dist.standard_deviation() < NO_SPREAD_MS:
        return math.nan
    table, mean_ms = tabulated(dist), dist.mean()
    steps = np.arange(len(tested) + 1) / len(tested)

    def distance(samples_ms: Array, axis: int) -> Array:
        """The Kolmogorov-Smirnov statistic of each sample."""
        ordered = np.sort(np.moveaxis(samples_ms, axis, -1), axis=-1)
        expected = table.cdf(ordered + (mean_ms - ordered.mean(axis=-1, keepdims=True)))
        return np.asarray(np.maximum(steps[1:] - expected, expected - steps[:-1]).max(axis=-1))

    rng = np.random.default_rng(1)  # a rebuilt report gives the same result
    result = stats.monte_carlo_test(
        tested,
        lambda size: table.icdf(rng.random(size)),
        distance,
        vectorized=True,
        n_resamples=SIMULATED_SAMPLES,
        alternative="greater",
    )
    return float(result.pvalue)


def fit_verdict(p_values: Iterable[float]) -> Verdict:
    """Whether latencies fit the predicted distribution, regardless of overhead."""
    return judged(
        (None if math.isnan(p) else p >= REJECTION_LEVEL for p in p_values),
        yes="Latencies fit the predicted distribution.",
        no="Latencies do not fit the predicted distribution.",
        undecided="There are too few writes to decide.",
    )
