"""A probe gives `ok` only if the run gave its defect the chance to show."""

import asyncio

import pytest

from retinue.core.events import Outcome
from retinue.lab.grader.grading import grading_of
from retinue.lab.grader.probes import defects
from retinue.lab.grader.probes.delays import SingleWrites
from retinue.lab.grader.probes.failures import FailureProbes
from retinue.lab.grader.probes.findings import Grid, ProbeOutcome, ProbeResult
from retinue.lab.grader.probes.procedure import final_findings
from retinue.lab.grader.probes.subject import Put, Subject, pools_at
from retinue.lab.grader.probes.tracking import Copy, Tracked
from retinue.lab.grader.probes.waiting import Pace
from retinue.lab.grader.result import Checked
from retinue.lab.targets.contract import Written
from retinue.lab.targets.dialects import DIALECTS
from retinue.lab.targets.foreign.discovery import Api
from retinue.lab.targets.foreign.schemas import ReadRoute, ValueSchema
from tests.lab.grader.processes import checked_running, findings_of
from tests.lab.grader.variants import draw
from tests.lab.serving import serving

FOLLOWERS = [f"follower{number}" for number in range(1, 6)]
SPREAD = [100, 300, 500, 700, 900]


def single_writes(arrivals, awaited, stated_quorum=None):
    """Writes whose copies arrive at these times in ms, and whose response waits for so many of them."""
    subject = Subject(print)
    subject.connect(pools_at(dict.fromkeys(["leader", *FOLLOWERS], "http://127.0.0.1:1")), Api(DIALECTS["set"]))
    subject.quorum = stated_quorum
    writes = SingleWrites(subject)
    for times in arrivals:
        written = Written(outcome=Outcome.COMMITTED, begun_ms=0, ended_ms=sorted(times)[awaited - 1])
        copies = [Copy(node, ms - 1, ms) for node, ms in zip(FOLLOWERS, times, strict=True)]
        writes.writes.append(Tracked("k", "v", 0, copies, Put("k", "v", written)))
    return writes


@pytest.mark.parametrize(
    ("times", "awaited", "stated_quorum", "remain"),
    [
        pytest.param(SPREAD, 3, None, True, id="below the full quorum"),
        pytest.param(SPREAD, 5, None, False, id="the full quorum, not stated"),
        pytest.param(SPREAD, 5, 3, False, id="the full quorum, stated wrongly"),
        pytest.param(SPREAD, 3, 5, False, id="followers that show a write late"),
        pytest.param([2, 4, 6, 8, 10], 3, 3, False, id="no delay"),
        pytest.param([502, 504, 506, 508, 510], 3, 3, False, id="a fixed delay"),
    ],
)
def test_only_a_send_that_waits_beyond_the_response_can_be_dropped(times, awaited, stated_quorum, remain):
    assert single_writes([times] * 3, awaited, stated_quorum).has_remaining_sends is remain


def test_one_slow_write_is_no_random_delay():
    assert not single_writes([SPREAD, *[[5] * 5] * 9], 3).can_overtake
    assert single_writes([SPREAD, SPREAD[::-1]], 3).can_overtake


def test_a_defect_skips_the_probes_that_it_hides_unless_they_saw_a_sign():
    subject = Subject(print)
    subject.conclude(ProbeOutcome.OK, "no success", defects.QUORUM_IGNORED, defects.POOL)
    subject.doubt(defects.LOST_SENDS, "one lost", "look")
    subject._findings["waits for all"] = ProbeResult("waits for all", ProbeOutcome.FOUND, "", Grid("", [], {}))
    findings = {each.fault: each for each in final_findings(subject, ProbeOutcome.SKIPPED, "")}
    labels = [findings[name].label for name in ("quorum ignored", "lost sends", "sends queue in a pool")]
    assert labels == ["skipped", "undecided", "ok"]
    assert '"waits for all" would hide it' in findings["quorum ignored"].evidence


@pytest.mark.parametrize(
    ("fail", "ignore", "result"),
    [
        ([], ["waits for all"], "undecided"),
        (["lost sends"], ["all"], "undecided"),
        (["old value wins"], ["all"], "pass"),
    ],
)
def test_an_ignored_defect_does_not_clear_one_that_it_hides(fail, ignore, result):
    subject = Subject(print)
    subject.conclude(ProbeOutcome.OK, "all equal", defects.LOST_SENDS, defects.OLD_VALUE_WINS)
    subject._findings["waits for all"] = ProbeResult("waits for all", ProbeOutcome.FOUND, "", Grid("", [], {}))
    findings = final_findings(subject, ProbeOutcome.SKIPPED, "")
    assert Checked(name="", findings=findings, grading=grading_of(fail, ignore, is_strict=False)).result == result


@pytest.mark.parametrize(
    ("excused", "hidden"),
    [
        (defects.ONE_BY_ONE, defects.REQUESTS_QUEUE),
        (defects.REQUESTS_QUEUE, defects.POOL),
        (defects.DELETE_NOT_SENT, defects.DELETE_COMES_BACK),
    ],
    ids=lambda defect: defect.name,
)
def test_a_probe_that_was_skipped_for_an_ignored_defect_is_undecided(excused, hidden):
    subject = Subject(print)
    subject.conclude(ProbeOutcome.SKIPPED, "it cannot show", hidden)
    subject._findings[excused.name] = ProbeResult(excused.name, ProbeOutcome.FOUND, "", Grid("", [], {}))
    grading = grading_of([], [excused.name], is_strict=False)
    checked = Checked(name="", findings=final_findings(subject, ProbeOutcome.SKIPPED, ""), grading=grading)
    assert checked.names("undecided") == [hidden.name]


def test_replicas_count_as_compared_if_any_of_their_probes_decided():
    skipped = ProbeResult("lost sends", ProbeOutcome.SKIPPED, "")
    assert Checked(name="", findings=[skipped]).result == "undecided"
    assert Checked(name="", findings=[skipped, ProbeResult("old value wins", ProbeOutcome.OK, "")]).result == "pass"


@pytest.mark.parametrize(("status", "verdict"), [(404, ProbeOutcome.OK), (503, ProbeOutcome.SKIPPED)])
def test_a_leader_that_refuses_reads_cannot_show_a_failed_write(status, verdict):
    subject = Subject(print)
    reader = ReadRoute(DIALECTS["set"].read, ValueSchema(("value",)))
    failed = Put("k", "v", Written(outcome=Outcome.UNKNOWN, begun_ms=0, ended_ms=0))
    with serving({"GET /get/{key}": lambda *_: (status, {})}) as url:
        subject.connect(pools_at({"leader": url}), Api(DIALECTS["set"], reader=reader))
        asyncio.run(FailureProbes(subject, None, Pace(0, 0, 0))._probe_visible(failed, []))
    assert subject.verdict(defects.FAILED_WRITE_VISIBLE) is verdict


def test_lost_sends_and_a_lock_for_each_key_are_not_cleared_at_the_full_quorum():
    variant = draw(11).with_fault("lost sends").with_fault("old value wins", "no versions with a per-key lock")
    checked = checked_running(variant, quorum=5, max_delay_ms=400)
    advice = {finding.fault: finding.advice for finding in checked.labelled("undecided")}
    assert checked.result == "undecided"
    assert "fewer than all followers" in advice["lost sends"]
    assert "fewer than all followers" in advice["old value wins"]


@pytest.mark.slow
def test_nothing_about_the_sends_is_cleared_without_delays():
    variant = draw(11).with_fault("lost sends").with_fault("old value wins")
    checked = checked_running(variant, max_delay_ms=0)
    assert not {"lost sends", "old value wins"} & {*checked.names("ok")}


@pytest.mark.slow
def test_a_right_solution_passes_below_the_full_quorum():
    checked = checked_running(draw(11))
    assert checked.result == "pass", checked.labelled("undecided")


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_leader_that_waits_for_all_is_not_cleared_of_what_that_hides():
    variant = draw(1).with_fault("waits for all").with_fault("lost sends")
    labels = {finding.fault: finding.label for finding in findings_of(variant)}
    assert [labels[name] for name in ("waits for all", "lost sends", "quorum ignored")] == ["FAIL", *["skipped"] * 2]
