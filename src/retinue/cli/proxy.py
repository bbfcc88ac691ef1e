"""`retinue proxy`: a Redis address at which a failover is only a pause."""

import argparse
import sys
from functools import partial

from retinue.cli import destination, output
from retinue.cli.options import Subparsers, add_subcommand, add_url_option
from retinue.cluster.local.proxy import HOST
from retinue.errors import EXIT_DONE, SettingsError
from retinue.plumbing.log_output import log_to_stderr
from retinue.plumbing.settings import PORT_MAX


def register(subcommands: Subparsers[argparse.ArgumentParser]) -> None:
    """Add the subcommand `proxy`."""
    parser = add_subcommand(
        subcommands,
        "proxy",
        _proxy,
        "give Redis clients one address that keeps working through a failover",
        with_json=False,
    )
    add_url_option(parser)
    parser.add_argument(
        "--port",
        metavar="N",
        type=int,
        help="port for Redis clients; 0 picks a free one (default: 6390, if it is free)",
    )
    parser.add_argument("--host", metavar="ADDRESS", help="address to listen on (default: 127.0.0.1)")
    parser.add_argument(
        "--insecure", action="store_true", help="allow listening beyond loopback for nodes that require no token"
    )


def _proxy(parsed: argparse.Namespace) -> int:
    from retinue.plumbing.local_users.users import users_of
    from retinue.server.proxy.server import run

    if parsed.port is not None and not 0 <= parsed.port <= PORT_MAX:
        raise SettingsError(f"--port={parsed.port} is not allowed: use a number from 0 to {PORT_MAX}.")
    if parsed.host is not None and not parsed.host.strip():
        raise SettingsError("--host is empty: give an address, such as 127.0.0.1.")
    log_to_stderr("info")
    host, access = parsed.host or HOST, partial(destination.resolve, parsed)
    users = None if parsed.host else users_of(destination.private_directory(parsed))
    run(access, host, parsed.port, _print_url, is_insecure=parsed.insecure, users=users)
    return EXIT_DONE


def _print_url(url: str) -> None:
    output.print_line(f"Connect Redis clients to {url}")
    sys.stdout.flush()
