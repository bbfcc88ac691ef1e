import asyncio

import msgspec
import pytest

from retinue.lab.experiments.contract import Run
from retinue.lab.experiments.ordering import KINDS, Ordering, OrderingSample, OrderingSettings, acknowledged_in_order
from retinue.lab.options import Delivery, NetworkConditions
from retinue.lab.results import NO, YES
from retinue.lab.targets.contract import Target
from tests.lab.simulating import answers_of, on_target, rows_of, run_simulated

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
    assert answers_of(summary)[0].endswith(", but 1 of 2,001 writes failed")
    nothing = Ordering().report(SETTINGS, [failed]).summary
    assert answers_of(nothing) == ["No write was acknowledged, so the cost is unknown"]


def test_the_answer_has_the_means_at_the_highest_rate_of_all_kinds(samples: list[OrderingSample]) -> None:
    summary = Ordering().report(SETTINGS, samples).summary
    means = [row["mean (ms)"] for row in rows_of(summary) if row["writes/s"] == 200]
    assert answers_of(summary)[0] == (
        f"At 200 writes per second, the mean latency was {means[0]:.0f} ms with independent delays, {means[1]:.0f} ms "
        f"if acknowledged in order and {means[2]:.0f} ms with links in order"
    )
    assert [measured for measured, _ in summary.key_table.rows[-1][1:]] == means
    interrupted = [sample for sample in samples if not (sample.in_order and sample.rate_per_s == 200)]
    assert answers_of(Ordering().report(SETTINGS, interrupted).summary)[0].startswith("At 20 writes per second")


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
    mean, p95 = Ordering().report(SETTINGS, samples[:1]).plots
    for plot in (mean, p95):
        assert len(plot.figure.axes[0].lines) == 2 * 2, "no theory is drawn for the links that were not measured"


def test_low_rates_last_until_there_are_enough_writes() -> None:
    assert OrderingSettings(duration_s=8.0).writes(10) == 200
    assert OrderingSettings(duration_s=8.0).writes(100) == 800
