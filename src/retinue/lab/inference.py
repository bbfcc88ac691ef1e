"""Statistical tests: whether measured latencies match theory, in their mean and in their distribution."""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy import stats

from retinue.lab.contention import unless_busy
from retinue.lab.results import NO, Row, Verdict, judged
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

# A healthy cluster's own work can take tens of ms, and vary by several. So delays with a smaller mean, or a smaller
# standard deviation, refute theory only if the writes are slower by more than such work takes.
SHORT_DELAY_MS = 50.0
SMALL_SPREAD_MS = 10.0

TOO_SHORT = "The delays are too short to tell from the cluster's own work: choose longer ones."
TOO_FEW = "There are too few acknowledged writes to decide."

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


def is_too_short(expected_ms: float, mean_ms: float) -> bool:
    """Whether the delays, and what a mean latency exceeds them by, are both too short to tell from a cluster's work."""
    return max(expected_ms, mean_ms - expected_ms) < SHORT_DELAY_MS


class MeanLatency(NamedTuple):
    """A measured mean latency, the mean that theory expects, and the tolerance between them."""

    mean_ms: float
    expected_ms: float
    tolerance_ms: float

    @classmethod
    def of(cls, row: Row) -> MeanLatency:
        """The figures in a row of a report."""
        return cls(row["mean (ms)"], row["expected (ms)"], row["allowed ± (ms)"])

    @property
    def slower_ms(self) -> float:
        """By how much the mean exceeds theory; negative if it is below."""
        return self.mean_ms - self.expected_ms

    @property
    def is_short(self) -> bool:
        """Whether the cluster's own work may explain an excess over theory."""
        return is_too_short(self.expected_ms, self.mean_ms)

    @property
    def agrees(self) -> bool | None:
        """Whether the mean matches theory; `None` if that is undecided. Overhead never makes a write faster."""
        if abs(self.slower_ms) <= self.tolerance_ms:
            # With a tolerance as large as the theory, zero latency and twice the theory would both pass.
            return None if self.tolerance_ms >= self.expected_ms else True
        return None if self.slower_ms > 0 and self.is_short else False


def latency_verdict(means: Sequence[MeanLatency], slowdown: float) -> Verdict:
    """Whether mean latencies match theory. `slowdown`: that of the machine during the run."""
    off_ms = [mean.slower_ms for mean in means if mean.agrees is False]
    if off_ms and min(off_ms) < 0:
        faster = f"The cluster is up to {-min(off_ms):,.0f} ms faster than theory"
        return Verdict(NO, f"{faster}, so its delays are not those of the settings.")
    verdict = judged(
        (mean.agrees for mean in means),
        yes="Mean latency matches theory for the simulated delays alone.",
        no=f"Writes were up to {max(off_ms, default=0):,.0f} ms slower than theory.",
        undecided=_why_undecided([mean for mean in means if mean.agrees is None]),
    )
    return unless_busy(verdict, slowdown)


def _why_undecided(means: Sequence[MeanLatency]) -> str:
    """Why the latencies that have these means decide nothing, and what to do."""
    return TOO_SHORT if any(mean.is_short for mean in means) else TOO_FEW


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


class Fit(NamedTuple):
    """The result of `fit_p_value` for some latencies, with their mean and the standard deviation of their theory."""

    p_value: float
    mean: MeanLatency
    spread_ms: float

    @property
    def is_narrow(self) -> bool:
        """Whether the delays vary so little that the variation of the overhead may change their shape."""
        return self.spread_ms < SMALL_SPREAD_MS

    @property
    def agrees(self) -> bool | None:
        """Whether the latencies have the predicted shape; `None` if that is undecided."""
        if math.isnan(self.p_value) or (self.mean.is_short and self.mean.agrees is None):
            return None
        if self.p_value >= REJECTION_LEVEL:
            return True
        return None if self.mean.is_short or self.is_narrow else False


def fit_verdict(fits: Sequence[Fit], slowdown: float) -> Verdict:
    """Whether latencies have the shape of the predicted distribution, whatever their mean."""
    unsure = [fit for fit in fits if fit.agrees is None]
    why = _why_undecided([fit.mean for fit in unsure])
    if why == TOO_FEW and any(fit.is_narrow for fit in unsure):
        why = "The delays vary too little to tell from the cluster's own work: choose a wider range."
    verdict = judged(
        (fit.agrees for fit in fits),
        yes="Latencies have the predicted shape. This test ignores their mean.",
        no="Latencies do not have the predicted shape.",
        undecided=why,
    )
    return unless_busy(verdict, slowdown)
