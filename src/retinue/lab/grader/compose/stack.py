"""A project's nodes in containers: built once, started as often as the probes need, and removed afterwards."""

import asyncio
import json
import shlex
import signal
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from retinue.cluster.local.faults import Action
from retinue.errors import ClusterError
from retinue.lab.grader.compose.containers import Containers, Ports
from retinue.lab.grader.compose.docker import DockerError, docker
from retinue.lab.grader.compose.layout import candidate_ports, dialled_ports, find_layout, settings_of
from retinue.lab.grader.compose.mounts import copy_files, fill_volumes
from retinue.lab.grader.compose.project import Project, unescaped
from retinue.lab.grader.compose.rewriting import ProjectCopy, with_replicas_expanded, with_settings
from retinue.lab.grader.compose.safety import refuse_unsafe
from retinue.lab.grader.compose.scratch import COMPOSE_FILE, new_scratch, remove_abandoned
from retinue.lab.grader.compose.source import read_hints
from retinue.lab.grader.probes.nodes import NodeExited
from retinue.lab.grader.probes.settings import Variables

START_TIMEOUT_S = 60.0
FIRST_WAVE_S = 12.0
"""How long the nodes that start first may take before the others start anyway: they may be waiting for those."""
RESTARTS = 2
"""How often a node that exits at startup is started again: it may have needed another node to be up."""
SHARED_PORTS = 3
"""A service that the leader dials on at least this many ports is taken to run several followers."""
LOG_HEAD_CHARS, LOG_TAIL_CHARS = 50_000, 200_000
"""How many characters are kept from the beginning and the end of a service's output in one start."""

_COMMANDS = {Action.PAUSE: "pause", Action.RESUME: "unpause", Action.KILL: "kill", Action.START: "restart"}


class Options(NamedTuple):
    """The options of `retinue check` that say how to build and run a project's containers."""

    leader: str = ""
    quorum_variable: str = ""
    allow_unsafe: bool = False
    build_timeout_s: float = 900.0


class Stack:
    """The `Nodes` of a compose project. Raises `SettingsError` if its layout is unclear, or it is unsafe."""

    def __init__(self, project: Project, options: Options, scratch: Path) -> None:
        services = self._services = with_replicas_expanded(project.config)
        layout = self._layout = find_layout(services, options.leader)
        used = {services[name]["x-service"]: services[name] for name in (*layout.nodes, *layout.supports)}
        if not options.allow_unsafe:
            refuse_unsafe(project._replace(config=project.config | {"services": used}), used)
        self._copy = ProjectCopy(project, services, layout, scratch.name, scratch)
        self.containers = Containers(self._copy.name)
        contexts = [unescaped(spec["build"].get("context", "")) for spec in self._copy.builds.values()]
        hints = read_hints(project.file.parent, *self._copy.folders, *filter(Path.is_absolute, contexts))
        own = {name: text for node in reversed(layout.nodes) for name, text in settings_of(services[node]).items()}
        self.variables = Variables.among(own, hints.variables, source_has_ms=hints.has_ms)
        if name := options.quorum_variable:
            self.variables = self.variables._replace(quorum=(name,), own={name: "", **self.variables.own})
        self.source_paths = hints.paths
        self.shared_container: list[str] = []
        dials_host = hints.dials_host or any("host.docker.internal" in text for text in own.values())
        self.caveat = "its nodes dial ports of the host, which the check changes: use --url" if dials_host else ""
        self._added = [name for name in (*self.variables.min_delay, *self.variables.max_delay) if name not in own]
        self._options = options
        self._scratch = scratch
        self._ports: dict[str, Ports] = {}
        self._places: dict[str, tuple[str, int]] = {}
        """The service and the port of each node."""
        self._killed: set[str] = set()
        self._first_wave_s = FIRST_WAVE_S
        self._logs: dict[str, str] = {}
        self._starts = 0
        self._log_title = ""
        """The heading for the logs of the latest start; empty once those logs have been saved."""
        self.has_engine_failed = False
        """Whether a `docker` command failed after the build."""

    @property
    def follower_count(self) -> int:
        """The number of followers that the compose file describes."""
        return sum(len(self._shared_ports(name)) or 1 for name in self._layout.followers)

    def _shared_ports(self, service: str) -> list[int]:
        """The ports of the followers that share this service's container.

        The list is empty unless this is the only service of followers, and evidently runs several of them.
        """
        if self._layout.followers != [service]:
            return []
        published = [port["target"] for port in self._services[service].get("ports") or ()]
        ports = max(dialled_ports(self._services, self._layout.leader, service), published, key=len)
        return ports if len(ports) >= SHARED_PORTS else []

    async def _compose(self, text: str, *arguments: str, timeout_s: float = 120) -> None:
        file = self._scratch / COMPOSE_FILE
        file.write_text(text, encoding="utf-8")
        options = ("--ansi", "never", "--project-name", self._copy.name, "--file", str(file))
        await docker("compose", *options, *arguments, cwd=self._scratch, timeout_s=timeout_s, with_stderr=True)

    # --- building ---

    async def build(self) -> None:
        """Build and pull the images. Raises `ClusterError`."""
        copy, timeout_s = self._copy, self._options.build_timeout_s
        try:
            if copy.builds:
                await self._compose(copy.build_file(), "build", timeout_s=timeout_s)
            exposed = {
                image: await _exposed_ports(image, timeout_s)
                for image in {each["image"] for each in copy.services.values()}
            }
        except DockerError as error:
            self._logs = {"build": str(error.fields["output"])} if error.fields else {}
            remedy = "Raise --build-timeout if it needs longer." if "did not end" in error.detail else ""
            raise ClusterError(f"The project does not build. {error.detail} {remedy}".strip()) from None
        for name in self._layout.nodes:
            ports = candidate_ports(self._services, self._layout, name, exposed[copy.services[name]["image"]])
            shared = self._shared_ports(name)
            self._ports[name] = Ports(shared, len(shared)) if shared else Ports(ports)

    # --- starting ---

    async def start(self, leader: Mapping[str, str], followers: Mapping[str, str]) -> dict[str, str]:
        """Start all nodes anew, without data, with these variables changed. Return their URLs, the leader first."""
        await self.logs()
        self._starts += 1
        settings = " ".join(f"{name}={text}" for name, text in leader.items()) or "its own settings"
        self._log_title = f"start {self._starts}, the leader with {settings}"
        with self._noting_failure():
            return await self._start(leader, followers)

    @contextmanager
    def _noting_failure(self) -> Iterator[None]:
        try:
            yield
        except DockerError:
            self.has_engine_failed = True
            raise

    async def _start(self, leader: Mapping[str, str], followers: Mapping[str, str]) -> dict[str, str]:
        copy, layout = self._copy, self._layout
        await self.containers.remove_data()
        self._killed.clear()
        services = dict(copy.services)
        services[layout.leader] = with_settings(services[layout.leader], leader, [*leader])
        services |= {name: with_settings(services[name], followers, self._added) for name in layout.followers}
        copy_files(copy)
        text = copy.run_file(services, {name: ports.numbers for name, ports in self._ports.items()})
        await self._compose(text, "up", "--no-start", "--no-build")
        await fill_volumes(copy, services[layout.leader]["image"])
        if layout.supports:
            await self._compose(text, "up", "--detach", "--no-recreate", *layout.supports)
            needs = [need for name in layout.nodes for need in (self._services[name].get("depends_on") or {}).items()]
            one_shots = [name for name, how in needs if how.get("condition") == "service_completed_successfully"]
            await self.containers.wait_until_up(layout.supports, one_shots, START_TIMEOUT_S)
        await self._start_in_order()
        urls = await self.containers.wait_for_http(self._ports, START_TIMEOUT_S, RESTARTS)
        if late := [name for name in layout.nodes if name not in urls]:
            ports = ", ".join(map(str, self._ports[late[0]].numbers))
            raise ClusterError(
                f"{late[0]} did not respond to HTTP on port {ports} within {START_TIMEOUT_S:g} s. It must listen on "
                "0.0.0.0, on a port that the compose file names. If it was still starting, check it again when this "
                f"machine is less busy. Its log ends:\n{await self.containers.log(late[0])}"
            )
        return self._named(urls)

    async def _start_in_order(self) -> None:
        """Start the followers first, so that the leader finds them, unless they have the leader in `depends_on`."""
        layout = self._layout
        leading = self._services[layout.leader]["x-service"]
        needs_leader = any(leading in (self._services[name].get("depends_on") or ()) for name in layout.followers)
        first, second = ([layout.leader], layout.followers) if needs_leader else (layout.followers, [layout.leader])
        await self.containers.start(first)
        with suppress(NodeExited):
            ports = {name: self._ports[name] for name in first}
            if len(await self.containers.wait_for_http(ports, self._first_wave_s)) < len(first):
                self._first_wave_s = 0.0
        await self.containers.start(second)

    def _named(self, urls: Mapping[str, Mapping[int, str]]) -> dict[str, str]:
        named = {}
        for service in self._layout.nodes:
            for port, url in urls[service].items():
                node = service if len(urls[service]) == 1 else f"{service}:{port}"
                self._places[node], named[node] = (service, port), url
        self.shared_container = [node for node in named if node not in self._layout.nodes]
        return named

    # --- faults ---

    async def do(self, action: Action, nodes: Sequence[str]) -> None:
        """Pause, resume or kill nodes."""
        services = sorted({self._places[node][0] for node in nodes} - self._killed)
        if action is Action.KILL:
            self._killed |= {*services}
        if services:
            with self._noting_failure():
                await docker(_COMMANDS[action], *self.containers.names(services))

    async def restart(self, node: str) -> str:
        """Kill a node, start it again on its files, and return its URL, which has a new port."""
        service = self._places[node][0]
        with self._noting_failure():
            await self.containers.restart(service)
            urls = await self.containers.wait_for_http({service: self._ports[service]}, 2 * FIRST_WAVE_S)
        if not urls:
            raise ClusterError(f"{node} did not respond after a restart.")
        return next(iter(urls[service].values()))

    async def log(self, node: str) -> str:
        """The last lines of a node's output."""
        return await self.containers.log(self._places[node][0])

    async def logs(self) -> dict[str, str]:
        """The output of each service in all starts, or that of a build that failed. Call it when a start is over."""
        if title := self._log_title:
            self._log_title = ""
            outputs = await asyncio.gather(*map(self.containers.output, self._copy.services))
            for service, text in zip(self._copy.services, outputs, strict=True):
                if (left_out := len(text) - LOG_HEAD_CHARS - LOG_TAIL_CHARS) > 0:
                    text = f"{text[:LOG_HEAD_CHARS]}\n[{left_out:,} characters left out]\n{text[-LOG_TAIL_CHARS:]}"
                self._logs[service] = f"{self._logs.get(service, '')}=== {title} ===\n{text}\n"
        return self._logs

    def shell_line(self, action: Action, nodes: Sequence[str]) -> str:
        """The shell command with which a user applies `action` to these nodes of the project; `START` is a restart."""
        services = [*dict.fromkeys(self._places[node][0] for node in nodes)]
        originals = [*dict.fromkeys(self._services[name]["x-service"] for name in services)]
        if originals == services:
            return shlex.join(["docker", "compose", _COMMANDS[action], *services])
        return f"docker {_COMMANDS[action]} $(docker compose ps -aq {shlex.join(originals)} | head -n {len(services)})"


async def _exposed_ports(image: str, pull_timeout_s: float) -> list[int]:
    """The ports that an image declares. It is pulled if it is missing."""
    inspect = ("image", "inspect", "--format", "{{json .Config}}", "--", image)
    try:
        text = await docker(*inspect)
    except DockerError:
        await docker("pull", "--quiet", "--", image, timeout_s=pull_timeout_s)
        text = await docker(*inspect)
    return [
        int(port.removesuffix("/tcp")) for port in json.loads(text).get("ExposedPorts") or () if port.endswith("/tcp")
    ]


@contextmanager
def _deferring_sigint() -> Iterator[None]:
    """Hold back Ctrl-C, which SIGTERM and SIGHUP become too, until the block ends."""
    received: list[int] = []
    before = signal.signal(signal.SIGINT, lambda number, _: received.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)
        if received:
            signal.raise_signal(signal.SIGINT)


@asynccontextmanager
async def opened(project: Project, options: Options) -> AsyncIterator[Stack]:
    """Yield the `Stack` of a project, and remove it after the block, however often the user interrupts the removal."""

    async def remove() -> None:
        await stack.containers.remove()
        (scratch / COMPOSE_FILE).unlink(missing_ok=True)

    with new_scratch() as scratch:
        stack = Stack(project, options, scratch)
        await remove_abandoned()
        try:
            yield stack
        finally:
            with _deferring_sigint():
                removal = asyncio.ensure_future(remove())
                try:
                    await asyncio.shield(removal)
                except asyncio.CancelledError:  # The signal came just before signals were deferred.
                    await removal
                    raise
