"""Subcommands for a node on a machine of its own: `init`, `join` and `invite`, and the start that `restore` shares."""

import argparse
import os
import shlex
import signal
import sys
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import msgspec
import psutil

from retinue.cli import destination, output
from retinue.cli.changes import ask_leader, await_change, start_node, waiting_for
from retinue.cli.options import Subparsers, add_home_option, add_subcommand, add_url_option, option_value
from retinue.cli.status import summary_lines
from retinue.client.blocking import Client, call
from retinue.cluster.home import joining, process
from retinue.cluster.home.addresses import DEFAULT_PORT, check_ports, new_identity, parsed_address, parsed_port
from retinue.cluster.home.files import Home, default_home, named_home
from retinue.cluster.local.healing import blocking_damage
from retinue.cluster.local.statuses import status_after_start
from retinue.errors import EXIT_DONE, ClusterError, RetinueError, SettingsError
from retinue.plumbing.parsing import integer, seconds
from retinue.plumbing.settings import ignored_protections

FIRST_TICKET_USES = 2
TIMEOUT_S = 30.0

Report = tuple[dict[str, object], list[str]]
"""A result as JSON fields and as lines of text."""


def register(subcommands: Subparsers[argparse.ArgumentParser]) -> None:
    """Add the subcommands `init`, `join` and `invite`."""
    init = add_subcommand(subcommands, "init", _init, "make this machine the first node of a new cluster")
    join = add_subcommand(subcommands, "join", _join, "make this machine a node of the cluster that issued a ticket")
    join.add_argument(
        "ticket", metavar="TICKET", nargs="+", help="from `retinue init` or `retinue invite`; - is standard input"
    )
    for parser in init, join:
        parser.set_defaults(needs_posix=True)
        parser.add_argument("--port", help=f"HTTP port (default: {DEFAULT_PORT}); peers use +1000, Redis clients -1600")
        add_home_option(parser)
        add_node_options(parser)
    invite = add_subcommand(subcommands, "invite", _invite, "print the command with which another machine joins")
    invite.add_argument("--ttl", metavar="TIME", default="3600", help="how long the ticket lasts (default: 1h)")
    mode = invite.add_mutually_exclusive_group()
    mode.add_argument("--uses", metavar="N", default="1", help="how many machines may join (default: 1)")
    mode.add_argument("--replace", metavar="NAME", default="", help="the machine takes the place of this dead member")
    add_url_option(invite)


def add_node_options(parser: argparse.ArgumentParser) -> None:
    """Add the options of a new home, except `--home` and `--port`."""
    parser.add_argument("--address", help="where others reach this machine (default: its IP address on their route)")
    parser.add_argument("--name", help="the node's name (default: the host name)")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--background", action="store_true", help="run the node without systemd")
    mode.add_argument("--foreground", action="store_true", help="run the node in this process, until Ctrl-C")


def home_of(parsed: argparse.Namespace) -> Home:
    """The home to create or start.

    Raises `SettingsError` if the home exists with another name, address or port than the options give.
    """
    home = named_home(parsed.home) or default_home()
    if home.exists():
        identity = home.identity()
        for option, parse in (("name", str), ("address", parsed_address), ("port", parsed_port)):
            if (given := getattr(parsed, option)) and parse(given) != (known := getattr(identity, option)):
                move = " `retinue move` changes the address." * (option == "address")
                raise SettingsError(
                    f"The node in {home.path} has the {option} {known}: leave out --{option}, or choose another "
                    f"--home.{move}"
                )
    return home


def _init(parsed: argparse.Namespace) -> int:
    home = home_of(parsed)
    if home.exists():
        return start(parsed, home, lambda: initialized(home))
    from retinue.cluster.home import founding  # not at the top: Windows has no store

    founding.create_home(home, new_identity(parsed.name, parsed.address, parsed.port), founding.bootstrap, lambda _: "")
    return start(parsed, home, lambda: first_ticket(home))


def initialized(home: Home) -> Report:
    """The report of `init` or `restore` on a home that already exists, after its node has started.

    If the node is the only member, a note says how to get a ticket: an interrupted run may not have printed one.
    """
    fields, lines = started(home)
    if len(home.member_urls()) == 1:
        output.note(f"It has no other members yet: `{process.command_for(home, 'invite')}` prints a ticket for one.")
    return fields, lines


def _join(parsed: argparse.Namespace) -> int:
    ticket = joining.read_ticket(sys.stdin) if parsed.ticket == ["-"] else joining.parse_ticket(" ".join(parsed.ticket))
    home = home_of(parsed)
    with waiting_for(f"{ticket.url} to accept the ticket"):
        if not home.exists():
            joining.create_home(home, new_identity(parsed.name, parsed.address, parsed.port, ticket.host), ticket)
        elif not home.identity().is_joining:
            joining.check_same_cluster(home, ticket)
        elif refusal := joining.resume(home, ticket):
            output.note(f"Going on with what the first attempt got, because the ticket was not accepted. {refusal}")
    return start(parsed, home, lambda: _joined(home))


def _joined(home: Home) -> Report:
    """The report of `join` after the node has started. Raises `ClusterError` for the home of a former member."""
    if not home.identity().is_joining and process.own_status(home).get("shut_out"):
        raise ClusterError(
            f"The node in {home.path} is no member any more, and has not joined: run "
            f"`{process.command_for(home, 'leave')}`, then this command again."
        )
    return started(home)


def warn_of_ignored_protections(home: Home, flags: Mapping[str, object]) -> None:
    """Warn of each variable that requests a protection which the home's node lacks."""
    with suppress(SettingsError):  # Starting the node reports invalid settings.
        for name, variable in ignored_protections(home.settings(home.identity(), flags), os.environ).items():
            reason = "a home takes no setting from the environment"
            output.warn(f"{variable} is ignored, because {reason}: set {name} in {home.settings_file}.")


def start(parsed: argparse.Namespace, home: Home, then: Callable[[], Report]) -> int:
    """Start the home's node as the options say, call `then` once it listens, and print the result."""
    identity = home.identity()
    warn_of_ignored_protections(home, {})
    if process.running(home) is None:
        check_ports(identity, with_redis=False)  # The settings may have moved that port, or turned it off.

    def report(how: str) -> None:
        fields, lines = then()
        if not parsed.json:
            output.note(f"{identity.name} serves {identity.url} from {home.path}. {how}")
            if identity.host != identity.address:
                output.note(f"It listens on all addresses: make sure that {identity.address} leads to this machine.")
        document = {"name": identity.name, "url": identity.url, "home": str(home.path), **fields}
        output.result(parsed, document, lambda: output.print_line("\n".join(lines)) if lines else None)
        sys.stdout.flush()

    if getattr(parsed, "foreground", False):
        return _serve(home, lambda: report("Ctrl-C stops it."))
    background, as_unit = getattr(parsed, "background", False), getattr(parsed, "systemd", False)
    report(start_node(home, background=background, as_unit=as_unit))
    return EXIT_DONE


def _serve(home: Home, then: Callable[[], None]) -> int:
    """Run the node in this process, and call `then` in a thread. If `then` raises, the node stops."""
    from retinue.cluster.home import serving  # not at the top: Windows has no store

    failures: list[Exception] = []

    def run() -> None:
        try:
            then()
        except Exception as error:
            failures.append(error)
            os.kill(os.getpid(), signal.SIGTERM)

    code = serving.serve(home, {}, threading.Thread(target=run, daemon=True).start)
    if failures:
        raise failures[0]
    return code


def _client(home: Home, urls: tuple[str, ...]) -> Client:
    return Client(urls, token=home.operator_token(), ca=home.ca_file, timeout_s=TIMEOUT_S)


def first_ticket(home: Home) -> Report:
    """Create the ticket with which the second and third node join a new cluster."""
    with _client(home, (process.own_url(home),)) as client:
        return _ticket(client, {"uses": FIRST_TICKET_USES})


def started(home: Home) -> Report:
    """The report on a node that has started: its health, or the result of its join, which is first completed."""
    identity = home.identity()
    if not identity.is_joining:
        return _health_report(home)
    try:
        admitted = _admit(home)
    except RetinueError as error:
        raise ClusterError(
            f"{identity.name} has not finished joining. {error.detail} Then repeat `retinue join` here: with a new "
            "ticket from `retinue invite` if this one has expired, or the secret was rotated."
        ) from None
    home.write(home.members_file, "".join(f"{member['url']}\n" for member in admitted["members"]))
    home.write_identity(msgspec.structs.replace(identity, is_joining=False, replaces=""))
    nodes, quorum = len(admitted["members"]), admitted["write_quorum"]
    spare = min(quorum, nodes - 1 - quorum)
    advice = f"Any {spare} may fail." if spare else "None may fail yet: add a third." if nodes < 3 else "None may fail."
    line = f"{identity.name} has joined: {nodes} nodes, write quorum {quorum}. {advice}"
    if admitted.get("down"):
        line += f" That counts {' and '.join(admitted['down'])}, which cannot take part now: see `retinue doctor`."
    return {"members": admitted["members"], "write_quorum": quorum}, [line]


def started_with_summary(home: Home) -> Report:
    """The report on a node that has started, followed by the cluster's summary of its state."""
    fields, lines = started(home)
    to, own_name = destination.of_home(home), process.own_status(home).get("node", "")
    status = status_after_start(to.urls, [own_name], token=to.token, ca=to.ca)
    return {**fields, "summary": status.get("summary")}, [*lines, *summary_lines(status)]


def _health_report(home: Home) -> Report:
    """Report what is wrong with a node that has started, if anything.

    Raises `ClusterError` if the node runs in the background and could not load its store.
    """
    with waiting_for(f"{home.identity().name} to report its health"):
        health = call(process.own_url(home), "GET", "/health", ca=home.ca_file)
        status = process.own_status(home)
    advice = f"It keeps running and trying: `{process.command_for(home, 'doctor')}` says what to do."
    damage, blocking = status.get("damage"), blocking_damage(status)
    # An error would stop a node in the foreground.
    if blocking and process.running(home) != psutil.Process():
        raise ClusterError(f"{blocking['message']} {advice}")
    # Other damage is only a warning, because scripts go on to promote a node that has lost commits.
    if damage and (blocking or damage["obstacle"]):
        return {"damage": damage}, [f"{damage['message']} {advice}"]
    if health.status == 200:
        return {}, []
    return {}, [f"It is not healthy yet: {health.json_object.get('detail')} {advice}"]


def _admit(home: Home) -> dict[str, Any]:
    """Ask the leader to make this node a member. If another machine is joining, wait until it has finished."""
    identity = home.identity()
    method, path = ("PUT", f"/members/{identity.replaces}") if identity.replaces else ("POST", "/members")
    with _client(home, home.member_urls()[1:]) as client:
        return await_change(client, method, path, {"url": identity.url, "label": identity.name}, queues=True)


def _invite(parsed: argparse.Namespace) -> int:
    body: dict[str, object] = {"replaces": parsed.replace}
    for option, field, parse in (("ttl", "ttl_s", seconds(0.001, 7 * 86_400)), ("uses", "uses", integer(1, 16))):
        body[field] = option_value(f"--{option}", getattr(parsed, option), parse)
    with destination.resolve(parsed).client() as client:
        fields, lines = _ticket(client, body, quiet=parsed.json)
    return output.result(parsed, fields, lambda: output.print_line(lines[0]))


def _ticket(client: Client, body: Mapping[str, object], *, quiet: bool = False) -> Report:
    issued = ask_leader(client, "POST", "/tickets", body)
    until = datetime.fromtimestamp(issued["expires_ms"] / 1000, UTC)
    machines = "the new machine" if issued["uses"] == 1 else f"up to {issued['uses']} other machines"
    if not quiet:
        output.note(f"Keep the join line secret, and run it on {machines} before {until:%Y-%m-%d %H:%M} UTC.")
        if issued.get("warning"):
            output.note(issued["warning"])
    return issued, [f"retinue join {shlex.quote(issued['ticket'])}"]
