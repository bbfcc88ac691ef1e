"""The formulas against the simulated network, closed forms and random samples; and the statistical tests."""

import math
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from retinue.errors import SettingsError
from retinue.lab.inference import REJECTION_LEVEL, fit_p_value
from retinue.lab.theory import (
    Array,
    DrawnLatency,
    SimulatedLoad,
    Tabulated,
    acks_in_order,
    delay_dist,
    latency_dist,
    links_in_order,
    missed_by_readers,
    simulated,
    stale_probability,
)
from retinue.node.links.network import LinkConditions
from retinue.plumbing.settings import Distribution

N = 5
QUORUMS = range(1, N + 1)
UNIFORM = ("uniform", 0.0, 1000.0)
DISTRIBUTIONS = [UNIFORM, ("uniform", 50.0, 800.0), ("exponential", 10.0, 310.0), ("lognormal", 20.0, 420.0)]
LEVELS = np.linspace(0.001, 0.999, 500)

# A sound test fails one time in 16,000 at this many standard errors, and the seeds are fixed.
STANDARD_ERRORS = 4

dists = pytest.mark.parametrize("dist", DISTRIBUTIONS, ids=str)


def assert_mean(samples: Array, expected: float) -> None:
    assert abs(samples.mean() - expected) < STANDARD_ERRORS * samples.std(ddof=1) / math.sqrt(samples.size)


@dists
def test_a_distribution_is_the_one_that_the_simulated_network_draws_from(
    dist: tuple[Distribution, float, float],
) -> None:
    conditions = LinkConditions(*dist)
    assert delay_dist(*dist).icdf(LEVELS) == pytest.approx([conditions.quantile(float(p)) for p in LEVELS], rel=1e-9)


@pytest.mark.parametrize("dist", [("fixed", 0.0, 80.0), ("uniform", 80.0, 80.0), ("lognormal", 80.0, 80.0)], ids=str)
def test_without_spread_everything_arrives_at_once(dist: tuple[str, float, float]) -> None:
    delay = delay_dist(*dist)
    for k in QUORUMS:
        assert latency_dist(delay, k, N).mean() == pytest.approx(80)
        assert links_in_order(delay, k, N, 100).mean() == pytest.approx(80)
        assert stale_probability(delay, k, N, 0.0) == 0


@dists
def test_independent_delays_behave_as_computed(dist: tuple[str, float, float]) -> None:
    delay = delay_dist(*dist)
    drawn = delay.icdf(np.random.default_rng(2).random((8_000, N)))
    for k in QUORUMS:
        latency = np.sort(drawn, axis=1)[:, k - 1]
        assert_mean(latency, latency_dist(delay, k, N).mean())
        for t_ms in (0.0, 50.0, 200.0, 500.0):
            # All followers are alike, so the first is a random one.
            stale = np.asarray(drawn[:, 0] > latency + t_ms, dtype=float)
            expected = float(stale_probability(delay, k, N, t_ms))
            assert abs(stale.mean() - expected) < STANDARD_ERRORS * math.sqrt(max(expected, 1e-4) / stale.size)
        for readers in QUORUMS:
            lacking = (drawn[:, :readers] > latency[:, None]).all(axis=1).mean()
            assert lacking == pytest.approx(missed_by_readers(k, N, readers), abs=0.03)


def test_an_exponential_distribution_is_memoryless() -> None:
    times_ms = np.linspace(0, 2000, 50)
    for k in range(1, N):
        stale = stale_probability(delay_dist("exponential", 10, 310), k, N, times_ms)
        assert stale == pytest.approx((N - k) / N * np.exp(-times_ms / 300), abs=1e-3)


@dists
@pytest.mark.parametrize("ordered", [acks_in_order, links_in_order])
def test_order_costs_nothing_at_rate_zero_and_more_with_every_write(
    ordered: Callable[[Any, int, int, float], Tabulated], dist: tuple[str, float, float]
) -> None:
    delay = delay_dist(*dist)
    for k in QUORUMS:
        alone = latency_dist(delay, k, N)
        assert ordered(delay, k, N, 0).mean() == pytest.approx(alone.mean(), rel=1e-4)
        assert ordered(delay, k, N, 0).icdf(LEVELS) == pytest.approx(alone.icdf(LEVELS), rel=2e-3)
        means = [ordered(delay, k, N, rate).mean() for rate in (0, 1, 10, 100, 1000, 100_000)]
        assert means == sorted(set(means))


def test_order_costs_what_was_computed() -> None:
    delay, writes_per_s = delay_dist(*UNIFORM), 20.0
    rng = np.random.default_rng(3)
    # Histories that end with the write in question: how long before it each began, and the delays. Two seconds are long
    # enough that nothing older is in the way.
    before_ms = np.cumsum(rng.exponential(1000 / writes_per_s, (2_000, 80)), axis=1)
    before_ms = np.concatenate([np.zeros((2_000, 1)), before_ms], axis=1)
    drawn = delay.icdf(rng.random((2_000, 81, N)))
    of_links = np.sort((drawn - before_ms[:, :, None]).max(axis=1), axis=1)
    of_acks = (np.sort(drawn, axis=2) - before_ms[:, :, None]).max(axis=1)
    for k in QUORUMS:
        assert_mean(of_links[:, k - 1], links_in_order(delay, k, N, writes_per_s).mean())
        assert_mean(of_acks[:, k - 1], acks_in_order(delay, k, N, writes_per_s).mean())


@pytest.mark.slow
def test_drawn_writes_wait_as_computed() -> None:
    delay = delay_dist(*UNIFORM)

    def latency(quorum: int, **load: Any) -> DrawnLatency:
        drawn = simulated(delay, SimulatedLoad(writes=200, quorum=quorum, followers=N, **load))
        return DrawnLatency((drawn.acked_ms - drawn.begun_ms)[:, 50:])

    for k in QUORUMS:
        dist = latency_dist(delay, k, N)
        apart, close = latency(k, in_order=True, gap_ms=1000), latency(k, in_order=True, gap_ms=10)
        for drawn in (latency(k, clients=10), apart):
            assert drawn.mean() == pytest.approx(dist.mean(), rel=0.01)
            assert drawn.standard_deviation() == pytest.approx(dist.standard_deviation(), rel=0.1)
        # Poisson writes overlap more than writes at a fixed rate, but hardly so among 50 others.
        assert close.mean() == pytest.approx(links_in_order(delay, k, N, 100).mean(), rel=0.02)


def test_many_links_in_order_stay_exact_and_more_are_refused() -> None:
    for k in (1, 12, 24):
        assert links_in_order(delay_dist(*UNIFORM), k, 24, 0).mean() == pytest.approx(1000 * k / 25, rel=1e-4)
    with pytest.raises(SettingsError, match=r"at most 24 followers, not 25\.$"):
        links_in_order(delay_dist(*UNIFORM), 3, 25, 10)


@pytest.mark.slow(unless=["300.0"])
@pytest.mark.parametrize("overhead_ms", [0.0, 300.0])
def test_the_right_distribution_is_rejected_at_the_nominal_rate(overhead_ms: float) -> None:
    dist = latency_dist(delay_dist(*UNIFORM), 2, N)
    rng = np.random.default_rng(6)
    chances = np.array([fit_p_value(overhead_ms + dist.icdf(rng.random(50)), dist) for _ in range(100)])
    assert_mean(chances, 0.5)
    assert 0.02 <= (chances <= 0.1).mean() <= 0.22, "about one in ten"


def test_another_distribution_is_rejected_and_too_few_latencies_are_not_judged() -> None:
    dist = latency_dist(delay_dist(*UNIFORM), 3, N)
    rng = np.random.default_rng(5)
    assert fit_p_value(rng.normal(500, 5, 100), dist) < REJECTION_LEVEL
    assert fit_p_value(rng.exponential(500, 2000), dist) < REJECTION_LEVEL
    assert math.isnan(fit_p_value([500.0] * 4, dist))
    assert math.isnan(fit_p_value([80.5, 81.2, 80.7, 80.5, 82.0], latency_dist(delay_dist("fixed", 0, 80), 3, N)))
