"""The `quorum` experiment on the simulated target, and its report of given samples."""

from collections import Counter
from typing import Any

import msgspec
import pytest

from retinue.errors import SettingsError
from retinue.lab.experiments.contract import Run
from retinue.lab.experiments.quorum import AT_ONCE, READ, REPLICA, SETTLED, WRITE, Quorum, QuorumSample, QuorumSettings
from retinue.lab.histories.diagnosis import MORE_THAN_WAITING
from retinue.lab.options import PRESETS, UNKNOWN_DELAYS, ExperimentSettings
from retinue.lab.simulator.virtual_time import run_virtually
from retinue.lab.targets.opening import Where, open_target
from tests.lab.simulating import drawn, rows_of, run_simulated

CLASSIC = QuorumSettings(seed=1, **PRESETS["classic"].settings)


@pytest.fixture(scope="module")
def classic() -> list[QuorumSample]:
    return run_simulated(Quorum(), CLASSIC)


def write(quorum: int, latency_ms: float, **more: Any) -> QuorumSample:
    given: dict[str, Any] = {"begun_ms": 0.0, "outcome": "committed"} | more
    return QuorumSample(kind=WRITE, quorum=quorum, latency_ms=latency_ms, **given)


def replica(quorum: int, moment: str, **more: Any) -> QuorumSample:
    return QuorumSample(
        kind=REPLICA, quorum=quorum, begun_ms=0.0, latency_ms=0.0, node="follower1", moment=moment, cells=10, **more
    )


def test_the_classic_preset_matches_theory_and_ends_with_equal_replicas(classic: list[QuorumSample]) -> None:
    summary = Quorum().report(CLASSIC, classic).summary
    assert {verdict.answer for verdict in summary.verdicts.values()} == {"yes"}
    assert summary.violations == []
    found = rows_of(summary)
    assert [row["quorum"] for row in found] == [1, 2, 3, 4, 5]
    assert [row["expected (ms)"] for row in found] == pytest.approx([1000 * k / 6 for k in range(1, 6)])
    for row in found:
        assert (row["writes"], row["failed"], row["different for good"]) == (100, 0, 0)
        assert 0 < row["overhead p50 (ms)"] < 5
        assert abs(row["mean (ms)"] - row["expected (ms)"]) < row["allowed ± (ms)"]
    assert found[0]["cells behind"] > found[-1]["cells behind"] == 0


def test_only_the_classic_set_up_is_compared_with_published_numbers() -> None:
    samples = [write(1, 170.0), write(5, 840.0)]
    published = rows_of(Quorum().report(msgspec.structs.replace(CLASSIC, quorums=(1, 5)), samples).summary)
    assert [(row["published mean (ms)"], row["published cells"]) for row in published] == [(209.5, 40), (838.7, 0)]
    for other in (QuorumSettings(), msgspec.structs.replace(CLASSIC, order="mixed")):
        assert not other.is_classic
        assert "published mean (ms)" not in rows_of(Quorum().report(other, samples).summary)[0]


def test_readers_read_at_every_node_while_the_others_write() -> None:
    settings = QuorumSettings(writes=40, quorums=(3,), readers=2, max_delay_ms=0.0, order="by-key")
    samples = run_simulated(Quorum(), settings)
    reads = [sample for sample in samples if sample.kind == READ]
    assert {read.node for read in reads} == {"leader", *(f"follower{number}" for number in range(1, 6))}
    last_write_ms = max(sample.begun_ms + sample.latency_ms for sample in samples if sample.kind == WRITE)
    assert all(read.begun_ms <= last_write_ms for read in reads)
    summary = Quorum().report(settings, samples).summary
    assert (rows_of(summary, 1)[0]["reads"], rows_of(summary, 1)[0]["failed"]) == (len(reads), 0)
    assert "expected (ms)" not in summary.tables[0].columns, "there is no theory without delays"


def test_by_key_writes_all_of_one_key_before_the_next() -> None:
    keys = QuorumSettings(writes=6, keys=3, order="by-key", warm_up=2).written_keys()
    assert keys == ["lab-key0"] * 4 + ["lab-key1"] * 2 + ["lab-key2"] * 2


def test_mixed_keys_are_chosen_evenly_and_by_the_seed() -> None:
    settings = QuorumSettings(seed=1, writes=10_000)
    assert all(850 < count < 1150 for count in Counter(settings.written_keys()).values())
    assert settings.written_keys() == QuorumSettings(seed=1, writes=10_000).written_keys()
    assert settings.written_keys() != QuorumSettings(seed=2, writes=10_000).written_keys()


def test_values_have_the_chosen_size() -> None:
    settings = QuorumSettings(quorums=(1,), writes=5, warm_up=2, max_delay_ms=0.0, value_bytes=50)

    async def run() -> None:
        async with open_target(Where(simulated=True), settings) as target:
            await Quorum().measure(target, settings, Run())
            assert {len(cell.value) for cell in (await target.dump("leader")).values()} == {50}

    run_virtually(run())


def test_a_quorum_above_the_followers_of_the_target_is_refused_before_anything_is_written() -> None:
    async def run() -> None:
        async with open_target(Where(simulated=True), ExperimentSettings(followers=3)) as target:
            with pytest.raises(SettingsError, match="--quorums=5"):
                await Quorum().measure(target, QuorumSettings(quorums=(5,)), Run())
            assert await target.dump("leader") == {}

    run_virtually(run())


def test_replicas_that_stay_different_are_a_violation() -> None:
    settings = QuorumSettings(quorums=(1,))
    lagging = [write(1, 100.0), replica(1, AT_ONCE, differing=3)]
    early = Quorum().report(settings, lagging).summary
    assert (early.verdicts["replicas_equal"].answer, early.violations) == ("undecided", [])
    diverged = Quorum().report(settings, [*lagging, replica(1, SETTLED, differing=2)]).summary
    assert diverged.verdicts["replicas_equal"].answer == "no"
    assert len(diverged.violations) == 1
    assert (rows_of(diverged)[0]["cells behind"], rows_of(diverged)[0]["different for good"]) == (3, 2)


def test_replicas_that_differ_at_every_quorum_are_one_violation():
    samples = [sample for k in range(1, 6) for sample in (write(k, 100.0), replica(k, SETTLED, differing=2))]
    [violation] = Quorum().report(QuorumSettings(), samples).summary.violations
    assert "10 cells" in violation


def test_failures_are_counted_by_outcome_and_do_not_count_as_latency() -> None:
    settings = QuorumSettings(quorums=(1, 2), max_delay_ms=100.0)
    lost = {"outcome": "unknown", "detail": "No response in time."}
    samples = [write(2, 10.0), write(2, 30.0), write(2, 5000.0, **lost), write(1, 5000.0, **lost)]
    summary = Quorum().report(settings, samples).summary
    none, some = rows_of(summary)
    assert (none["mean (ms)"], none["failed"], some["mean (ms)"], some["failed"]) == (None, 1, 20, 1)
    assert summary.tables[1].rows == [
        [1, "unknown", 1, "No response in time."],
        [2, "unknown", 1, "No response in time."],
    ]
    assert summary.verdicts["writes_acknowledged"].answer == "no"
    assert list(Quorum().report(settings, samples[-1:]).plots) == []


def test_latency_that_delays_cannot_explain_is_reported_with_its_likely_cause() -> None:
    settings = QuorumSettings(quorums=(1,), writes=20)
    slow = [write(1, 1240.0 + number) for number in range(20)]
    name = MORE_THAN_WAITING.capitalize()
    assert name in Quorum().report(settings, slow).summary.analyses[0].text
    with_delays = [msgspec.structs.replace(sample, drawn_ms=170.0) for sample in slow]
    assert name not in Quorum().report(settings, with_delays).summary.analyses[0].text


def test_plots_show_the_statistics_the_cumulative_distribution_and_the_replicas(classic: list[QuorumSample]) -> None:
    latency, cumulative, replicas, _ = Quorum().report(CLASSIC, classic).plots
    rows = rows_of(Quorum().report(CLASSIC, classic).summary)
    for name, column in {"mean": "mean", "median": "p50", "p95": "p95", "p99": "p99"}.items():
        assert drawn(latency, name) == [row[f"{column} (ms)"] for row in rows]
    assert len(latency.figure.axes[0].lines) == 2 * 4, "points and theory for each statistic"
    bars = {each.get_label(): list(each.datavalues) for each in replicas.figure.axes[0].containers}
    assert bars == {"right after the last write": [row["cells behind"] for row in rows], "after settling": [0] * 5}
    assert len(cumulative.figure.axes[0].lines) == 2 * 5, "points and theory for each quorum"


def test_the_analyses_give_the_figures_of_the_run(classic):
    summary = Quorum().report(CLASSIC, classic).summary
    latency, replicas, _ = (analysis.text for analysis in summary.analyses)
    rows = rows_of(summary)
    low_ms, high_ms = rows[0]["mean (ms)"], rows[-1]["mean (ms)"]
    assert all(f"{ms:.1f} ms" in latency for ms in (low_ms, high_ms, (high_ms - low_ms) / 4, 1000 / 6, 5000 / 6))
    assert all(f"{row['cells behind']} (quorum {row['quorum']})" in replicas for row in rows)
    assert "50 cells" in replicas
    assert "only replication lag" in replicas


TWO = [write(1, 10.0), write(5, 50.0)]
LAGGING = [write(1, 10.0), replica(1, AT_ONCE, differing=3)]
EXPLAINED = {
    "no delay": ({"max_delay_ms": 0.0}, TWO, "own work", "Theory"),
    "a range": ({"min_delay_ms": 50.0, "max_delay_ms": 800.0}, TWO, "add 125.0 ms", "1000"),
    "fixed delay": ({"distribution": "fixed"}, TWO, "the same at every quorum", "step"),
    "long tail": ({"distribution": "exponential"}, TWO, "200.0 ms at quorum 1", "step"),
    "distances": ({"max_delay_ms": 0.0, "distances_ms": (9, 1, 2, 3, 4)}, TWO, "9.0 ms at quorum 5", "random"),
    "unknown delay": (UNKNOWN_DELAYS, TWO, "delay is unknown", "own work"),
    "one quorum": ({}, TWO[:1], "10.0 ms at quorum 1.", "step"),
    "a failed write": ({}, [*TWO, write(5, 4000.0, outcome="unknown")], "leave out 1 write", "4,000"),
    "only failed writes": ({}, [write(5, 4000.0, outcome="unknown")], "No write", "Theory"),
    "no followers to read": ({}, TWO, "not compared", "matched"),
    "no lag": ({}, [TWO[0], replica(1, AT_ONCE), replica(1, SETTLED)], "none differed", "lag"),
    "never settled": ({}, LAGGING, "At quorum 1, it is unknown", "matched"),
    "interrupted": ({}, [*LAGGING, replica(1, SETTLED), TWO[1]], "At quorum 5, it is unknown", "lag"),
    "diverged": ({}, [*LAGGING, replica(1, SETTLED, differing=2)], "2 (quorum 1)", "matched"),
    "behind at the full quorum": ({}, [TWO[1], replica(5, AT_ONCE, differing=1)], "no cell should", "none is left"),
    "another server": ({"other_server": True}, [*LAGGING, replica(1, SETTLED)], "matched", "version"),
}


@pytest.mark.parametrize("case", EXPLAINED)
def test_the_analyses_claim_only_what_the_run_shows(case):
    settings, samples, true, false = EXPLAINED[case]
    text = " ".join(analysis.text for analysis in Quorum().report(QuorumSettings(**settings), samples).summary.analyses)
    assert true in text
    assert false not in text
