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
    """The names of the compose file that was chosen and of its override file."""
    about: dict[str, str] = {}
    """What was discovered: nodes, API and settings."""
    findings: list[ProbeResult] = []
    error: str = ""
    """Why the check could not begin, or ended early."""
    error_code: int = EXIT_DONE
    build_s: float = 0.0
    check_s: float = 0.0
    """The duration of the check after the build, including the cleanup and excluding the plots."""
    tables: list[ResultTable] = []
    plots: list[DrawnPlot] = []
    plot_note: str = ""
    """What is missing from the plots, and why."""
    logs: dict[str, str] = {}
    """The output of each service, or of a build that failed."""
    has_engine_failed: bool = False
    """Whether a `docker` command failed while the probes ran."""
    measured_at: float = 0.0
    """When the check began, in seconds since 1970."""
    is_reused: bool = False
    """Whether this result was taken from an earlier run."""
    grading: Grading = Grading()
    report: str = ""
    """The path of the run's HTML report. `folder` is the path of this solution's own folder of results."""
    folder: str = ""

    def labelled(self, label: str) -> list[ProbeResult]:
        """The findings with this `Grading.label`."""
        return [finding for finding in self.findings if self.grading.label(finding) == label]

    def names(self, label: str) -> list[str]:
        """The names of the defects whose findings have this label."""
        return [finding.fault for finding in self.labelled(label)]

    @property
    def is_pending(self) -> bool:
        """Whether the solution has not been checked yet."""
        return not (self.findings or self.error)

    @property
    def result(self) -> str:
        """The overall result: `pass`, `FAIL`, `undecided`, `error` or `not checked`.

        A solution gets `pass` only if its replicas were compared and no probe is undecided.
        """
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
        """The exit code: 7 if a defect counts, else that of the error if any, else 8 if undecided under `--strict`."""
        if self.result == "undecided" and self.grading.is_strict:
            return EXIT_UNDECIDED
        return EXIT_VIOLATION if self.result == "FAIL" else self.error_code
