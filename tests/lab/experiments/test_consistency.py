"""The `consistency` experiment: lag and divergence, on the simulated target and on given samples."""

from typing import Any

import msgspec
import pytest

from retinue.errors import SettingsError
from retinue.lab.experiments.consistency import CellSample, Consistency, ConsistencySettings, ExpectedLag
from retinue.lab.results import NO, UNDECIDED, YES
from retinue.lab.theory import SimulatedLoad, delay_dist, latency_dist
from tests.lab.plots import assert_readable
from tests.lab.simulating import answers_of, drawn, rows_of, run_simulated

SMALL = ConsistencySettings(seed=1, rounds=1, moments=4, keys=4, writes_per_key=3, max_delay_ms=200.0)
DELAY = delay_dist("uniform", 0.0, 1000.0)


@pytest.fixture(scope="module")
def samples() -> list[CellSample]:
    return run_simulated(Consistency(), SMALL)


def diverging(samples: list[CellSample], state: str, *, versioned: bool = True) -> list[CellSample]:
    """The same run, with one cell of quorum 2 that never heals."""
    return [
        msgspec.structs.replace(sample, state=state, versioned=versioned)
        if (sample.quorum, sample.node, sample.key) == (2, "follower3", "key2")
        else sample
        for sample in samples
    ]


def expected(keys: str, **load: Any) -> ExpectedLag:
    return ExpectedLag(DELAY, keys, SimulatedLoad(writes=len(keys), clients=1, **load))


def test_the_lag_of_the_classic_set_up_is_what_is_published_for_it() -> None:
    lags = [ConsistencySettings().expected(quorum) for quorum in range(1, 6)]
    behind = [lag.cells_behind([0.0])[0] for lag in lags if lag]
    assert behind == pytest.approx([7.6, 3.05, 1.55, 0.77, 0.0], abs=0.35)


def test_a_single_write_converges_by_the_formula() -> None:
    for quorum in (1, 3):
        lag = expected("k", quorum=quorum, followers=5)
        assert lag.equal_ms(1) == pytest.approx(latency_dist(DELAY, 5 - quorum, 5).mean(), rel=0.05)
        assert lag.cells_behind([0.0, 1000.0]) == pytest.approx([5 - quorum, 0.0])
        assert lag.equal_ms(1) < lag.equal_ms(2) < 1000


def test_everything_sent_arrives_step_by_step_and_nothing_diverges(samples: list[CellSample]) -> None:
    summary = Consistency().report(SMALL, samples).summary
    assert (summary.violations, summary.verdicts["replicas_equal"].answer) == ([], YES)
    rows = rows_of(summary)
    assert [row["different for good"] for row in rows] == [0] * 5
    assert rows[0]["cells behind"] > rows[4]["cells behind"] == 0
    assert len(samples) == 5 * 5 * 4 * len(SMALL.offsets_ms)
    unequal = [
        sum(sample.state != "equal" for sample in samples if sample.moment_ms == moment_ms)
        for moment_ms in SMALL.offsets_ms
    ]
    assert unequal == sorted(unequal, reverse=True)
    assert unequal[0] > unequal[-1] == 0


@pytest.mark.parametrize(
    ("state", "cause"),
    [
        ("missing", "lost remaining sends"),
        ("extra", "acknowledged writes lost"),
        ("newer", "last arrival wins"),
        ("different", "last arrival wins"),
    ],
)
def test_what_does_not_heal_is_divergence_and_named(samples: list[CellSample], state: str, cause: str) -> None:
    summary = Consistency().report(SMALL, diverging(samples, state)).summary
    [violation] = summary.violations
    assert f"key2 at follower3 is {state}" in violation
    assert cause in violation
    assert summary.verdicts["replicas_equal"].answer == NO
    assert answers_of(summary)[1].startswith("No: over all bursts, 1 cell still differed")
    assert rows_of(summary)[1]["equal after (ms)"] is None


def test_without_versions_a_note_explains_the_limitation(samples: list[CellSample]) -> None:
    def notes(samples: list[CellSample]) -> int:
        return len(Consistency().report(SMALL, samples).summary.tables[0].notes)

    assert notes(diverging(samples, "different", versioned=False)) == notes(samples) + 1


def test_a_run_that_was_stopped_while_settling_is_not_called_divergent(samples: list[CellSample]) -> None:
    early = [sample for sample in diverging(samples, "missing") if sample.moment_ms < 200 and sample.quorum <= 2]
    summary = Consistency().report(SMALL, early).summary
    assert (summary.violations, summary.verdicts["replicas_equal"].answer) == ([], UNDECIDED)
    assert "different for good" not in summary.tables[0].columns
    assert answers_of(summary)[1] == "This run cannot tell whether all replicas end up equal"


def test_a_run_that_was_stopped_before_its_second_comparison_has_plots(samples: list[CellSample]) -> None:
    plots = Consistency().report(SMALL, [sample for sample in samples[:20] if sample.moment_ms == 0]).plots
    assert [plot.name for plot in plots] == ["consistency-over-time", "consistency-grid"]


def test_without_delays_there_are_two_snapshots() -> None:
    settings = ConsistencySettings(max_delay_ms=0.0, quorums=(2,), rounds=1)
    assert settings.offsets_ms == (0.0, settings.settled_ms)
    samples = run_simulated(Consistency(), settings)
    assert Consistency().report(settings, samples).summary.violations == []
    assert [plot.name for plot in Consistency().report(settings, samples).plots] == ["consistency-grid"]


def test_the_last_keys_are_deleted_after_a_burst_in_mixed_order() -> None:
    settings = msgspec.structs.replace(SMALL, order="mixed", deletes=2, quorums=(1,), rounds=20)
    assert sorted(settings.written_keys) == SMALL.written_keys != settings.written_keys
    found = run_simulated(Consistency(), settings)
    assert {cell.key for cell in found if not cell.leader_version} == {"key3", "key4"}
    assert {cell.key for cell in found if cell.state == "extra"} == {"key3", "key4"}
    summary = Consistency().report(settings, found).summary
    [row] = rows_of(summary)
    assert row["expected, lowest"] <= row["cells behind"] <= row["expected, highest"]
    assert summary.verdicts["replicas_equal"].answer == YES


def test_more_deletes_than_keys_are_refused() -> None:
    with pytest.raises(SettingsError, match="--deletes=3 is above the number of keys"):
        ConsistencySettings(keys=2, deletes=3)


def test_answers_tables_and_plot_agree_over_several_bursts() -> None:
    settings = msgspec.structs.replace(SMALL, rounds=3, moments=10, quorums=(1, 3))
    summary, plots = Consistency().report(settings, run_simulated(Consistency(), settings))
    over_time, grid = plots
    rows = rows_of(summary)
    for row, by_follower in zip(rows, summary.tables[1].rows, strict=True):
        behind = drawn(over_time, f"quorum {row['quorum']}")
        assert settings.offsets_ms[behind.index(0)] == row["equal after (ms)"]
        assert behind[0] == row["cells behind"] == pytest.approx(sum(by_follower[2:]))
        assert behind[0] == pytest.approx(row["missing"] + row["older"] + row["other"])
    lag, equality = answers_of(summary)
    assert lag.startswith(f"Of 20 cells, the mean number behind was {rows[0]['cells behind']:.2g} at quorum 1 and")
    assert f"equal from the comparison at {max(row['equal after (ms)'] for row in rows):g} ms on" in equality
    assert_readable(grid)


def test_the_grid_of_many_keys_shows_those_that_were_behind() -> None:
    settings = msgspec.structs.replace(SMALL, keys=60, writes_per_key=1, quorums=(1,))
    *_, grid = Consistency().report(settings, run_simulated(Consistency(), settings)).plots
    assert [text.get_text() for text in grid.figure.legends[0].texts] == ["equal", "missing"]
    assert "the 12 keys that differed longest" in grid.caption


def test_failed_writes_are_part_of_the_answer(samples: list[CellSample]) -> None:
    def answers(**changes: Any) -> list[str]:
        changed = [msgspec.structs.replace(sample, **changes) for sample in samples if sample.quorum == 5]
        return answers_of(Consistency().report(SMALL, changed).summary)

    assert answers(unacknowledged=2) == [
        "Of 20 cells, the mean number behind was 0 at quorum 5, but 2 writes failed",
        "Yes: the replicas matched the leader in every comparison",
    ]
    assert all(answer.startswith("This run cannot tell") for answer in answers(unacknowledged=12, leader_empty=True))
