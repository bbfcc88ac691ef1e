"""`retinue up`: run a local cluster in the foreground, with a live table of its nodes."""

import argparse
import os
import select
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType

import msgspec

from retinue.cli import output
from retinue.cli.local import load_for_start, new_cluster
from retinue.cli.local_options import add_cluster_options, read_options
from retinue.cli.local_output import json_role
from retinue.cli.options import Subparsers, add_subcommand
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.health import NodeStatus
from retinue.cluster.local.state import has_had_data
from retinue.errors import EXIT_DONE, ClusterError, RetinueError, SettingsError
from retinue.plumbing import processes

REFRESH_S = 0.25
COLUMNS = ("", "node", "role", "state", "T", "lag", "url", "pid")


def register(subcommands: Subparsers[argparse.ArgumentParser]) -> None:
    """Add the subcommand `up`."""
    parser = add_subcommand(subcommands, "up", _up, "run a local cluster until Ctrl-C and watch it")
    add_cluster_options(parser)


def _up(parsed: argparse.Namespace) -> int:
    options = read_options(parsed, os.environ)
    before = load_for_start(options.data_dir)
    if before is not None and any(before.running(name) for name in before.names):
        raise ClusterError(f"A cluster is already running in {options.data_dir}: stop it, or use another --data-dir.")
    if "write_quorum" in options.unset and has_had_data(options.data_dir):
        raise SettingsError("--unset write_quorum is not allowed with `up` once there is data: use `retinue start`.")
    cluster = new_cluster(options, before)
    with _stop_signals() as stop:
        try:
            cluster.launch()
            if sys.stdout.isatty() and sys.stdin.isatty() and not parsed.json:
                _watch_live(cluster, stop)
            else:
                _watch_lines(cluster, stop, as_json=parsed.json)
        finally:
            cluster.stop()
    if not parsed.json:
        output.print_line("All nodes are stopped.")
    return EXIT_DONE


@contextmanager
def _stop_signals() -> Iterator[threading.Event]:
    """Yield an event that SIGINT, SIGTERM and SIGHUP set, so that none of them interrupts the cleanup.

    Under `nohup`, SIGHUP stays ignored.
    """
    stop = threading.Event()

    def request_stop(_number: int, _frame: FrameType | None) -> None:
        stop.set()

    handled = [number for number in processes.TERMINATION_SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
    before = {number: signal.signal(number, request_stop) for number in handled}
    try:
        yield stop
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _watch_live(cluster: Cluster, stop: threading.Event) -> None:
    from rich.console import Group
    from rich.live import Live
    from rich.text import Text

    message = "Ctrl-C or q stops all nodes; press the number of a stopped node to restart it."
    with _single_keys() as next_key, Live(auto_refresh=False) as live:
        while not stop.is_set():
            nodes = cluster.status()
            table = output.table(COLUMNS, [_cells(cluster, number, node) for number, node in enumerate(nodes)])
            live.update(Group(table, Text(output.safe(message))), refresh=True)
            key = next_key(REFRESH_S)
            if key == "q":
                stop.set()
            elif key.isdigit() and int(key) < len(nodes) and nodes[int(key)].pid is None:
                message = _restart(cluster, nodes[int(key)].name)


def _cells(cluster: Cluster, number: int, node: NodeStatus) -> list[str]:
    values = (node.trusted, node.lag_versions, node.url, node.pid)
    return [str(number), cluster.display_name(node.name), node.role, node.state, *map(output.format_value, values)]


def _watch_lines(cluster: Cluster, stop: threading.Event, *, as_json: bool) -> None:
    """Print a line for each state change of a node, for logs and other programs."""
    last_states: dict[str, tuple[object, ...]] = {}
    while not stop.is_set():
        for node in cluster.status():
            state = (node.state, node.role, node.pid)
            if last_states.get(node.name) != state:
                last_states[node.name] = state
                name, pid = cluster.display_name(node.name), output.format_value(node.pid)
                text = f"{name}: {node.state}, {node.role}, {node.url}, pid {pid}"
                encoded = output.safe_json(msgspec.structs.asdict(node) | {"role": json_role(node)}, indent=None)
                print(encoded if as_json else output.safe(text), flush=True)
        stop.wait(REFRESH_S)


def _restart(cluster: Cluster, name: str) -> str:
    try:
        cluster.launch([name])
    except RetinueError as error:
        return error.detail
    return f"{cluster.display_name(name)} was restarted."


@contextmanager
def _single_keys() -> Iterator[Callable[[float], str]]:
    """Put the terminal in cbreak mode, and yield a function that returns the next key, or "" on timeout."""
    import termios  # not at the top, because the command imports this module on Windows too
    import tty

    descriptor = sys.stdin.fileno()
    before = termios.tcgetattr(descriptor)

    def next_key(timeout_s: float) -> str:
        ready, _, _ = select.select([descriptor], [], [], timeout_s)
        # A closed terminal sends no SIGHUP under `nohup`: its end of input counts as q.
        return (os.read(descriptor, 1) or b"q").decode("ascii", "replace") if ready else ""

    tty.setcbreak(descriptor)
    try:
        yield next_key
    finally:
        with suppress(termios.error):  # the terminal has closed
            termios.tcsetattr(descriptor, termios.TCSADRAIN, before)
