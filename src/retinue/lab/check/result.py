"""The result of checking one solution."""

from __future__ import annotations

import msgspec

from retinue.errors import EXIT_DONE, EXIT_VIOLATION
from retinue.lab.exercise.findings import Finding
from retinue.lab.results import Plot, Table


class Checked(msgspec.Struct, kw_only=True):
    """The findings on a solution, or the reason why there are none."""

    name: str
    """The folder or URL, as the user gave it."""
    about: dict[str, str] = {}
    """What was discovered: nodes, API and settings."""
    findings: list[Finding] = []
    error: str = ""
    """Why the check could not begin, or ended early."""
    error_code: int = EXIT_DONE
    build_s: float = 0.0
    check_s: float = 0.0
    """After the build, with the cleanup and without the plots."""
    tables: list[Table] = []
    plots: list[Plot] = []
    plot_note: str = ""
    """What is missing from the plots, and why."""
    report: str = ""
    """The path of the HTML report."""

    def labelled(self, label: str) -> list[Finding]:
        """The findings with this `Finding.label`."""
        return [finding for finding in self.findings if finding.label == label]

    @property
    def exit_code(self) -> int:
        """7 if the exercise is violated, else that of the error, if any."""
        return EXIT_VIOLATION if self.labelled("FAIL") else self.error_code
