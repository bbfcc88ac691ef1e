"""The third analysis of the `quorum` experiment: the race that versions prevent."""

import msgspec
import pytest

from retinue.lab.experiments.quorum import SETTLED, WRITE, Quorum, QuorumSettings
from retinue.lab.experiments.quorum_race import race_of
from retinue.lab.options import Delivery
from retinue.lab.reports.text import brief
from tests.lab.experiments.test_quorum import CLASSIC, replica, write
from tests.lab.simulating import drawn, rows_of, run_simulated

TWO_FOLLOWERS = QuorumSettings(followers=2)


def put(version, delays_ms, quorum=1, **more):
    drawn_ms = sorted(delays_ms)[quorum - 1]
    given = {"key": "k", "version": version, "drawn_ms": drawn_ms, "delays_ms": delays_ms} | more
    return write(quorum, drawn_ms + 1, **given)


# The first follower gets the writes in order. The second gets them as 2, 3, 1.
WRITES = [put(1, [100, 900]), put(2, [700, 200]), put(3, [800, 300])]
SAMPLES = [*WRITES, replica(1, SETTLED)]


def race_text(samples, settings=TWO_FOLLOWERS):
    analyses = Quorum().report(settings, samples).summary.analyses
    return " ".join(analysis.text for analysis in analyses if analysis.plot == "race")


def test_text_table_and_plot_show_the_same_race():
    text = race_text(SAMPLES)
    assert text.startswith("Without versions, 1 of 2 cells would have ended with an old value; with them, 0 did.")
    assert "1 of 6 reached their follower after a newer copy" in text
    assert "arrivals are computed" in text
    summary, plots = Quorum().report(TWO_FOLLOWERS, SAMPLES)
    assert [row["old without versions"] for row in rows_of(summary)] == [1]
    [race] = [plot for plot in plots if plot.name == "race"]
    assert drawn(race, "highest version wins: ends with write 3") == [2, 3, 3]
    assert drawn(race, "last arrival wins: would end with write 1") == [2, 3, 1]


def test_a_late_copy_that_is_not_the_last_spoils_no_cell():
    samples = [*SAMPLES, put(4, [10, 10], begun_ms=1000.0)]
    assert race_text(samples).startswith("Without versions, 0 of 2 cells")
    assert "1 of 8 reached" in race_text(samples)
    assert "race" not in [plot.name for plot in Quorum().report(TWO_FOLLOWERS, samples).plots]


def test_writes_that_share_a_version_travel_as_one():
    assert "1 of 6 reached" in race_text([*SAMPLES, put(3, [800, 300])])


def test_cells_that_really_differed_are_not_hidden():
    assert "with them, 1 differed from the leader's." in race_text([*WRITES, replica(1, SETTLED, differing=1)])


def test_an_interrupted_run_counts_the_quorums_that_it_finished():
    text = race_text([*SAMPLES, put(4, [900, 900], quorum=2), put(5, [1, 1], quorum=2)])
    assert text.startswith(f"{race_text(SAMPLES)} The analysis of the race leaves out quorum 2, because the replicas")


def test_only_the_full_quorum_shows_that_waiting_is_no_cure():
    assert "no cure" not in race_text(SAMPLES)
    at_full_quorum = [put(1, [100, 900], quorum=2), put(2, [700, 200], quorum=2), replica(2, SETTLED)]
    text = race_text([*SAMPLES, *at_full_quorum])
    assert "the quorums 1 and 2. Waiting for all followers is no cure: it would still leave 1 old cell." in text


def test_writes_that_do_not_overlap_have_no_late_copy():
    assert "None of the 4 copies" in race_text([WRITES[0], put(2, [1, 1], begun_ms=1000.0), replica(1, SETTLED)])


SLOW = [msgspec.structs.replace(sample, drawn_ms=1.0) for sample in SAMPLES]
LACKING = {
    "no delays in the receipts": ({}, [msgspec.structs.replace(each, delays_ms=[]) for each in SAMPLES], "not report"),
    "a follower without a delay": ({}, [*SAMPLES, put(4, [5])], "not reported"),
    "a failed write": ({}, [*SAMPLES, put(4, [5, 5], outcome="unknown")], "not every write was acknowledged"),
    "no comparison after settling": ({}, WRITES, "not compared"),
    "a large overhead": ({}, SLOW, "wider range"),
    "a busy machine": ({"slowdown": 12.0}, SLOW, "busy machine"),
    "fixed delays": ({"distribution": "fixed"}, SAMPLES, "delays that vary"),
    "links in order": ({"delivery": Delivery.IN_ORDER}, SAMPLES, "--delivery=independent"),
    "another server": ({"other_server": True}, SAMPLES, "retinue check"),
}


@pytest.mark.parametrize("case", LACKING)
def test_where_the_data_is_lacking_the_race_has_only_the_reason(case):
    changes, samples, reason = LACKING[case]
    settings = msgspec.structs.replace(TWO_FOLLOWERS, **changes)
    assert race_text(samples, settings) == ""
    text = Quorum().report(settings, samples).summary.analyses[2].text
    assert text.startswith("This run cannot tell.")
    assert reason in text


def test_the_terminal_names_the_quorums_that_the_race_leaves_out():
    summary = Quorum().report(TWO_FOLLOWERS, SLOW).summary
    assert "leaves out quorum 1, because" in " ".join(brief(summary, []))


def test_the_computed_arrivals_have_the_order_of_the_acknowledgements():
    """At the full quorum, each receipt also has the time at which every follower acknowledged the write."""
    settings = msgspec.structs.replace(CLASSIC, quorums=(5,))
    samples = run_simulated(Quorum(), settings)
    observed = []
    for sample in samples:
        acked_ms = [ms for _, ms in sorted(zip(sample.acked_by, sample.acked_ms, strict=True))]
        observed.append(msgspec.structs.replace(sample, delays_ms=acked_ms) if sample.kind == WRITE else sample)
    computed, seen = ([cell.writes_behind for cell in race_of(settings, each).cells] for each in (samples, observed))
    assert computed == seen
    assert 25 < len([behind for behind in computed if behind]) < 50
