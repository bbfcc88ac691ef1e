"""A verdict uses the evidence of all probes, not only of its own."""

import json
from dataclasses import replace

import pytest

from retinue.cli import main
from retinue.lab.grader.probes.defects import LOST_SENDS
from retinue.lab.grader.probes.findings import ProbeOutcome
from retinue.lab.grader.probes.subject import Subject
from tests.lab.grader.processes import findings_of, found, running
from tests.lab.grader.variants import draw


@pytest.fixture
def check(tmp_path, capsys):
    def run(form, **changes):
        variant = replace(draw(11), faults=(("writes fail", form),), **changes)
        with running(variant, 3, 200) as where:
            stated = ["--write-quorum=3", "--max-delay-ms=200", f"--dialect={variant.dialect}"]
            main(["check", *where, *stated, "--json", f"--out={tmp_path}"])
        [project] = json.loads(capsys.readouterr().out)["projects"]
        return project, {probe["fault"]: probe for probe in project["probes"]}

    return run


@pytest.mark.slow(unless=["when overtaken"])
@pytest.mark.parametrize("form", ["when overtaken", "at random"])
def test_some_writes_fail_with_all_nodes_up(check, form):
    project, probes = check(form)
    assert project["faults"] == ["writes fail"], probes["writes fail"]


@pytest.mark.slow
def test_one_failed_write_is_neither_ok_nor_a_defect(check):
    project, probes = check("once")
    assert (project["result"], project["notes"]) == ("undecided", ["failure only in the body"])
    assert probes["writes fail"]["verdict"] == "undecided"


@pytest.mark.slow
def test_followers_without_reads_hide_no_failed_writes(check):
    project, probes = check("when overtaken", quirk="followers serve no reads", api=replace(draw(11).api, delete=None))
    assert project["faults"] == ["writes fail"]
    assert probes["delete not sent"]["verdict"] == "skipped"


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_failed_write_is_visible_only_while_some_followers_run():
    name = "failed write is visible"
    assert found(findings_of(replace(draw(1), faults=((name, "unless alone"),), quirk="short timeout"))) == {name}


def test_a_sign_of_a_defect_takes_back_an_ok_and_is_not_forgotten():
    subject = Subject(print)
    subject.conclude(ProbeOutcome.OK, "none lost", LOST_SENDS)
    subject.doubt(LOST_SENDS, "two lost", "look")
    assert subject.verdict(LOST_SENDS) is ProbeOutcome.UNDECIDED
    subject.conclude(ProbeOutcome.OK, "none lost", LOST_SENDS)
    assert "none lost; before that: two lost" in [each.evidence for each in subject.findings(ProbeOutcome.SKIPPED, "")]
