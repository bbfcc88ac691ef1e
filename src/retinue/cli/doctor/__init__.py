"""`retinue doctor`: the command and its output. `gathering.py` asks the nodes, `diagnosis.py` judges their reports."""

from __future__ import annotations

import argparse
import os
import time

import msgspec

from retinue import parsing, tokens
from retinue.cli import output
from retinue.cli.doctor.diagnosis import Finding, diagnose, summary
from retinue.cli.doctor.gathering import Survey, survey_cluster
from retinue.cli.options import Subparsers, add_home_option, add_subcommand
from retinue.cluster.local import DEFAULT_URL, addresses
from retinue.errors import EXIT_DONE, EXIT_VIOLATION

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
        "is sent only to these (default: RETINUE_URL, else the running local cluster, else this machine's node, else "
        f"{DEFAULT_URL})",
    )
    add_home_option(parser)


def _seconds(text: str) -> object:
    try:
        return parsing.seconds(0, MAX_WAIT_S)(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _doctor(parsed: argparse.Namespace) -> int:
    urls, token = addresses(parsed.url, os.environ), tokens.from_environment()
    deadline_s, shown = time.monotonic() + (parsed.wait or 0), None
    while True:
        survey = survey_cluster(urls, token)
        findings = diagnose(survey)
        wrong = [finding for finding in findings if finding.level == "wrong"]
        if not wrong or time.monotonic() >= deadline_s:
            break
        if shown != (shown := (wrong[0].check, wrong[0].member)):
            output.note(f"waiting: {wrong[0].message}")
        time.sleep(POLL_S)
    passed = not (findings if parsed.wait is None else wrong)
    output.result(parsed, _document(survey, findings, passed), lambda: _show(survey, findings))
    return EXIT_DONE if passed else EXIT_VIOLATION


def _document(survey: Survey, findings: list[Finding], passed: bool) -> dict[str, object]:
    members = [
        {
            "name": member.name,
            "label": member.label,
            "url": member.url,
            "responds": member.name in survey.nodes,
            "release": survey.nodes[member.name].status.release if member.name in survey.nodes else None,
        }
        for member in survey.members
    ]
    return {"ok": passed, "summary": summary(survey), "members": members, "findings": msgspec.to_builtins(findings)}


def _show(survey: Survey, findings: list[Finding]) -> None:
    if all(finding.level != "wrong" for finding in findings):
        print(output.safe(f"ok     {summary(survey)}"))
    for finding in findings:
        print(output.safe(f"{'WRONG' if finding.level == 'wrong' else 'warn':<7}{finding.message}"))
