"""The results as JSON and as JUnit XML."""

from __future__ import annotations

import json
from collections.abc import Sequence
from xml.etree import ElementTree

from retinue.lab.check.result import Checked
from retinue.lab.exercise.faults import FAULTS
from retinue.lab.exercise.findings import Finding
from retinue.lab.reports.text import safe

FORMAT = 1


def _probe(finding: Finding) -> dict[str, object]:
    fault = FAULTS[finding.fault]
    return {
        "fault": fault.name,
        "severity": "FAIL" if fault.is_demanded else "NOTE",
        "verdict": finding.verdict.value,
        "evidence": finding.evidence,
        "cause": fault.cause,
        "cure": fault.cure,
        "reproduce": finding.reproduce,
    }


def as_json(results: Sequence[Checked]) -> str:
    """One document for any number of solutions. It is ASCII, so a terminal cannot interpret any of it."""
    projects = [
        {
            "name": checked.name,
            "exit_code": checked.exit_code,
            "error": checked.error or None,
            "about": checked.about,
            "faults": [finding.fault for finding in checked.labelled("FAIL")],
            "notes": [finding.fault for finding in checked.labelled("NOTE")],
            "probes": [*map(_probe, checked.findings)],
            "quorums": [dict(zip(table.columns, row, strict=True)) for table in checked.tables for row in table.rows],
            "build_s": checked.build_s,
            "check_s": checked.check_s,
            "report": checked.report or None,
        }
        for checked in results
    ]
    return json.dumps({"format": FORMAT, "projects": projects}, indent=2).replace("\x7f", "\\u007f") + "\n"


def as_junit(results: Sequence[Checked]) -> str:
    """A suite for each solution and a case for each probe. A note passes; an undecided probe is skipped."""
    root = ElementTree.Element("testsuites", name="retinue check")
    for checked in results:
        name = safe(checked.name)
        suite = ElementTree.SubElement(root, "testsuite", name=name, time=str(checked.check_s))
        for finding in checked.findings:
            case = ElementTree.SubElement(suite, "testcase", classname=name, name=finding.fault)
            fault, evidence = FAULTS[finding.fault], safe(finding.evidence)
            if finding.label == "FAIL":
                failure = ElementTree.SubElement(case, "failure", message=evidence)
                failure.text = f"Usually: {fault.cause}.\nCure: {fault.cure}."
            elif finding.label in ("undecided", "skipped"):
                ElementTree.SubElement(case, "skipped", message=f"{finding.label}: {evidence}")
            else:
                ElementTree.SubElement(case, "system-out").text = f"{finding.label}: {evidence}"
        if checked.error:
            case = ElementTree.SubElement(suite, "testcase", classname=name, name="the check runs")
            ElementTree.SubElement(case, "error", message=safe(" ".join(checked.error.splitlines())))
    for element in (*root, root):
        for attribute, tag in (("tests", "testcase"), ("failures", "failure"), ("errors", "error"), ("skipped",) * 2):
            element.set(attribute, str(sum(1 for _ in element.iter(tag))))
    ElementTree.indent(root)
    return ElementTree.tostring(root, encoding="unicode", xml_declaration=False) + "\n"
