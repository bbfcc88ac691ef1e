"""Runs a variant as plain processes, so that the probes can be tested without Docker."""

import asyncio
import signal
import socket
import subprocess
import tempfile
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from multiprocessing import get_context
from pathlib import Path

import uvloop

from retinue.cluster.local.faults import Action
from retinue.lab.grader.compose.containers import speaks_http
from retinue.lab.grader.compose.source import read_hints
from retinue.lab.grader.probes.nodes import NodeExited
from retinue.lab.grader.probes.procedure import ProjectCheck
from retinue.lab.grader.probes.settings import Variables
from retinue.lab.grader.probes.subject import Subject
from retinue.lab.grader.running import Running, check_url
from retinue.lab.targets.dialects import named_dialect
from tests.lab.grader.compose_files import FOLLOWER_COUNT
from tests.lab.grader.variants import node_commands, write_project

SIGNALS = {Action.PAUSE: signal.SIGSTOP, Action.RESUME: signal.SIGCONT, Action.KILL: signal.SIGKILL}


class Processes:
    """The `Nodes` of a written project, on these ports."""

    shared_container = ()
    caveat = ""

    def __init__(self, folder, variant, ports):
        hints = read_hints(folder)
        self.variables = Variables.among(variant.environment, hints.variables, source_has_ms=hints.has_ms)
        self.source_paths = hints.paths
        self.commands = node_commands(folder, variant, ports)
        self.urls = {name: f"http://127.0.0.1:{port}" for name, port in zip(self.commands, ports, strict=True)}
        self.environments = {}
        self.running = {}

    async def start(self, leader, followers):
        self.stop()
        for name, (_, environment) in self.commands.items():
            values = leader if name == "leader" else followers
            self.environments[name] = environment | {key: values[key] for key in values if key in environment}
        await asyncio.gather(*map(self.restart, list(self.commands)[1:]))
        await self.restart("leader")
        return dict(self.urls)

    async def restart(self, node):
        self.stop(node)
        process = self.running[node] = subprocess.Popen(  # noqa: ASYNC220
            self.commands[node][0], env=self.environments[node], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        while not await speaks_http(self.urls[node]):
            if process.poll() is not None:
                raise NodeExited(f"{node} exited with code {process.returncode}.")
            await asyncio.sleep(0.05)
        return self.urls[node]

    async def do(self, action, nodes):
        for node in nodes:
            self.running[node].send_signal(SIGNALS[action])
            if action is Action.KILL:
                self.running[node].wait()

    async def log(self, node):
        return ""

    def shell_line(self, action, nodes):
        return f": {action.value} {' '.join(nodes)}"

    def stop(self, *nodes):
        for node in nodes or list(self.running):
            if process := self.running.pop(node, None):
                process.kill()
                process.wait()


@contextmanager
def processes_of(variant, followers=FOLLOWER_COUNT):
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        write_project(folder, variant)
        # A socket that is bound and does not listen keeps its port for the node, also while that is down.
        sockets = [stack.enter_context(socket.socket()) for _ in range(1 + followers)]
        for each in sockets:
            each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            each.bind(("127.0.0.1", 0))
        nodes = Processes(folder, variant, [each.getsockname()[1] for each in sockets])
        stack.callback(nodes.stop)
        yield nodes


@contextmanager
def running(variant, quorum, max_delay_ms):
    """A started variant, and the options that point to it."""
    low, high = variant.delay_variables
    values = {
        variant.quorum_variable: str(quorum),
        low: "0",
        high: f"{max_delay_ms * variant.units_per_second / 1000:g}",
    }
    with processes_of(variant) as nodes:
        leader, *followers = asyncio.run(nodes.start(values, values)).values()
        yield [f"--url={leader}", f"--followers={','.join(followers)}"]


def checked_at(leader, followers, quorum, max_delay_ms, dialect=None):
    """The result of `retinue check --url`, which must have run to its end."""
    server = Running(leader, followers, quorum, max_delay_ms, "")
    checked = uvloop.run(check_url(server, dialect, False, lambda _: None))
    assert checked.error == ""
    return checked


def checked_running(variant, quorum=3, max_delay_ms=1000, listed=range(FOLLOWER_COUNT)):
    """That result for a variant, when the user lists the followers with these indexes."""
    variant = replace(variant, api=replace(variant.api, delete=None))  # The probes of deletes take long.
    with running(variant, quorum, max_delay_ms) as where:
        [leader], followers = (option.partition("=")[2].split(",") for option in where)
        chosen = [followers[index] for index in listed]
        return checked_at(leader, chosen, quorum, max_delay_ms, named_dialect(variant.dialect))


def findings_of(variant, followers=FOLLOWER_COUNT, **options):
    with processes_of(variant, followers) as nodes:
        return uvloop.run(ProjectCheck(Subject(lambda _: None), nodes, None, followers // 2 + 1).run(**options))


def check_all(variants, at_once):
    """The findings on each variant. The probes mostly wait, so many run at once, which also makes the machine busy."""
    with ProcessPoolExecutor(at_once, get_context("spawn")) as pool:
        yield from pool.map(findings_of, variants)


def found(findings):
    return {finding.fault for finding in findings if finding.label in ("FAIL", "NOTE")}
