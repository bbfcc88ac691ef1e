"""The results as JSON, JUnit XML and CSV."""

import csv
import io
import json
import re
from collections.abc import Sequence
from pathlib import Path
from xml.etree import ElementTree

from retinue.lab.grader.grading import Grading
from retinue.lab.grader.probes.defects import DEFECTS
from retinue.lab.grader.probes.findings import ProbeResult
from retinue.lab.grader.result import Checked
from retinue.lab.grader.screen import demand_of
from retinue.plumbing.escaping import escape_controls

FORMAT = 1

BEGINNINGS = {
    "--json": f'{{\n  "format": {FORMAT},\n  "projects":'.encode(),
    "--junit": b'<testsuites name="retinue check"',
    "--csv": '\ufeff"project","result",'.encode(),
}
"""The first bytes of the file that each output option writes. A check replaces no file that begins otherwise."""

# Where the list separator is a semicolon, a spreadsheet may also begin a cell after one.
_FORMULA = re.compile(r"""(^|;)(?=[\s"]*[=+@\uff1d\uff0b\uff20\uff0d-])""")


def _probe(finding: ProbeResult, grading: Grading) -> dict[str, object]:
    defect = DEFECTS[finding.fault]
    return {
        "fault": defect.name,
        "severity": "FAIL" if grading.counts(defect.name) else "NOTE",
        "verdict": finding.verdict.value,
        "evidence": finding.evidence,
        "cause": defect.cause,
        "cure": defect.cure,
        "reproduce": finding.reproduce,
        "preparation": finding.preparation,
        "expected": defect.expected,
        "quote": defect.quote,
        "advice": finding.advice,
    }


def as_json(results: Sequence[Checked]) -> str:
    """The results of any number of solutions as one JSON document. It is ASCII, so a terminal interprets none of it."""
    projects = [
        {
            "name": checked.name,
            "result": checked.result,
            "compose_file": checked.compose_file or None,
            "exit_code": checked.exit_code,
            "error": checked.error or None,
            "about": checked.about,
            "faults": checked.names("FAIL"),
            "notes": checked.names("NOTE"),
            "undecided": checked.names("undecided"),
            "ignored": checked.names("ignored"),
            "probes": [_probe(finding, checked.grading) for finding in checked.findings],
            "quorums": [dict(zip(table.columns, row, strict=True)) for table in checked.tables for row in table.rows],
            "build_s": checked.build_s,
            "check_s": checked.check_s,
            "report": checked.report or None,
            "folder": checked.folder or None,
            "reused": checked.is_reused,
        }
        for checked in results
    ]
    return json.dumps({"format": FORMAT, "projects": projects}, indent=2).replace("\x7f", "\\u007f") + "\n"


def as_junit(results: Sequence[Checked]) -> str:
    """The results as JUnit XML: a suite per solution, a case per probe.

    A note passes; an undecided probe is skipped.
    """
    root = ElementTree.Element("testsuites", name="retinue check")
    for checked in results:
        name = escape_controls(checked.name)
        suite = ElementTree.SubElement(root, "testsuite", name=name, time=str(checked.check_s))
        for finding in checked.findings:
            case = ElementTree.SubElement(suite, "testcase", classname=name, name=finding.fault)
            defect, evidence, label = (
                DEFECTS[finding.fault],
                escape_controls(finding.evidence),
                checked.grading.label(finding),
            )
            if label == "FAIL":
                failure = ElementTree.SubElement(case, "failure", message=evidence)
                failure.text = f"{demand_of(defect)}\nUsually: {defect.cause}.\nCure: {defect.cure}."
            elif label in ("undecided", "skipped", "ignored"):
                ElementTree.SubElement(case, "skipped", message=f"{label}: {evidence}").text = escape_controls(
                    finding.advice
                )
            else:
                ElementTree.SubElement(case, "system-out").text = f"{label}: {evidence}"
        if checked.error:
            case = ElementTree.SubElement(suite, "testcase", classname=name, name="the check runs")
            ElementTree.SubElement(case, "error", message=escape_controls(" ".join(checked.error.splitlines())))
    for element in (*root, root):
        for attribute, tag in (("tests", "testcase"), ("failures", "failure"), ("errors", "error"), ("skipped",) * 2):
            element.set(attribute, str(sum(1 for _ in element.iter(tag))))
    ElementTree.indent(root)
    return ElementTree.tostring(root, encoding="unicode", xml_declaration=False) + "\n"


def as_csv(results: Sequence[Checked]) -> str:
    """The results as CSV: a row per solution, a column per probe. Excel needs the byte order mark to read UTF-8."""
    buffer, labels = io.StringIO(), {"faults": "FAIL", "notes": "NOTE", "undecided": "undecided", "ignored": "ignored"}
    writer = csv.writer(buffer, quoting=csv.QUOTE_ALL)
    probes = [defect.expected for defect in DEFECTS.values()]
    writer.writerow(["project", "result", *labels, "error", "compose file", "folder", *probes])
    for checked in results:
        by_defect = {finding.fault: checked.grading.label(finding) for finding in checked.findings}
        cells = [checked.name, checked.result, *(", ".join(checked.names(label)) for label in labels.values())]
        cells += [" ".join(checked.error.splitlines()), checked.compose_file, Path(checked.folder).name]
        cells += [by_defect.get(name, "") for name in DEFECTS]
        writer.writerow(_FORMULA.sub(r"\1'", escape_controls(cell)) for cell in cells)
    return f"\ufeff{buffer.getvalue()}"
