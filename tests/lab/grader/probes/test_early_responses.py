"""A running leader that responds before its quorum fails, and nothing that only looks like one does."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from retinue import LocalCluster
from retinue.lab.early_responses import GRACE_MS, MOST_WRITES, Acknowledged
from retinue.lab.grader.probes.early_responses import judge_early_responses
from retinue.lab.grader.probes.findings import ProbeOutcome
from retinue.lab.grader.probes.subject import Subject, pools_at
from retinue.lab.targets.dialects import DIALECTS
from retinue.lab.targets.foreign.discovery import Api
from retinue.lab.targets.foreign.schemas import ReadRoute, ValueSchema
from tests.lab.grader.processes import checked_at, checked_running
from tests.lab.grader.variants import draw

READER = ReadRoute(DIALECTS["set"].read, ValueSchema(("value",)))
RUNS = 40
QUORUMS = range(1, 6)


def outcomes(
    quorum, awaited, *, lag_ms=(0, 0), busy_ms=10, listed=5, delay_ms=1000, is_stated=True, distances=(), late=5
):
    """How often each outcome occurs, if the leader awaits so many of five followers, which show a write after a lag."""
    seen, followers = Counter(), [f"follower{number}" for number in range(listed)]
    pools = pools_at(dict.fromkeys(["leader", *followers], "http://127.0.0.1:1"))

    def write(rng):
        delays = distances or [rng.uniform(0, delay_ms) for _ in range(5)]
        shown = dict(zip(followers, delays, strict=False))
        for node in followers[:late]:
            shown[node] += rng.uniform(*lag_ms)
        latency_ms = sorted([0, *delays])[awaited] + rng.uniform(0, busy_ms)
        read_ms = latency_ms + rng.uniform(0, busy_ms)
        first, later = ([node for node in shown if shown[node] <= ms] for ms in (read_ms, read_ms + GRACE_MS))
        return Acknowledged(latency_ms, first, len(later))

    for rng in map(random.Random, range(RUNS)):
        subject = Subject(lambda _: None)
        subject.connect(pools, Api(DIALECTS["set"], reader=READER, follower_reader=READER))
        subject.max_delay_ms = delay_ms if is_stated else None
        known_ms = delay_ms if is_stated else delay_ms + lag_ms[1]
        judge_early_responses(subject, [write(rng) for _ in range(MOST_WRITES)], quorum, known_ms)
        findings = [each for each in subject.findings(ProbeOutcome.SKIPPED, "") if each.label != "skipped"]
        seen.update({each.fault if each.label == "FAIL" else each.label for each in findings} or {"skipped"})
    return seen


@pytest.mark.parametrize("quorum", QUORUMS)
def test_the_number_of_awaited_followers_names_the_defect(quorum):
    assert outcomes(quorum, quorum) == {"skipped": RUNS}
    for awaited in range(quorum):
        name = "leader counted" if awaited and awaited + 1 == quorum else "success without quorum"
        assert outcomes(quorum, awaited) == {name: RUNS}


@pytest.mark.parametrize("lag_ms", [(0, 100), (200, 200), (0, 400), (0, 1000)], ids=str)
@pytest.mark.parametrize("busy_ms", [10, 300])
def test_followers_that_show_a_write_late_are_no_defect(lag_ms, busy_ms):
    for quorum in QUORUMS:
        assert outcomes(quorum, quorum, lag_ms=lag_ms, busy_ms=busy_ms).keys() <= {"undecided", "skipped"}


@pytest.mark.parametrize("listed", range(1, 5))
def test_followers_that_are_not_listed_may_have_confirmed(listed):
    for quorum in range(1, listed + 1):
        assert outcomes(quorum, quorum, listed=listed) == {"undecided": RUNS}
        assert outcomes(quorum, 0, listed=listed) == {"success without quorum": RUNS}


@pytest.mark.parametrize("is_stated", [True, False])
def test_the_lag_of_followers_is_not_taken_for_the_delay_of_the_leader(is_stated):
    assert outcomes(3, 3, lag_ms=(500, 500), delay_ms=10, is_stated=is_stated) == {"undecided": RUNS}


def test_a_late_follower_at_a_fixed_distance_is_not_taken_for_a_counted_leader():
    assert outcomes(3, 3, lag_ms=(200, 250), delay_ms=900, distances=(10, 20, 300, 600, 900)) == {"undecided": RUNS}


@pytest.mark.parametrize("late", [1, 2])
@pytest.mark.parametrize("lag_ms", [200, 400, 600, 2000])
def test_single_late_followers_are_no_defect(late, lag_ms):
    for quorum in QUORUMS:
        assert outcomes(quorum, quorum, lag_ms=(lag_ms, lag_ms), late=late).keys() <= {"undecided", "skipped"}


def test_short_delays_neither_accuse_nor_clear():
    assert outcomes(3, 0, delay_ms=100) == {"undecided": RUNS}


def test_a_running_leader_that_waits_for_nobody_fails():
    checked = checked_running(draw(11).with_fault("success without quorum", "not waiting"), quorum=5)
    assert checked.names("FAIL") == ["success without quorum"]


@pytest.mark.slow
def test_a_running_leader_that_counts_itself_fails():
    checked = checked_running(draw(11).with_fault("leader counted"), max_delay_ms=2000)
    assert checked.names("FAIL") == ["leader counted"]


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("quirk", ["confirms just before applying", "confirms long before applying", "slow reads"])
def test_a_sound_solution_with_a_quirk_does_not_fail(quirk):
    assert checked_running(replace(draw(11), quirk=quirk)).labelled("FAIL") == []


@pytest.mark.slow
@pytest.mark.parametrize("listed", [(0, 1, 2), (0, 1, 2, 3, 3)], ids=["three", "one twice"])
def test_an_incomplete_list_of_followers_is_undecided(listed):
    checked = checked_running(draw(11), listed=listed)
    assert checked.result == "undecided"
    assert any("--followers" in finding.advice for finding in checked.labelled("undecided"))


@pytest.mark.slow
def test_retinue_does_not_fail():
    with LocalCluster(6, write_quorum=3, max_delay_ms=1000) as cluster:
        leader, *followers = cluster.urls
        assert checked_at(leader, followers, 3, 1000).labelled("FAIL") == []
