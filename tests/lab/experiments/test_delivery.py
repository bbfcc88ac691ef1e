"""Theory matches the target's delivery order: independent, in order, or unknown."""

from typing import Any

import msgspec
import numpy as np
import pytest

from retinue.errors import SettingsError
from retinue.lab.experiments import load
from retinue.lab.experiments.consistency import Consistency, ConsistencySettings
from retinue.lab.experiments.contract import Run
from retinue.lab.experiments.quorum import PASSED_ON, WRITE, Quorum, QuorumSample, QuorumSettings
from retinue.lab.options import Delivery
from retinue.lab.results import NO, UNDECIDED, YES
from retinue.lab.simulator.virtual_time import run_virtually
from retinue.lab.targets.simulated import SimulatedTarget
from retinue.lab.theory import links_in_order
from tests.lab.simulating import rows_of, run_simulated

LINKS_IN_ORDER: dict[str, Any] = {"seed": 1, "max_delay_ms": 300.0, "delivery": Delivery.IN_ORDER}

RUNS = [
    ("quorum", "latency_as_theory", {"quorums": (1, 3), "writes": 1000}),
    ("staleness", "stale_as_theory", {"quorums": (1, 3), "writes": 800, "at_ms": (0, 50, 150), "session_reads": 0}),
]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "verdict", "options"), RUNS)
def test_links_in_order_are_compared_with_their_own_theory(name: str, verdict: str, options: dict[str, Any]) -> None:
    experiment = load(name)
    settings = experiment.settings_type(**LINKS_IN_ORDER, **options)
    samples = run_simulated(experiment, settings)
    answers = {}
    for delivery in Delivery:
        summary = experiment.report(msgspec.structs.replace(settings, delivery=delivery), samples).summary
        answers[delivery] = summary.verdicts[verdict].answer
        has_theory = any("expected" in column for table in summary.tables for column in table.columns)
        assert has_theory == (delivery is not Delivery.UNKNOWN)
        assert "latencies_follow_the_law" not in summary.verdicts or delivery is Delivery.INDEPENDENT
    assert answers == {Delivery.IN_ORDER: YES, Delivery.INDEPENDENT: NO, Delivery.UNKNOWN: UNDECIDED}


class Counting(SimulatedTarget):
    """A simulated cluster that counts the chunks sent to each replica, like another engine's proxies."""

    @property
    def chunks(self) -> int:
        """One for each write."""
        return self._writes


def test_counted_chunks_select_the_theory_of_in_order_links() -> None:
    settings = QuorumSettings(**LINKS_IN_ORDER, quorums=(1, 4), writes=1000)
    run: Run[QuorumSample] = Run()

    async def main() -> None:
        async with Counting(settings.followers, settings.seed, settings.conditions) as target:
            await Quorum().measure(target, settings, run)

    run_virtually(main())
    summary = Quorum().report(settings, run.samples).summary
    assert "a late write blocks all later ones" in summary.analyses[0].text
    assert summary.verdicts["latency_as_theory"].answer == YES
    for row in rows_of(summary):
        assert row["pieces/s"] == pytest.approx(row["writes/s"], rel=0.01)
        dist = links_in_order(settings.delay_dist, row["quorum"], 5, row["pieces/s"])
        assert (row["expected (ms)"], row["expected p95 (ms)"]) == (dist.mean(), dist.icdf(0.95))
        assert row["expected (ms)"] == pytest.approx(row["mean (ms)"], rel=0.05)


def test_more_followers_than_theory_can_compute_are_refused_before_anything_is_written() -> None:
    settings = QuorumSettings(**LINKS_IN_ORDER, followers=25, quorums=(1,))

    async def main() -> None:
        async with Counting(settings.followers, settings.seed, settings.conditions) as target:
            with pytest.raises(SettingsError, match="at most 24 followers, not 25"):
                await Quorum().measure(target, settings, Run())
            assert await target.dump("leader") == {}

    run_virtually(main())


def test_the_chunks_of_one_client_are_its_writes() -> None:
    settings = QuorumSettings(**LINKS_IN_ORDER, quorums=(1,), concurrency=1)
    dist = settings.theory(1, chunks_per_s=30)
    assert dist is not None
    assert dist.mean() == pytest.approx(0.28 * settings.max_delay_ms, rel=0.03)  # see docs/internals/theory.md


def test_writes_that_share_chunks_wait_less() -> None:
    settings = QuorumSettings(**LINKS_IN_ORDER, quorums=(1,))
    writes = [
        QuorumSample(kind=WRITE, quorum=1, begun_ms=10.0 * n, latency_ms=150.0 + n % 7, outcome="committed")
        for n in range(100)
    ]

    def expected_ms(chunks: int) -> float:
        passed_on = QuorumSample(kind=PASSED_ON, quorum=1, begun_ms=0.0, latency_ms=2000.0, pieces=chunks)
        [row] = rows_of(Quorum().report(settings, [*writes, passed_on]).summary)
        assert row["pieces/s"] == chunks / 2
        return float(row["expected (ms)"])

    assert expected_ms(100) > 1.5 * expected_ms(20)


@pytest.mark.parametrize(("clients", "off", "answer"), [(10, 0.12, YES), (10, 0.25, NO), (1, 0.12, NO)])
def test_clients_that_write_together_may_be_a_little_off_theory(clients: int, off: float, answer: str) -> None:
    settings = QuorumSettings(**LINKS_IN_ORDER, quorums=(3,), writes=5000, concurrency=clients)
    theory = settings.theory(3, 10.0)
    assert theory is not None
    latencies_ms = (1 + off) * theory.icdf((np.random.default_rng(1).permutation(5000) + 0.5) / 5000)
    samples = [
        QuorumSample(kind=WRITE, quorum=3, begun_ms=float(n), latency_ms=latency_ms, outcome="committed")
        for n, latency_ms in enumerate(latencies_ms)
    ]
    samples.append(QuorumSample(kind=PASSED_ON, quorum=3, begun_ms=0.0, latency_ms=1000.0, pieces=10))
    assert Quorum().report(settings, samples).summary.verdicts["latency_as_theory"].answer == answer


@pytest.mark.slow
def test_lag_behind_links_in_order_is_as_expected() -> None:
    settings = ConsistencySettings(**LINKS_IN_ORDER, quorums=(1,), rounds=5, moments=2)
    [row] = rows_of(Consistency().report(settings, run_simulated(Consistency(), settings)).summary)
    assert row["cells behind"] == pytest.approx(row["expected"], abs=0.5)
    independent = msgspec.structs.replace(settings, delivery=Delivery.INDEPENDENT).expected(1)
    assert independent is not None
    assert independent.cells_behind([0.0])[0] > row["expected"] + 2, "writes are acknowledged sooner"
