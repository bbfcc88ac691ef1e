"""Recompute every table of docs/internals/theory.md, so that the page cannot disagree with the code."""

import re
from typing import Any

import pytest
from scipy import stats

from retinue.lab.experiments.consistency import ExpectedLag
from retinue.lab.inference import allowed_ms
from retinue.lab.theory import (
    SimulatedLoad,
    acks_in_order,
    delay_dist,
    latency_dist,
    links_in_order,
    missed_by_readers,
    simulated,
    stale_probability,
)
from tests.manual import marked_part, read_page, table_rows

PAGE = "docs/internals/theory.md"

N = 5
QUORUMS = range(1, N + 1)
UNIFORM = delay_dist("uniform", 0, 1000)

Rows = list[list[str]]


def table(name: str) -> Rows:
    return table_rows(marked_part(PAGE, name))


def numbers(name: str) -> list[str]:
    return re.findall(r"\d+(?:[.,]\d+)?", marked_part(PAGE, name))


def rows(*cells: list[float], form: str) -> Rows:
    """Rows that begin with k = 1..n."""
    return [[str(k), *(format(cell, form) for cell in line)] for k, line in zip(QUORUMS, cells, strict=True)]


def test_the_page_has_no_other_tables() -> None:
    assert len(re.findall(r"^\|-", read_page(PAGE), re.MULTILINE)) == 9


def test_latency() -> None:
    def line(dist: Any) -> list[float]:
        scatter = dist.standard_deviation()
        return [dist.mean(), scatter, *(dist.icdf(p) for p in (0.5, 0.95, 0.99)), scatter / 10]

    expected = rows(*(line(latency_dist(UNIFORM, k, N)) for k in QUORUMS), form=".1f")
    assert table("latency") == expected


def test_latency_under_other_distributions() -> None:
    delays = [
        ("uniform", 50, 800),
        ("uniform", 0.1, 1),
        ("exponential", 0, 500),
        ("lognormal", 0, 1000),
        ("fixed", 0, 500),
    ]
    expected = [[f"{latency_dist(delay_dist(*delay), k, N).mean():.2f}" for k in QUORUMS] for delay in delays]
    assert [cells for _, *cells in table("distributions")] == expected
    stated = [re.findall(r"\d[\d.]*", name) for name, *_ in table("distributions")]
    assert stated == [["50", "800"], ["0.1", "1"], ["0", "500"], ["0", "500"], ["500"]]


def test_staleness() -> None:
    times = (0.0, 100.0, 250.0, 500.0, 750.0, 1000.0)
    expected = rows(*([stale_probability(UNIFORM, k, N, t) for t in times] for k in QUORUMS), form=".3f")
    assert table("staleness") == expected


def test_several_readers() -> None:
    expected = rows(*([missed_by_readers(k, N, readers) for readers in QUORUMS] for k in QUORUMS), form=".3f")
    assert table("readers") == expected


def test_convergence() -> None:
    # The gaps between uniform points are exchangeable: the last n - k are as long as the first n - k.
    dists = [latency_dist(UNIFORM, N - k, N) for k in range(1, N)]
    lines = [[dist.mean(), *(dist.icdf(p) for p in (0.5, 0.95, 0.99))] for dist in dists]
    assert table("convergence") == rows(*lines, [0.0] * 4, form=".1f")


def test_order() -> None:
    def line(k: int) -> list[float]:
        acks = [acks_in_order(UNIFORM, k, N, rate).mean() for rate in (10, 100, 1000)]
        links = [links_in_order(UNIFORM, k, N, rate).mean() for rate in (10, 100, 1000)]
        return [latency_dist(UNIFORM, k, N).mean(), *acks, *links]

    assert table("order") == rows(*(line(k) for k in QUORUMS), form=".0f")


def test_overtaking() -> None:
    # An entry arrives more than s after that of a later write: staleness with two followers at quorum 1.
    gaps = (0.0, 100.0, 250.0, 500.0, 750.0)
    computed = [stale_probability(UNIFORM, 1, 2, gap) for gap in gaps]
    assert computed == pytest.approx([(1 - gap / 1000) ** 2 / 2 for gap in gaps], abs=1e-3)
    assert [cells for _, *cells in table("overtaking")] == [[f"{share:.3f}" for share in computed]]


def test_expected_lag() -> None:
    key_by_key = tuple(f"key{write // 10}" for write in range(100))
    in_turns = tuple(f"key{write % 10}" for write in range(100))
    for (_, *cells), keys in zip(table("lag"), (key_by_key, in_turns), strict=True):
        for quorum, cell in zip(QUORUMS, cells, strict=True):
            load = SimulatedLoad(writes=100, clients=10, quorum=quorum, followers=N)
            behind = ExpectedLag(UNIFORM, keys, load).cells_behind([0.0])[0]
            # The count of one burst has a standard deviation below 5.5, so the mean of 2000 has one of 0.12 at most.
            assert behind == pytest.approx(float(cell), abs=0.3)


def test_numbers_in_the_text() -> None:
    high = 100 * stats.binomtest(0, 10_000).proportion_ci(method="wilson").high
    assert {"10,000", f"{high:.2f}"} <= {*numbers("intervals")}
    first = latency_dist(UNIFORM, 1, N)
    allowed = allowed_ms(first.mean(), first.standard_deviation() / 10)
    assert f"{allowed:.0f}" in numbers("tolerance")


@pytest.mark.slow(unless=["3"])
@pytest.mark.parametrize("quorum", QUORUMS)
def test_closed_loop(quorum: int) -> None:
    for clients, (name, *cells) in zip((1, 10), table("closed-loop"), strict=True):
        load = SimulatedLoad(writes=320, quorum=quorum, followers=N, in_order=True, clients=clients)
        drawn = simulated(delay_dist("uniform", 0.0, 100.0), load)
        assert (name, len(cells)) == (str(clients), N)
        assert cells[quorum - 1] == f"{(drawn.acked_ms - drawn.begun_ms)[:, 20:].mean():.0f}"
