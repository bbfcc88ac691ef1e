"""The sentence that opens the report of a check."""

import pytest

from retinue.lab.grader.page import write_report
from retinue.lab.grader.probes.findings import Grid, ProbeOutcome, ProbeResult
from retinue.lab.grader.result import Checked

SENDS_OK = ProbeResult("lost sends", ProbeOutcome.OK, "seen")
PASSED = Checked(name="a", findings=[SENDS_OK])
PARTLY_CHECKED = Checked(
    name="b", findings=[SENDS_OK, ProbeResult("leader counted", ProbeOutcome.SKIPPED, "needs control")]
)
FAILED = Checked(name="c", findings=[ProbeResult("lost sends", ProbeOutcome.FOUND, "seen", Grid("Keys.", [], {}))])
UNDECIDED = Checked(name="d", findings=[ProbeResult("lost sends", ProbeOutcome.UNDECIDED, "too little")])
BROKEN = Checked(name="e", error="The project does not build.")

ANSWERS = {
    "The solution passes: the check found no defect that counts.": [PASSED],
    "The solution passes: the check found no defect that counts, but 1 of its 2 probes": [PARTLY_CHECKED],
    "The check found 1 defect: lost sends.": [FAILED],
    "The result is undecided": [UNDECIDED],
    "There is no result": [BROKEN],
    "1 of 4 projects passed (FAIL: 2, error: 1).": [PASSED, FAILED, FAILED, BROKEN],
}


@pytest.mark.parametrize("answer", ANSWERS)
def test_the_report_opens_with_its_answer(tmp_path, answer):
    page = write_report(tmp_path, ANSWERS[answer]).read_text()
    assert answer in page[page.index("</h1>") :].partition("</p>")[0]
