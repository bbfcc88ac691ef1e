"""`retinue recover`: after the loss of a majority, go on with this machine's node as a cluster of one."""

import argparse

from retinue.cli import output
from retinue.cli.changes import start_node, stop_node
from retinue.cli.doctor import survivors
from retinue.cli.doctor.gathering import Survey, survey_home
from retinue.cli.doctor.reports import NodeReport
from retinue.cli.home import first_ticket
from retinue.cli.options import Subparsers, add_home_option, add_subcommand
from retinue.cluster.home import process
from retinue.cluster.home.files import Home, default_home, named_home
from retinue.core.origin import supersedes
from retinue.errors import ClusterError, Conflict
from retinue.plumbing.polling import Polls

LEADER_TIMEOUT_S = 5.0
"""How long a node may go on naming a leader that has just died."""
_POLL_S = 0.2


def register(subcommands: Subparsers[argparse.ArgumentParser]) -> None:
    """Add the subcommand `recover`."""
    summary = "continue as a one-node cluster after most machines are lost for good"
    parser = add_subcommand(subcommands, "recover", _recover, summary)
    parser.set_defaults(needs_posix=True)
    parser.add_argument("--yes", action="store_true", help="do not ask")
    parser.add_argument("--force", action="store_true", help="go on whatever the other members report")
    add_home_option(parser)


def _recover(parsed: argparse.Namespace) -> int:
    from retinue.cluster.home.recovering import recover  # not at the top: Windows has no store

    home = named_home(parsed.home) or default_home()
    name = home.identity().name
    process.check_startable(home)
    output.note("Looking for the other members.")
    start_node(home)  # This node's report is compared with those of the other members.
    survey, own = _checked(home, force=parsed.force)
    if _is_alone(own):
        output.note(f"{name} is the only member already, so nothing was changed.")
        return _invite(parsed, home, {"recovered": False})
    others = [each.label or each.name for each in own.status.members if each.name != own.status.node]
    for line in _consequences(survey, own, others).splitlines():
        output.note(line)
    output.confirm(f"Make {name} a cluster of one?", yes=parsed.yes)
    if not parsed.yes:
        _checked(home, force=parsed.force)  # The cluster may have changed while the prompt waited.
    is_ours = process.supervisor(home) != "other"
    stop_node(home)
    try:
        recovered = recover(home, own.status.cluster_id)
    finally:
        output.note(start_node(home) if is_ours else "Start the node again with its supervisor.")
    message = (
        f"{name} is now a cluster of one, with {recovered.keys} key{'s' * (recovered.keys != 1)}. On each earlier "
        "member that still exists, run `retinue leave --force`; it can then join like a new machine. The lost "
        "machines know the peer secret: change it with `retinue rotate`."
    )
    output.note(message)
    fields = {"recovered": True, "keys": recovered.keys, "cluster_id": recovered.cluster_id, "former_members": others}
    if not is_ours:
        return output.result(parsed, fields, lambda: output.note("Then `retinue invite` prints a ticket."))
    return _invite(parsed, home, fields)


def _invite(parsed: argparse.Namespace, home: Home, fields: dict[str, object]) -> int:
    ticket, lines = first_ticket(home)
    return output.result(parsed, fields | ticket, lambda: output.print_line(lines[0]))


def _is_alone(own: NodeReport) -> bool:
    return len(own.status.members) == 1 and own.status.voter and not own.status.shut_out


def _checked(home: Home, *, force: bool) -> tuple[Survey, NodeReport]:
    """Survey all members, and return the survey and this node's report. Raises unless `recover` is the best repair."""
    for _ in Polls(_POLL_S, LEADER_TIMEOUT_S):
        if not _silent_leader(survey := survey_home(home)):
            break
    name, own = home.identity().name, survey.own
    if own is None:
        raise ClusterError(f"The node of {name} does not respond: run `retinue restart`, then this command again.")
    if own.is_waiting:
        doctor = process.command_for(home, "doctor")
        raise Conflict(f"The files of {name} are damaged, so nothing was changed: `{doctor}` prints the cure.")
    if not own.status.cluster_id or not own.status.trusted:
        raise Conflict(f"{name} has no data: run `retinue doctor` on a machine that has, or restore a backup.")
    if not (force or _is_alone(own)) and (refusal := _refusal(survey, own)):
        raise Conflict(f"Nothing was changed. {refusal}")
    return survey, own


def _silent_leader(survey: Survey) -> str:
    """The label of a leader that a member still follows, but that gave no report; empty if there is none."""
    leaders = (report.status.leader for report in survey.nodes.values())
    return next((survey.label(leader) for leader in leaders if leader and leader not in survey.nodes), "")


def _refusal(survey: Survey, own: NodeReport) -> str:
    assert survey.reference is not None
    status, reference = own.status, survey.reference.status
    if supersedes(reference.cluster_id, status.cluster_id):
        return f"{reference.own_label} has been recovered already: run `retinue leave --force` here, and join that."
    if status.is_shut_out or status.node not in survey.nodes:
        return (
            f"{status.own_label} is no member any more, so its data is old: run `retinue doctor` on a member. If no "
            "other data is left, add --force."
        )
    if survivors.has_safe_repair(survey):
        voters = " and ".join(map(survey.label, survivors.voters(survey)))
        return f"With {voters}, the cluster can be repaired without a loss: `retinue doctor` prints the commands."
    if healing := survivors.healing(survey):
        return f"{survey.label(healing[0])} can heal its damaged files, and may have newer data: run `retinue doctor`."
    if leader := _silent_leader(survey):
        return f"{leader} still leads, although this command cannot reach it: run `retinue doctor` there."
    if unverified := survivors.unverified(survey):
        return (
            f"A node that this one cannot verify responds as {survey.label(unverified[0])}, and may have newer data: "
            "run `retinue doctor` there. If it is not of this cluster, add --force."
        )
    best = survivors.most_advanced(survey)
    if survivors.progress(survey.nodes[best]) > survivors.progress(own):
        return f"{survey.label(best)} has more data than {status.own_label}: run `retinue recover` there."
    return ""


def _consequences(survey: Survey, own: NodeReport, others: list[str]) -> str:
    name, listed = own.status.own_label, " and ".join(others) or "other machines"
    responding = [survey.label(each) for each in survey.nodes if each != own.status.node]
    return (
        f"{name} has the writes up to version {own.status.trusted}, and keeps any later one that it has received. "
        f"Acknowledged writes that only {listed} had may be lost, also revocations of tokens. All locks are lost.\n"
        + (f"{' and '.join(responding)} will stop serving. " if responding else "")
        + f"If {listed} return, they stop serving at their first contact with the new cluster. Out of its reach they "
        "could form the old cluster again, and serve clients that have not seen the new one: keep them switched off."
    )
