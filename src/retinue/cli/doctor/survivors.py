"""What the members that respond can still do. `retinue doctor` and `retinue recover` decide by the same rules."""

from retinue.cli.doctor.gathering import Survey
from retinue.cli.doctor.reports import Failure, NodeReport
from retinue.cluster.local.healing import NO_SOURCE_S
from retinue.core.quorum import replicas_needed


def voters(survey: Survey) -> list[str]:
    """The members that respond and have a vote."""
    return [name for name, report in survey.nodes.items() if report.status.voter]


def running(survey: Survey) -> set[str]:
    """The members whose node responds, with or without data. Another node at a member's address does not count."""
    found = {member.name: survey.others.get(member.url) for member in survey.members}
    empty = (name for name, each in found.items() if isinstance(each, NodeReport) and not each.status.cluster_id)
    return {*survey.nodes, *survey.waiting, *empty}


def absent(survey: Survey) -> list[str]:
    """The labels of the members that do not run, and may have data."""
    return [survey.label(each.name) for each in survey.members if each.name not in running(survey)]


def healing(survey: Survey) -> list[str]:
    """The damaged nodes that may still heal and keep their data. No cure accepts a loss until they have tried."""
    uptimes = (report.status.uptime_s for report in survey.nodes.values())
    has_new_source = any(uptime_s is not None and uptime_s < NO_SOURCE_S for uptime_s in uptimes)
    final = () if has_new_source else ("no_source", "last_copy")
    damages = {name: report.status.damage for name, report in survey.waiting.items()}
    return [name for name, each in damages.items() if each and each.state == "waiting" and each.obstacle not in final]


def voters_needed(survey: Survey) -> int:
    """How many voters it takes to elect a leader that can commit."""
    assert survey.reference is not None
    status = survey.reference.status
    return max(replicas_needed(status.write_quorum), status.takeover_quorum)


def has_safe_repair(survey: Survey) -> bool:
    """Whether the members that do not respond can be replaced without losing an acknowledged write.

    If the write quorum is all followers, each voter has every acknowledged write, and a new disk counts at once.
    """
    if survey.reference is None or not survey.nodes:
        return False
    if any(report.status.writable for report in survey.nodes.values()):
        return True
    needs_all = survey.reference.status.write_quorum == len(survey.members) - 1
    return len(voters(survey)) >= (1 if needs_all else voters_needed(survey))


def progress(report: NodeReport) -> tuple[bool, int, int]:
    """The sort key that orders nodes by how much of the cluster's history they hold."""
    return not report.status.quarantined, report.status.trusted, report.status.last_version


def most_advanced(survey: Survey, names: list[str] | None = None) -> str:
    """The member with the most data among `names`, or among all that respond. In a tie, a voter is preferred."""
    return max(names or survey.nodes, key=lambda name: (progress(survey.nodes[name]), survey.nodes[name].status.voter))


def unverified(survey: Survey) -> list[str]:
    """The members at whose address something responds that cannot be checked, such as a node with a later secret."""
    others = ((each.name, survey.others.get(each.url)) for each in survey.members if each.name not in survey.nodes)
    return [name for name, found in others if isinstance(found, Failure) and found.cure]
