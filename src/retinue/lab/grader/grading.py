"""Grading: which findings count against a solution. It is applied to finished measurements, and never changes them."""

import difflib
import re
from collections.abc import Sequence
from typing import NamedTuple

from retinue.errors import SettingsError
from retinue.lab.grader.probes.defects import DEFECTS
from retinue.lab.grader.probes.findings import ProbeOutcome, ProbeResult

ALL = "all"


class Grading(NamedTuple):
    """The grading options: `--fail`, `--ignore` and `--strict`."""

    fail: frozenset[str] = frozenset()
    ignore: frozenset[str] = frozenset()
    is_strict: bool = False

    def counts(self, defect: str) -> bool:
        """Whether this defect fails a solution."""
        return defect not in self.ignore and (defect in self.fail or DEFECTS[defect].is_demanded)

    def label(self, finding: ProbeResult) -> str:
        """The label of a finding under these options: `FAIL`, `NOTE`, `ignored`, or its verdict.

        A probe that was skipped because an excused defect hides it is `undecided`, so excusing one defect does not
        excuse the other.
        """
        if finding.hidden_by and self.counts(finding.fault) and not self.counts(finding.hidden_by):
            return ProbeOutcome.UNDECIDED.value
        if finding.fault in self.ignore and finding.verdict in (ProbeOutcome.FOUND, ProbeOutcome.UNDECIDED):
            return "ignored"
        return "FAIL" if finding.verdict is ProbeOutcome.FOUND and self.counts(finding.fault) else finding.label


def grading_of(fail: Sequence[str], ignore: Sequence[str], is_strict: bool) -> Grading:
    """Parse the grading options. A defect's name takes precedence over `all` in the other option.

    Raises `SettingsError`.
    """
    failing, ignored = _names("--fail", fail), _names("--ignore", ignore)
    if both := sorted(failing & ignored):
        raise SettingsError(f'"{both[0]}" is in both --fail and --ignore: leave it out of one.')
    return Grading(
        frozenset(DEFECTS.keys() - ignored if ALL in failing else failing),
        frozenset(DEFECTS.keys() - failing if ALL in ignored else ignored),
        is_strict,
    )


def _names(option: str, values: Sequence[str]) -> set[str]:
    names = set()
    for given in (part.strip() for value in values for part in value.split(",")):
        name = re.sub(r"[\s_-]+", " ", given.lower())
        if name != ALL and name not in DEFECTS:
            guess = "".join(f' Did you mean "{each}"?' for each in difflib.get_close_matches(name, DEFECTS, 1))
            raise SettingsError(f'{option}: "{given}" is no defect.{guess} Choose from: {", ".join([*DEFECTS, ALL])}.')
        names.add(name)
    return names
