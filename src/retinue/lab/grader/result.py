"""The result of checking one solution."""

import msgspec

from retinue.errors import EXIT_DONE, EXIT_UNDECIDED, EXIT_VIOLATION
from retinue.lab.grader.grading import Grading
from retinue.lab.grader.probes.findings import ProbeOutcome, ProbeResult
from retinue.lab.grader.probes.replicas import REPLICA_DEFECTS
from retinue.lab.results import ResultTable


class DrawnPlot(msgspec.Struct):
    """A plot that has been drawn."""

    name: str
    caption: str
    png: bytes


class Checked(msgspec.Struct, kw_only=True):
    """The findings on a solution, or the reason why there are none."""

    name: str
    """The folder or URL, as the user gave it."""
    compose_file: str = ""
    """The one that was chosen, and its override file."""
    about: dict[str, str] = {}
    """What was discovered: nodes, API and settings."""
    findings: list[ProbeResult] = []
    error: str = ""
    """Why the check could not begin, or ended early."""
    error_code: int = EXIT_DONE
    build_s: float = 0.0
    check_s: float = 0.0
    """After the build, with the cleanup and without the plots."""
    tables: list[ResultTable] = []
    plots: list[DrawnPlot] = []
    plot_note: str = ""
    """What is missing from the plots, and why."""
    logs: dict[str, str] = {}
    """The output of each service, or of a build that failed."""
    has_engine_failed: bool = False
    """A `docker` command failed among the probes."""
    measured_at: float = 0.0
    """When it began, in seconds since 1970."""
    is_reused: bool = False
    """An earlier run measured it."""
    grading: Grading = Grading()
    report: str = ""
    """The path of the run's HTML report; in the next field, that of this solution's own folder."""
    folder: str = ""

    def labelled(self, label: str) -> list[ProbeResult]:
        """The findings with this `Grading.label`."""
        return [finding for finding in self.findings if self.grading.label(finding) == label]

    def names(self, label: str) -> list[str]:
        """The defects with this label."""
        return [finding.fault for finding in self.labelled(label)]

    @property
    def is_pending(self) -> bool:
        """Whether its check is still to come."""
        return not (self.findings or self.error)

    @property
    def result(self) -> str:
        """In a word. Only a solution whose replicas were compared, with no probe undecided, gets `pass`."""
        if self.labelled("FAIL"):
            return "FAIL"
        if self.error or self.is_pending:
            return "error" if self.error else "not checked"
        decided = {
            finding.fault for finding in self.findings if finding.verdict in (ProbeOutcome.OK, ProbeOutcome.FOUND)
        }
        is_compared = any(defect.name in decided for defect in REPLICA_DEFECTS)
        return "pass" if is_compared and not self.labelled("undecided") else "undecided"

    @property
    def exit_code(self) -> int:
        """7 if a defect counts, else that of the error, if any; else 8 if it is undecided and the grading strict."""
        if self.result == "undecided" and self.grading.is_strict:
            return EXIT_UNDECIDED
        return EXIT_VIOLATION if self.result == "FAIL" else self.error_code
