"""`retinue doctor`, which names each problem of a cluster with its cure. This module has the command and its output.

Begin with `gathering.py`, which collects the nodes' reports in a `Survey`. `diagnosis.py` runs the checks on that
survey, and `cures.py` defines the findings that they return.
"""

import argparse
import os
import shlex

import msgspec

from retinue.cli import destination, output, precedence
from retinue.cli.doctor.checks import Check
from retinue.cli.doctor.cures import HERE, Cure, Finding, Step
from retinue.cli.doctor.diagnosis import (
    diagnose,
    is_store_full,
    refused_commands,
    summary,
    unknown_commands,
    worker_refusals,
)
from retinue.cli.doctor.gathering import Survey, survey_cluster, survey_home
from retinue.cli.options import Subparsers, add_home_option, add_subcommand
from retinue.cluster.local.lookup import DEFAULT_URL, running_cluster
from retinue.errors import EXIT_DONE, EXIT_VIOLATION, Unreachable
from retinue.plumbing import parsing
from retinue.plumbing.polling import Polls

DEFAULT_WAIT_S = 300.0
MAX_WAIT_S = 86_400
POLL_S = 0.5


def register(subcommands: Subparsers[argparse.ArgumentParser]) -> None:
    """Add the subcommand `doctor`."""
    parser = add_subcommand(subcommands, "doctor", _doctor, "check every member, and name each problem with its cure")
    parser.add_argument(
        "--wait",
        nargs="?",
        const=DEFAULT_WAIT_S,
        type=_seconds,
        metavar="SECONDS",
        help=f"repeat until nothing is wrong, for at most this long (default: {DEFAULT_WAIT_S:g}); warnings then pass",
    )
    parser.add_argument(
        "--url",
        metavar="URL[,URL...]",
        help="node addresses: these and the members that they list are asked; without TLS, the token in RETINUE_TOKEN "
        "is sent only to these (default: RETINUE_URL, else the folder's cluster, else this machine's node, else "
        f"{DEFAULT_URL})",
    )
    add_home_option(parser)


def _seconds(text: str) -> object:
    try:
        return parsing.seconds(0, MAX_WAIT_S)(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _doctor(parsed: argparse.Namespace) -> int:
    to = shown = None
    for waited_s in Polls(POLL_S, parsed.wait or 0):
        try:
            if to is None or (not parsed.url and to.urls == (DEFAULT_URL,)):  # A local cluster may have started since.
                to = destination.resolve(parsed)
            survey = _survey(parsed, to)
            findings = diagnose(survey)
        except Unreachable as error:
            if "data_dir" not in error.fields:
                raise
            start = Cure([Step(HERE, action=f"start the node or the cluster in {error.fields['data_dir']}")])
            survey, findings = Survey(None, [], {}, {}), [Finding("wrong", Check.ADDRESS, None, error.detail, [start])]
        wrong = [finding for finding in findings if finding.level == "wrong"]
        if not wrong or waited_s >= (parsed.wait or 0):
            break
        if shown != (shown := (wrong[0].check, wrong[0].member)):
            output.note(f"waiting: {wrong[0].problem}")
    passed = not (findings if parsed.wait is None else wrong)
    output.result(parsed, _document(survey, findings, passed), lambda: _show(survey, findings))
    return EXIT_DONE if passed else EXIT_VIOLATION


def _survey(parsed: argparse.Namespace, to: destination.ChosenCluster) -> Survey:
    """Survey the cluster that the command addresses, and add what this machine knows of its home or local cluster."""
    cluster = running_cluster(os.environ)
    if cluster is not None and {*to.urls} <= {*map(cluster.url, cluster.names)}:
        return msgspec.structs.replace(survey_cluster(to.urls, to.token, to.ca), local_dir=str(cluster.data_dir))
    if to.home is not None and not parsed.url:
        needs_option = parsed.home or destination.names_local_cluster(parsed) or precedence.precedes_while_stopped()
        option = f" --home {shlex.quote(str(to.home.path))}" if needs_option else ""
        return survey_home(to.home, token=to.token, home_option=option)
    return survey_cluster(to.urls, to.token, to.ca)


def _document(survey: Survey, findings: list[Finding], passed: bool) -> dict[str, object]:
    reports = survey.reports
    members = [
        {
            "name": member.name,
            "label": member.label,
            "url": member.url,
            "responds": member.name in reports,
            "release": reports[member.name].status.release if member.name in reports else None,
        }
        for member in survey.members
    ]
    listed = [{**msgspec.to_builtins(finding), "message": finding.message} for finding in findings]
    return {
        "ok": passed,
        "summary": summary(survey),
        "members": members,
        "findings": listed,
        "unknown_commands": unknown_commands(survey),
        "refused_commands": refused_commands(survey),
        "worker_refusals": worker_refusals(survey),
    }


def _show(survey: Survey, findings: list[Finding]) -> None:
    if is_store_full(survey):
        print(output.safe(f"FULL   {summary(survey)}"))
    elif all(finding.level != "wrong" for finding in findings):
        print(output.safe(f"ok     {summary(survey)}"))
    for finding in findings:
        print(output.safe(f"{'WRONG' if finding.level == 'wrong' else 'warn':<7}{finding.problem}"))
        for line in (line for cure in finding.cures for line in cure.lines):
            print(output.safe(f"{'':<9}{line}"))
    if (count := worker_refusals(survey)) and all(finding.check != Check.WORKERS for finding in findings):
        print(f"note   Jobs or results may be lost: the store was full, and refused workers' writes ({count}).")
    if names := unknown_commands(survey):
        print(output.safe(f"note   Clients have sent Redis commands that retinue lacks: {', '.join(names)}."))
    if names := refused_commands(survey):
        print(output.safe(f"note   Clients have sent Redis commands where retinue refuses them: {', '.join(names)}."))
