"""The verb that shows a cluster in the browser."""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

from retinue import tokens
from retinue.cli import output
from retinue.cli.local import DEFAULT_FOLLOWERS
from retinue.cli.options import Verbs, add_subcommand
from retinue.cluster import processes
from retinue.cluster.local import Cluster, addresses
from retinue.cluster.ports import free_ports
from retinue.errors import EXIT_DONE, ClusterError, SettingsError
from retinue.settings import PORT_MAX, names_of

if TYPE_CHECKING:
    from retinue.dashboard.process import Record


def register(verbs: Verbs[argparse.ArgumentParser]) -> None:
    """Add this verb."""
    parser = add_subcommand(
        verbs, "dashboard", _dashboard, "show a cluster in the browser, by default a new one", with_json=False
    )
    shown = parser.add_mutually_exclusive_group()
    shown.add_argument("--data-dir", metavar="DIR", type=Path, help="show the local cluster in this directory")
    shown.add_argument(
        "--url", metavar="URL,URL...", help="show a cluster elsewhere: all its nodes, the configured leader first"
    )
    parser.add_argument(
        "--allow-faults", action="store_true", help="let the page kill, pause and cut off the nodes of --data-dir"
    )
    parser.add_argument(
        "--port", metavar="N", type=int, help="where to listen on 127.0.0.1 (default: 7900, or the next free one)"
    )
    parser.add_argument(
        "--published-port",
        metavar="N",
        type=int,
        help="for containers: listen on all addresses; browsers find the port as this one of 127.0.0.1",
    )


def _dashboard(parsed: argparse.Namespace) -> int:
    from retinue.dashboard import process
    from retinue.dashboard.server import Plan, run

    port, published_port = parsed.port, parsed.published_port
    for option, number in (("--port", port), ("--published-port", published_port)):
        if number is not None and not 1 <= number <= PORT_MAX:
            raise SettingsError(f"{option}={number} is not allowed: use a number from 1 to {PORT_MAX}.")
    if parsed.allow_faults and parsed.data_dir is None:
        raise SettingsError("--allow-faults needs --data-dir: only processes of this machine can be acted on.")
    if parsed.url:
        urls = addresses(parsed.url, {})
        run(Plan(dict(zip(names_of(len(urls) - 1), urls, strict=True)), None, False, port, published_port), _tell)
    elif parsed.data_dir is None:
        _show_new_cluster(port)
    elif (running := process.running(parsed.data_dir)) is not None:
        _tell_running(running, allow_faults=parsed.allow_faults, port=port)
    else:
        cluster = Cluster.load(parsed.data_dir)
        if cluster is None or cluster.stopped:
            raise ClusterError(f"No cluster runs in {parsed.data_dir}: start it with `retinue start --data-dir`.")
        if cluster.settings.get("token_file") and not tokens.from_environment():
            raise SettingsError(
                "The nodes ask for a token: put one with the role admin into RETINUE_TOKEN, and start again."
            )
        run(Plan(_urls(cluster), cluster, parsed.allow_faults, port), _tell)
    return EXIT_DONE


def _tell_running(running: Record, *, allow_faults: bool, port: int | None) -> None:
    """The address of a dashboard that runs already, and what it allows beyond what was asked for.

    Raises `ClusterError` if it is not as it was asked for.
    """
    there = f"A dashboard of this cluster runs already (pid {running.pid})"
    if allow_faults and not running.allow_faults:
        raise ClusterError(f"{there}, without --allow-faults: end it, and start again.")
    if port not in (None, running.port):
        raise ClusterError(f"{there}, on port {running.port}: use that one, or end it and start again.")
    _tell(running.address)
    if running.allow_faults and not allow_faults:
        output.say("It was started with --allow-faults: the page can kill, pause and cut off nodes.")


def _show_new_cluster(port: int | None) -> None:
    """A cluster that ends with its dashboard, and its data with it, also when the terminal is closed."""
    from retinue.dashboard.server import Plan, run

    ends = [number for number in processes.ENDING if signal.getsignal(number) is not signal.SIG_IGN]
    for number in ends:
        signal.signal(number, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="retinue-") as folder:
        cluster = Cluster(Path(folder), free_ports(DEFAULT_FOLLOWERS + 1))
        try:
            cluster.launch()
            run(Plan(_urls(cluster), cluster, allow_faults=True, port=port), _tell)
        finally:
            for number in ends:
                signal.signal(number, signal.SIG_IGN)  # A second Ctrl-C would leave nodes behind.
            cluster.stop()


def _urls(cluster: Cluster) -> dict[str, str]:
    return {name: cluster.url(name) for name in cluster.names}


def _tell(address: str) -> None:
    output.say(f"Open {address}")
    sys.stdout.flush()
