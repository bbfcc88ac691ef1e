import numpy as np
import pytest

from retinue.lab.experiments.staleness import ReadSample, Staleness, StalenessSettings
from retinue.lab.results import NO, UNDECIDED, YES
from tests.lab.simulating import answers_of, drawn, rows_of, run_simulated

SETTINGS = StalenessSettings(seed=1, writes=200, writes_per_s=100.0, session_reads=3, at_ms=(0, 200, 500, 1000))


@pytest.fixture(scope="module")
def samples() -> list[ReadSample]:
    return run_simulated(Staleness(), SETTINGS)


def fraction(samples: list[ReadSample], quorum: int, due_ms: float) -> float:
    chosen = [s for s in samples if not s.session and (s.quorum, s.due_ms) == (quorum, due_ms)]
    return sum(sample.stale for sample in chosen) / len(chosen)


def read(
    *, quorum: int = 1, write: int = 1, stale: bool = False, session: bool = False, **fields: object
) -> ReadSample:
    known = {"node": "follower1", "due_ms": 0.0, "begun_ms": 1.0, "ended_ms": 3.0, "answered": True} | fields
    return ReadSample(quorum=quorum, write=write, stale=stale, session=session, **known)  # type: ignore[arg-type]


def test_the_probability_of_a_stale_read_follows_theory(samples: list[ReadSample]) -> None:
    assert fraction(samples, 1, 0) == pytest.approx(0.8, abs=0.01)
    assert fraction(samples, 3, 0) == pytest.approx(0.4, abs=0.01)
    assert fraction(samples, 1, 500) == pytest.approx(0.306, abs=0.11)
    assert fraction(samples, 3, 500) == pytest.approx(0.044, abs=0.05)
    assert fraction(samples, 1, 1000) == 0
    assert not any(sample.stale for sample in samples if sample.quorum == 5)


def test_the_report_agrees_with_theory(samples: list[ReadSample]) -> None:
    summary = Staleness().report(SETTINGS, samples).summary
    assert summary.verdicts["stale_as_theory"].answer == YES
    assert summary.verdicts["session_reads_fresh"].answer == UNDECIDED, "3000 reads are too few"
    assert summary.violations == []
    assert [row["time (ms)"] for row in rows_of(summary)] == [0, 200, 500, 1000]
    readers = rows_of(summary, 1)
    assert [row["followers read"] for row in readers] == [1, 2, 3, 4, 5]
    for row in readers:
        assert row["quorum 1 (%)"] == pytest.approx(row["expected 1 (%)"], abs=1.5)


def test_no_session_read_is_stale(samples: list[ReadSample]) -> None:
    reads = [sample for sample in samples if sample.session]
    assert len(reads) == 3 * SETTINGS.writes * SETTINGS.session_reads
    assert all(sample.answered and not sample.stale for sample in reads)


def test_a_stale_session_read_is_a_violation() -> None:
    summary = (
        Staleness().report(SETTINGS, [read(session=True), read(session=True, write=2, stale=True), read()]).summary
    )
    assert len(summary.violations) == 1
    assert summary.verdicts["session_reads_fresh"].answer == NO


def test_a_server_that_is_further_behind_than_its_delays_is_noticed() -> None:
    late = [
        read(write=number, stale=number % 10 != 0, due_ms=900.0, begun_ms=900.0, ended_ms=901.0)
        for number in range(500)
    ]
    summary = Staleness().report(SETTINGS, [*late, *(read(write=n, node=f"follower{n}") for n in range(1, 6))]).summary
    assert summary.verdicts["stale_as_theory"].answer == NO


def test_reads_without_a_response_are_counted_separately() -> None:
    summary = Staleness().report(SETTINGS, [read(), read(answered=False, write=2)]).summary
    assert summary.tables[0].notes[-1] == "The figures leave out 1 read that got no response."
    assert answers_of(summary) == [
        "About 2 ms after the acknowledgement, the share of stale reads was 0 % at quorum 1, but 1 read got no response"
    ]
    assert rows_of(summary)[0]["quorum 1 (%)"] == 0
    assert set(summary.verdicts) == {"stale_as_theory"}, "a server without sessions is measured all the same"
    assert summary.analyses[0].text.endswith("To read a fresh value, read at the leader.")


def test_nothing_but_session_reads_is_summarized_too() -> None:
    summary = Staleness().report(SETTINGS, [read(session=True)]).summary
    assert (summary.violations, set(summary.verdicts)) == ([], {"session_reads_fresh"})
    assert list(Staleness().report(SETTINGS, [read(session=True)]).plots) == []
    assert answers_of(summary)[0].startswith("This run cannot tell")


def test_the_answers_have_the_smallest_and_the_largest_quorum(samples: list[ReadSample]) -> None:
    summary = Staleness().report(SETTINGS, samples).summary
    stale, readers = answers_of(summary)
    assert stale.endswith(f"was {rows_of(summary)[0]['quorum 1 (%)']:.3g} % at quorum 1 and 0 % at quorum 5")
    assert readers.endswith("a client had to read 5 followers at quorum 1 and 1 follower at quorum 5")


def test_a_write_that_no_follower_has_is_part_of_the_answer() -> None:
    summary = Staleness().report(SETTINGS, [read(stale=True, node=f"follower{n}") for n in range(1, 6)]).summary
    assert answers_of(summary)[1].startswith("Even all were too few: at quorum 1")


def test_without_reads_at_the_acknowledgement_only_later_times_are_reported() -> None:
    late = read(due_ms=200.0, begun_ms=240.0, ended_ms=260.0, stale=True)
    summary, plots = Staleness().report(SETTINGS, [late, read(quorum=3, due_ms=500.0)])
    assert answers_of(summary) == [
        "About 250 ms after the acknowledgement, the share of stale reads was 100 % at quorum 1"
    ]
    assert [plot.name for plot in plots] == ["staleness-over-time"]


def test_plots_show_what_was_measured(samples: list[ReadSample]) -> None:
    over_time, over_readers = Staleness().report(SETTINGS, samples).plots
    stale = [row["quorum 1 (%)"] for row in rows_of(Staleness().report(SETTINGS, samples).summary)]
    assert drawn(over_time, "quorum 1") == stale
    assert len(over_readers.figure.axes[0].lines) == 2 * 3, "points and theory for each quorum"


def test_a_late_read_is_drawn_where_the_line_has_its_expected_share() -> None:
    summary, plots = Staleness().report(SETTINGS, [read(begun_ms=90.0, ended_ms=110.0)])
    theory, *_, point = next(plots).figure.axes[0].lines
    expected = rows_of(summary)[0]["expected 1 (%)"]
    assert np.interp(point.get_xdata(), *theory.get_data()) == pytest.approx([expected], abs=0.1)


def test_the_usual_session_reads_are_enough() -> None:
    usual = StalenessSettings()
    assert usual.writes * usual.session_reads * len(usual.chosen_quorums) >= 10_000
    assert usual.chosen_quorums == (1, 3, 5)
    assert StalenessSettings(followers=3).chosen_quorums == (1, 2, 3)
