from __future__ import annotations

import asyncio

import msgspec
import pytest

from retinue.lab.experiments.contract import Run
from retinue.lab.experiments.ordering import KINDS, Ordering, OrderingSample, OrderingSettings, acknowledged_in_order
from retinue.lab.options import Delivery, NetworkConditions
from retinue.lab.results import NO, YES
from retinue.lab.targets.contract import Target
from tests.lab.simulating import on_target, rows_of, run_simulated

SETTINGS = OrderingSettings(seed=1, rates=(20, 200), duration_s=4.0)


@pytest.fixture(scope="module")
def samples() -> list[OrderingSample]:
    return run_simulated(Ordering(), SETTINGS)


def write(sent_ms: float, latency_ms: float, version: int = 0) -> OrderingSample:
    return OrderingSample(
        in_order=False, rate_per_s=10.0, sent_ms=sent_ms, latency_ms=latency_ms, version=version, acknowledged=True
    )


def test_all_three_kinds_follow_theory(samples: list[OrderingSample]) -> None:
    summary = Ordering().report(SETTINGS, samples).summary
    assert {verdict.answer for verdict in summary.verdicts.values()} == {YES}
    rows = rows_of(summary)
    assert [(row["order"], row["writes/s"]) for row in rows] == [(kind, rate) for kind in KINDS for rate in (20, 200)]
    for row in rows:
        assert row["mean (ms)"] == pytest.approx(row["expected (ms)"], rel=0.12)
    [_, independent, _, acknowledged, slow_links, links] = [row["mean (ms)"] for row in rows]
    assert links > acknowledged > independent + 100, "order costs more the more is written"
    assert links > slow_links + 50
    found_in_order = msgspec.structs.replace(SETTINGS, delivery=Delivery.IN_ORDER)
    assert Ordering().report(found_in_order, samples).summary == summary, (
        "both kinds are measured, whatever was there before"
    )


def test_a_write_is_acknowledged_when_all_earlier_ones_are() -> None:
    assert acknowledged_in_order([write(0, 100), write(10, 20), write(150, 5)]) == [100, 90, 5]
    by_version = [write(10, 100, version=1), write(0, 5, version=2)]
    assert acknowledged_in_order(by_version) == [100, 110]


def test_failures_are_excluded_and_reported(samples: list[OrderingSample]) -> None:
    failed = OrderingSample(in_order=True, rate_per_s=20.0, sent_ms=0.0, latency_ms=9e9, version=0, acknowledged=False)
    summary = Ordering().report(SETTINGS, [*samples, failed]).summary
    assert rows_of(summary) == rows_of(Ordering().report(SETTINGS, samples).summary)
    assert summary.verdicts["writes_acknowledged"].answer == NO


def test_the_network_is_as_before_afterwards() -> None:
    before = NetworkConditions(max_delay_ms=7.0)

    async def scenario(target: Target) -> NetworkConditions | None:
        brief = msgspec.structs.replace(SETTINGS, rates=(1000,), duration_s=0.1, max_delay_ms=10.0)
        run: Run[OrderingSample] = Run()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(Ordering().measure(target, brief, run), 0.3)
        assert run.samples[-1].in_order
        return target.conditions

    assert on_target(scenario, before) == before


def test_plots_of_a_run_that_ended_early(samples: list[OrderingSample]) -> None:
    [plot] = Ordering().report(SETTINGS, samples[:1]).plots
    assert len(plot.figure.axes) == 2, "mean and p95"


def test_low_rates_last_until_there_are_enough_writes() -> None:
    assert OrderingSettings(duration_s=8.0).writes(10) == 200
    assert OrderingSettings(duration_s=8.0).writes(100) == 800
