"""The catalogue of faults agrees with the exercise."""

from pathlib import Path

from retinue.exercise.probes.defects import DEFECTS
from retinue.exercise.probes.findings import Finding, Verdict
from tests.exercise.variants import NOTES

DOCS = Path(__file__).parents[2] / "docs"


def test_each_fail_quotes_a_whole_sentence_of_the_exercise():
    exercise = " ".join((DOCS / "teach.md").read_text(encoding="utf-8").partition("## Exercise")[2].split())
    sentences = {f"{each.removeprefix('- ')}." for each in exercise.replace(": - ", ". ").split(". ")}
    failing = [fault for name, fault in DEFECTS.items() if Finding(name, Verdict.FOUND, "").label == "FAIL"]
    assert [fault.name for fault in failing if fault.quote not in sentences] == []
    assert DEFECTS.keys() - {fault.name for fault in failing} == {*NOTES}


def test_each_fault_is_documented_with_its_severity():
    failing, _, notes = (DOCS / "reference/check-probes.md").read_text(encoding="utf-8").partition("These are notes")
    assert [n for n, fault in DEFECTS.items() if f"| {n} | " not in (failing if fault.is_demanded else notes)] == []


def test_a_verdict_reads_forwards():
    said = [(each.title, each.label) for each in (Finding("writes fail", verdict, "") for verdict in Verdict)]
    assert said[:2] == [("writes succeed", "ok"), ("writes fail", "FAIL")]
