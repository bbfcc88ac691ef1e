"""The catalogue of faults agrees with the exercise."""

from retinue.lab.grader.probes.defects import DEFECTS
from retinue.lab.grader.probes.findings import ProbeOutcome, ProbeResult
from tests.lab.grader.variants import NOTES
from tests.manual import marked_part


def test_each_fail_quotes_a_whole_sentence_of_the_exercise():
    exercise = " ".join(marked_part("docs/teach.md", "exercise").split())
    sentences = {each.strip("- .") + "." for each in exercise.split(". ")}
    failing = [fault for name, fault in DEFECTS.items() if ProbeResult(name, ProbeOutcome.FOUND, "").label == "FAIL"]
    assert [fault.name for fault in failing if fault.quote not in sentences] == []
    assert DEFECTS.keys() - {fault.name for fault in failing} == {*NOTES}


def test_a_verdict_reads_forwards():
    said = [(each.title, each.label) for each in (ProbeResult("writes fail", verdict, "") for verdict in ProbeOutcome)]
    assert said[:2] == [("writes succeed", "ok"), ("writes fail", "FAIL")]
