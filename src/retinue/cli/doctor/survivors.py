"""What the members that respond can still do. `retinue doctor` and `retinue recover` decide by the same rules."""

from __future__ import annotations

from retinue.cli.doctor.gathering import Survey
from retinue.cli.doctor.reports import Failure, Report
from retinue.core.quorum import replicas_needed


def voters(survey: Survey) -> list[str]:
    """The members that respond and have a vote."""
    return [name for name, report in survey.nodes.items() if report.status.voter]


def voters_needed(survey: Survey) -> int:
    """How many voters it takes to elect a leader that can commit."""
    assert survey.reference is not None
    status = survey.reference.status
    return max(replicas_needed(status.write_quorum), status.takeover_quorum)


def has_safe_repair(survey: Survey) -> bool:
    """Whether the others can be replaced without a loss.

    If the write quorum is all followers, each voter has every acknowledged write, and a new disk counts at once.
    """
    if survey.reference is None or not survey.nodes:
        return False
    if any(report.status.writable for report in survey.nodes.values()):
        return True
    needs_all = survey.reference.status.write_quorum == len(survey.members) - 1
    return len(voters(survey)) >= (1 if needs_all else voters_needed(survey))


def progress(report: Report) -> tuple[bool, int, int]:
    """Orders nodes by how much of the cluster's history they hold."""
    return not report.status.quarantined, report.status.trusted, report.status.last_version


def most_advanced(survey: Survey, names: list[str] | None = None) -> str:
    """The one with the most data among these members, or among all that respond."""
    return max(names or survey.nodes, key=lambda name: progress(survey.nodes[name]))


def unverified(survey: Survey) -> list[str]:
    """The members at whose address something responds that cannot be checked, such as a node with a later secret."""
    absent = ((each.name, survey.others.get(each.url)) for each in survey.members if each.name not in survey.nodes)
    return [name for name, found in absent if isinstance(found, Failure) and found.cure]
