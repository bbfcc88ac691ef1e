"""Judging the reports of the nodes: each check names a problem and its cure. No I/O."""

from retinue import __version__
from retinue.cli.doctor.availability import check_availability
from retinue.cli.doctor.checks import Check
from retinue.cli.doctor.cures import HERE, Cure, Finding, Step
from retinue.cli.doctor.gathering import Survey
from retinue.cli.doctor.reports import Failure
from retinue.cli.doctor.risks import check_risks
from retinue.cli.doctor.survivors import voters_needed
from retinue.node.links.handshake import UPGRADE_STEP


def diagnose(survey: Survey) -> list[Finding]:
    """Run all checks, and return the findings in the order in which to cure them: level `wrong` before `warning`."""
    if refusal := _incompatible_releases(survey):
        return [refusal]  # This problem causes missing links and leaders, whose usual cures would not help.
    findings = [*check_availability(survey), *(check_risks(survey) if survey.nodes else ())]
    return sorted(findings, key=lambda finding: (finding.level != "wrong", finding.needs_only_time))


def _incompatible_releases(survey: Survey) -> Finding | None:
    """The finding if some nodes are too old for a link to those of this release."""
    too_old = [url for url, each in survey.others.items() if isinstance(each, Failure) and each.is_too_old]
    if not too_old:
        return None
    problem = f"These nodes run a release that is too old for a link to those of {__version__}: {', '.join(too_old)}."
    return Finding("wrong", Check.RELEASE, None, problem, [Cure([Step(HERE, action=UPGRADE_STEP.removesuffix("."))])])


def summary(survey: Survey) -> str:
    """The cluster in one line."""
    if not survey.nodes:
        return "no member serves" if survey.waiting else "no member responds"
    releases = sorted({f"release {report.status.release}" for report in survey.nodes.values()})
    is_encrypted = all(report.settings.get("tls") for report in survey.nodes.values())
    spare = max(len(survey.nodes) - voters_needed(survey), 0)
    return (
        f"{len(survey.nodes)} of {len(survey.members)} nodes, {' and '.join(releases)}, "
        f"{'encrypted' if is_encrypted else 'not encrypted'}; {spare or 'none'} may fail"
        + ("; writes that add data are refused" if is_store_full(survey) else "")
    )


def unknown_commands(survey: Survey) -> list[str]:
    """The unknown Redis commands that any member has received. They are no finding, because the cluster is intact."""
    return sorted({name for report in survey.nodes.values() for name in report.status.unknown_commands})


def refused_commands(survey: Survey) -> list[str]:
    """The Redis commands that any member has refused in a transaction or script. They are no finding either."""
    return sorted({name for report in survey.nodes.values() for name in report.status.refused_commands})


def worker_refusals(survey: Survey) -> int:
    """How many writes of job workers the members have refused. Only recent refusals are a finding."""
    return sum(report.status.worker_refusals for report in survey.nodes.values())


def is_store_full(survey: Survey) -> bool:
    """Whether the leader refuses writes at its data limit."""
    return any(report.status.is_full for report in survey.nodes.values())
