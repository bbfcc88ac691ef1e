"""Probability theory of quorums: latency, staleness, and the cost of ordering.

The model: every entry takes an independent, identically distributed delay to each of n followers, nothing is lost, and
nothing else takes time. A write is acknowledged when it reaches the k-th follower. docs/internals/theory.md derives the
formulas. There are few formulas for writes that wait for each other, so `simulated` runs a Monte Carlo simulation of
the delays alone, without nodes.

Distributions have the scipy.stats methods `mean()`, `standard_deviation()`, `cdf(t)`, `icdf(p)`. Times are in ms.
"""

import functools
import math
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray
from scipy import special, stats
from scipy.integrate import cumulative_trapezoid

from retinue.errors import SettingsError
from retinue.node.links.network import LOGNORMAL_SIGMA

Array = NDArray[np.float64]

# scipy has no degenerate distribution. A spread of one nanosecond is negligible, and all formulas hold.
NO_SPREAD_MS = 1e-6

# With more followers, rounding spoils the sixth digit of the alternating sum of `links_in_order`.
MAX_IN_ORDER_LINKS = 24

_Exponential = stats.make_distribution(stats.expon)
_Lognormal = stats.make_distribution(stats.lognorm)

# Probabilities at which distributions are tabulated: dense in both tails, where extreme quorums' latencies lie.
_LEVELS = special.ndtr(np.linspace(-6, 6, 2001))
_MIDDLES = (np.arange(2000) + 0.5) / 2000


@functools.lru_cache(maxsize=64)
def delay_dist(distribution: str, min_ms: float, max_ms: float) -> Any:
    """The distribution of one simulated delay; `retinue.node.links.network` defines the names and limits."""
    if distribution == "fixed" or min_ms == max_ms:
        return stats.Uniform(a=max_ms, b=max_ms + NO_SPREAD_MS)
    width_ms = max_ms - min_ms
    if distribution == "exponential":
        return _Exponential() * width_ms + min_ms
    if distribution == "lognormal":
        return _Lognormal(s=LOGNORMAL_SIGMA) * (width_ms / 2) + min_ms
    return stats.Uniform(a=min_ms, b=max_ms)


@functools.lru_cache(maxsize=256)
def latency_dist(delay: Any, k: int, n: int) -> Any:
    """The latency of a write at quorum k: the k-th smallest of n delays (David and Nagaraja, 2003)."""
    return stats.order_statistic(delay, r=k, n=n)


def stale_probability(delay: Any, k: int, n: int, t_ms: Any) -> Any:
    """The probability that a follower chosen at random lacks a write `t_ms` after its acknowledgement.

    A follower lacks it if its own delay exceeds the k-th smallest of the n - 1 others by more than t.
    """
    times_ms = np.maximum(t_ms, 1e-3)  # so that entries with a fixed delay count as arrived
    if k >= n:
        return np.zeros_like(times_ms)
    others_ms = latency_dist(delay, k, n - 1).icdf(_MIDDLES)
    return delay.ccdf(times_ms[..., None] + others_ms).mean(axis=-1)


def missed_by_readers(k: int, n: int, readers: int) -> float:
    """The probability that `readers` followers chosen at random, read at the acknowledgement, all lack the write.

    C(n-k, R) / C(n, R): Bailis, Venkataraman, Franklin, Hellerstein, Stoica, Probabilistically Bounded Staleness for
    Practical Partial Quorums, VLDB 2012, equation 1.
    """
    return math.comb(n - k, readers) / math.comb(n, readers)


class Tabulated:
    """A distribution given by a table of its CDF."""

    def __init__(self, times_ms: Array, probabilities: Array) -> None:
        self._times_ms = times_ms
        self._probabilities = np.maximum.accumulate(np.clip(probabilities, 0.0, 1.0))

    def mean(self) -> float:
        """The mean: the integral of the survival function."""
        return float(self._times_ms[0] + np.trapezoid(1 - self._probabilities, self._times_ms))

    def cdf(self, t: Any) -> Any:
        """The probability of at most `t`."""
        return np.interp(t, self._times_ms, self._probabilities, left=0.0, right=1.0)

    def icdf(self, p: Any) -> Any:
        """The `p` quantile."""
        return np.interp(p, self._probabilities, self._times_ms)


def tabulated(dist: Any) -> Tabulated:
    """Tabulate a distribution, for millions of fast evaluations."""
    return Tabulated(dist.icdf(_LEVELS), _LEVELS)


def acks_in_order(delay: Any, k: int, n: int, writes_per_s: float) -> Tabulated:
    """The latency of a write that is acknowledged no sooner than earlier ones, with Poisson writes.

    P(L <= t) = F_k(t) exp(-lambda * integral from t of 1 - F_k): a write that began s earlier is still pending with
    probability 1 - F_k(t + s), and the number of such writes is Poisson.
    """
    times_ms = np.unique(delay.icdf(_LEVELS))
    dist = latency_dist(delay, k, n)
    until_ms = cumulative_trapezoid(dist.ccdf(times_ms), times_ms, initial=0)
    return Tabulated(times_ms, dist.cdf(times_ms) * np.exp(-writes_per_s / 1000 * (until_ms[-1] - until_ms)))


def links_in_order(delay: Any, k: int, n: int, writes_per_s: float) -> Tabulated:
    """The latency of a write on links that deliver in order, as one TCP connection does, with Poisson writes.

    j given links have all delivered by t with A_j = F^j exp(-lambda * integral from t of 1 - F^j); links wait for the
    same writes, so A_j is above A_1^j. At least k of n have with the sum over j = k..n of
    (-1)^(j-k) C(j-1, k-1) C(n, j) A_j (Feller, An Introduction to Probability Theory and Its Applications, volume 1,
    1968, section IV.5). Raises `SettingsError` for more than 24 followers, where rounding spoils that sum.
    """
    if n > MAX_IN_ORDER_LINKS:
        raise SettingsError(
            f"The theory of in-order links is computed for at most {MAX_IN_ORDER_LINKS} followers, not {n}."
        )
    times_ms = np.unique(delay.icdf(_LEVELS))
    total = np.zeros(times_ms.shape)
    for j in range(k, n + 1):
        all_delivered = acks_in_order(delay, j, j, writes_per_s).cdf(times_ms)
        total += (-1) ** (j - k) * math.comb(j - 1, k - 1) * math.comb(n, j) * all_delivered
    return Tabulated(times_ms, total)


# --- writes that wait for each other ---

# The maximum number of writes simulated for in-order links; the result has converged by then.
MAX_DRAWN_WRITES = 5000
MAX_DRAWS = 2000
MAX_ARRIVALS = 4_000_000


class SimulatedLoad(msgspec.Struct, frozen=True, kw_only=True):
    """Writes to simulate at the write quorum `quorum`."""

    writes: int
    quorum: int
    followers: int
    in_order: bool = False
    """Whether the links deliver in order, so that no write overtakes another."""
    clients: int = 0
    """The number of closed-loop clients; 0 for one write every `gap_ms`."""
    gap_ms: float = 0.0


class Simulated(NamedTuple):
    """The times of the writes in many Monte Carlo draws of a `SimulatedLoad`.

    `begun_ms` and `acked_ms` have the shape (draws, writes), and `arrived_ms` has (draws, writes, followers).
    """

    begun_ms: Array
    acked_ms: Array
    arrived_ms: Array


@functools.lru_cache(maxsize=32)
def simulated(delay: Any, load: SimulatedLoad) -> Simulated:
    """Simulate the writes of a load in many Monte Carlo draws at once, with delays from the distribution `delay`."""
    draws = max(20, min(MAX_DRAWS, MAX_ARRIVALS // (load.writes * load.followers)))
    rng, rows = np.random.default_rng(1), np.arange(draws)
    arrived_ms = np.round(delay.icdf(rng.random((draws, load.writes, load.followers))), 3)
    begun_ms = np.tile(np.arange(load.writes) * load.gap_ms, (draws, 1))
    acked_ms, free_ms = np.zeros_like(begun_ms), np.zeros((draws, max(load.clients, 1)))
    for write in range(load.writes):
        if load.clients:
            client = free_ms.argmin(axis=1)
            begun_ms[:, write] = free_ms[rows, client]
        arrivals_ms = arrived_ms[:, write]
        arrivals_ms += begun_ms[:, write, None]
        if load.in_order and write:
            np.maximum(arrivals_ms, arrived_ms[:, write - 1], out=arrivals_ms)
        acked_ms[:, write] = np.partition(arrivals_ms, load.quorum - 1, axis=1)[:, load.quorum - 1]
        if load.clients:
            free_ms[rows, client] = acked_ms[:, write]
    return Simulated(begun_ms, acked_ms, arrived_ms)


class DrawnLatency(Tabulated):
    """The latency distribution of writes that wait for each other; `latencies_ms`: draws x writes."""

    def __init__(self, latencies_ms: Array) -> None:
        super().__init__(np.quantile(latencies_ms, _LEVELS), _LEVELS)
        self._latencies_ms = latencies_ms

    def standard_deviation(self) -> float:
        """The standard deviation of independent latencies whose mean would have the same standard error."""
        return float(self._latencies_ms.mean(axis=1).std() * math.sqrt(self._latencies_ms.shape[1]))
