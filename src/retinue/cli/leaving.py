"""Subcommands that set this machine's data aside: `leave` leaves the cluster, and `resync` fetches the data again."""

import argparse
from dataclasses import replace

from retinue.cli import destination, members, output
from retinue.cli.changes import start_node, stop_node
from retinue.cli.options import Subparsers, add_home_option, add_subcommand, given_quorum
from retinue.client.blocking import call
from retinue.cluster.home import addresses, aside, process, systemd
from retinue.cluster.home.files import Home, default_home, named_home
from retinue.cluster.home.standing import MemberSurvey, survey
from retinue.cluster.local.healing import blocking_damage
from retinue.errors import ClusterError, Conflict, NoLeader, NotFound, RetinueError, Unreachable
from retinue.plumbing.polling import Polls

SURVEY_TIMEOUT_S = 10.0
"""How long to wait for an election, or for a node that has just started."""
RESYNC_S = 60.0
"""How long a node may fetch nothing before `resync` stops waiting for it."""
_POLL_S = 0.2
_NOTE_S = 5.0


def register(subcommands: Subparsers[argparse.ArgumentParser]) -> None:
    """Add the subcommands `leave` and `resync`."""
    leave = add_subcommand(subcommands, "leave", _leave, "remove this machine from its cluster; set its files aside")
    leave.add_argument("--force", action="store_true", help="only clean up this machine, without asking the cluster")
    leave.add_argument("--write-quorum", metavar="K", help="from then on: a number, majority or all")
    resync = add_subcommand(
        subcommands, "resync", _resync, "set this machine's data aside, and fetch the leader's data"
    )
    for parser in leave, resync:
        parser.set_defaults(needs_posix=True)
        parser.add_argument("--yes", action="store_true", help="do not ask")
        add_home_option(parser)


def _conclusive_survey(home: Home) -> MemberSurvey:
    for number, _ in enumerate(Polls(_POLL_S, SURVEY_TIMEOUT_S)):
        if (surveyed := survey(home)).is_conclusive:
            break
        if number == 0:
            output.note("Waiting for a leader.")
    return surveyed


def _leave(parsed: argparse.Namespace) -> int:
    given_quorum(parsed.write_quorum)  # Validate the option before any question or change.
    home = named_home(parsed.home) or default_home()
    process.check_owner(home)
    was_removed, sentences = False, []
    if home.exists():
        was_removed, sentence = _leave_cluster(parsed, home)
        sentences.append(sentence)
    elif not (home.is_unfinished() or aside.is_interrupted(home.path)):
        systemd.uninstall(home)
        nothing = f"{home.path} has no node: nothing to leave."
        return output.result(parsed, {"removed": False, "aside": None}, lambda: output.print_line(nothing))
    stop_node(home)
    systemd.uninstall(home)
    with process.kept_stopped(home):
        place = aside.set_aside(home.path, home.identity_file.name)
    sentences.append(f"The node's files, with the data and the secret, are now in {place}. `retinue join` works again.")
    document = {"removed": was_removed, "aside": str(place)}
    return output.result(parsed, document, lambda: output.print_line(" ".join(sentences)))


def _leave_cluster(parsed: argparse.Namespace, home: Home) -> tuple[bool, str]:
    """Ask for confirmation, and remove this machine's node from the cluster if it is a member.

    Returns whether a member was removed, and a sentence that says so.
    """
    clean_up = f"Stop the node, and set {home.path} aside?"
    if parsed.force:
        output.confirm(f"No member is removed. {clean_up}", yes=parsed.yes)
        return False, (
            "No member was removed, and none needs to be if you give up the whole cluster, as for a restore. If the "
            "cluster goes on and still lists this machine, run `retinue member remove NAME` on another member."
        )
    name = home.identity().name
    if home.identity().is_joining and not home.data_dir.exists():
        output.confirm(f"{name} has not finished joining. {clean_up}", yes=parsed.yes)
        return False, f"{name} has not finished joining, so no member was removed."
    surveyed = _conclusive_survey(home)
    if reason := surveyed.why_not_member or _why_in_doubt(surveyed):
        output.confirm(f"{name} {reason}. {clean_up}", yes=parsed.yes)
        if not surveyed.identity.is_joining or surveyed.member or not stop_node(home):
            return False, f"{name} {reason}, so no member was removed."
        surveyed = _conclusive_survey(home)  # The node may have been admitted just before it stopped.
        if not surveyed.member:
            return False, f"{name} {reason}, so no member was removed."
    else:
        _check_may_leave(surveyed)
        output.confirm(f"This removes {name} from the cluster. {clean_up}", yes=parsed.yes)
    _remove(parsed, home, surveyed)
    return True, f"{name} has left the cluster."


def _why_in_doubt(surveyed: MemberSurvey) -> str:
    """The reason to suspect that the member with this node's name is another machine; empty if there is none."""
    if surveyed.leader and not surveyed.is_conclusive:
        return "has no contact with the leader, while another machine responds as that member"
    if surveyed.leader and addresses.is_address_gone(surveyed.identity):
        return (
            f"no longer has the address {surveyed.identity.address} and may be a clone (if that member is gone, "
            f"run `retinue member remove {surveyed.identity.name}` on another)"
        )
    return ""


def _check_may_leave(surveyed: MemberSurvey) -> None:
    name = surveyed.identity.name
    own = {} if blocking_damage(surveyed.own) else surveyed.own  # A damaged node may have forgotten the members.
    if len((surveyed.leader or own).get("members") or surveyed.urls) == 1:
        raise Conflict(
            f"{name} is the last member, so the cluster would end. Take a backup, then run `retinue leave --force`."
        )
    if not surveyed.leader:
        raise NoLeader(
            f"No leader responds at {', '.join(surveyed.urls)}, so {name} cannot be removed. Nothing was changed. "
            "Start the other members, or clean up only this machine with `retinue leave --force`."
        )


def _remove(parsed: argparse.Namespace, home: Home, surveyed: MemberSurvey) -> None:
    urls = tuple(dict.fromkeys([surveyed.leader["leader_url"], *surveyed.urls]))
    removal = argparse.Namespace(member=surveyed.member, write_quorum=parsed.write_quorum)
    try:
        output.note(members.remove_member(removal, replace(destination.of_home(home), urls=urls))["message"])
    except NotFound:
        pass  # Another command has removed the member already.
    except RetinueError as error:
        raise type(error)(f"{error.detail} This machine is unchanged: run this again.", **error.fields) from None


def _resync(parsed: argparse.Namespace) -> int:
    home = named_home(parsed.home) or default_home()
    name = home.identity().name
    process.check_startable(home)
    _check_may_resync(_conclusive_survey(home))
    output.confirm(f"Stop {name}, set {home.data_dir} aside, and fetch the data from the leader?", yes=parsed.yes)
    is_ours = process.supervisor(home) != "other"
    stop_node(home)
    try:
        _check_may_resync(_conclusive_survey(home))  # The cluster may have changed while the prompt waited.
        with process.kept_stopped(home):
            place = home.set_data_aside()
        if place is not None:
            output.note(f"The old data is now in {place}: delete it when you no longer need it.")
    finally:
        output.note(start_node(home) if is_ours else "Start the node again with its supervisor.")
    if is_ours:
        _await_data(home)
    document = {"name": name, "aside": place and str(place), "caught_up": is_ours}
    return output.result(parsed, document, lambda: output.print_line(f"{name} has caught up.") if is_ours else None)


def _check_may_resync(surveyed: MemberSurvey) -> None:
    name = surveyed.identity.name
    if reason := surveyed.why_not_member:
        cure = "`retinue start`" if surveyed.identity.is_joining else "`retinue leave`, and join anew"
        raise Conflict(f"{name} {reason}, so it would get no data: run {cure}.")
    if not surveyed.leader and blocking_damage(surveyed.own):
        raise NoLeader(
            "No other member leads, so the damaged files may be needed, and they stay: run `retinue doctor`."
        )
    if not surveyed.leader or surveyed.leader["node"] == surveyed.member:
        state = f"{name} leads" if surveyed.leader else "No other member leads"
        raise NoLeader(
            f"{state}, so this data may be the only replica, and it stays. Run `retinue promote` on another member; "
            "if none is left, restore a backup."
        )


def _await_data(home: Home) -> None:
    """Wait until the node is ready for reads, for as long as the leader is sending it data."""
    noted_s = fetching_s = 0.0
    for waited_s in Polls(_POLL_S):
        try:
            ready = call(process.own_url(home), "GET", "/readyz", ca=home.ca_file)
            why = "" if ready.status == 200 else str(ready.json_object.get("detail"))
        except Unreachable as error:
            why = error.detail
        if not why:
            return
        if waited_s > noted_s + _NOTE_S:
            noted_s = waited_s
            output.note(why)
            surveyed = survey(home)
            if any(
                each["name"] == surveyed.member and each["state"] in ("snapshot", "catching_up")
                for each in surveyed.leader.get("followers", ())
            ):
                fetching_s = waited_s
        if waited_s > fetching_s + RESYNC_S:
            raise ClusterError(f"The node has not caught up, and goes on trying: run `retinue doctor`. {why}")
