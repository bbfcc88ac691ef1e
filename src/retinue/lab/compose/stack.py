"""A project's nodes in containers: built once, started as often as the probes need, and removed afterwards."""

from __future__ import annotations

import asyncio
import json
import secrets
import shlex
import shutil
import tarfile
import tempfile
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from retinue.client.exchange import NotSent, ResponseLost
from retinue.errors import ClusterError, SettingsError
from retinue.lab.compose.docker import DockerError, docker, last_lines
from retinue.lab.compose.layout import candidate_ports, dialled_ports, find_layout, settings_of
from retinue.lab.compose.project import Project
from retinue.lab.compose.rewriting import LABEL, Copy, Seed, with_replicas_expanded, with_settings
from retinue.lab.compose.safety import unsafe_requests
from retinue.lab.compose.source import read_hints
from retinue.lab.exercise.nodes import NodeExited
from retinue.lab.exercise.settings import Variables
from retinue.lab.exercise.subject import pools_at
from retinue.lab.targets.contract import Action

START_TIMEOUT_S = 60.0
FIRST_WAVE_S = 12.0
"""How long the nodes that start first may take before the others start anyway: they may be waiting for those."""
RESTARTS = 2
"""A node that exits is started again so often: it may have needed another to be up."""
SEED_LIMIT_BYTES = 1 << 30
SHARED_PORTS = 3
"""A service that the leader dials on so many ports runs several followers."""

_COMMANDS = {Action.PAUSE: "pause", Action.RESUME: "unpause", Action.KILL: "kill", Action.START: "restart"}


class Options(NamedTuple):
    """What the user said about a project."""

    leader: str = ""
    quorum_variable: str = ""
    allow_unsafe: bool = False
    build_timeout_s: float = 900.0


class Stack:
    """The `Nodes` of a compose project. Raises `SettingsError` if its layout is unclear, or it is unsafe."""

    def __init__(self, project: Project, options: Options, scratch: Path) -> None:
        services = self._services = with_replicas_expanded(project.config)
        layout = self._layout = find_layout(services, options.leader)
        used = {services[name]["x-service"] for name in (*layout.nodes, *layout.supports)}
        built = {services[name].get("image") for name in (*layout.nodes, *layout.supports)} - {None}
        used |= {each["x-service"] for each in services.values() if "build" in each and each.get("image") in built}
        if (unsafe := unsafe_requests(project, sorted(used))) and not options.allow_unsafe:
            more = f", and {len(unsafe) - 4} more" if unsafe[4:] else ""
            raise SettingsError(
                f"Refused, because the project reaches beyond its containers and its folder: {'; '.join(unsafe[:4])}"
                f"{more}. If you trust it, add --allow-unsafe."
            )
        hints = read_hints(project.root if project.file.parent == project.root else project.file.parent)
        own = {name: text for node in reversed(layout.nodes) for name, text in settings_of(services[node]).items()}
        self.variables = Variables.among(own, hints.variables, source_has_ms=hints.has_ms)
        if name := options.quorum_variable:
            self.variables = self.variables._replace(quorum=(name,), own={name: "", **self.variables.own})
        self.source_paths = hints.paths
        self.shared_container: list[str] = []
        dials_host = hints.dials_host or any("host.docker.internal" in text for text in own.values())
        self.caveat = "its nodes dial ports of the host, which the check changes: use --url" if dials_host else ""
        self._added = [name for name in (*self.variables.min_delay, *self.variables.max_delay) if name not in own]
        self._copy = Copy(project, services, layout, f"retinue-check-{secrets.token_hex(4)}", scratch)
        self._options = options
        self._scratch = scratch
        self._ports: dict[str, list[int]] = {}
        self._places: dict[str, tuple[str, int]] = {}
        """The service and the port of each node."""
        self._killed: set[str] = set()
        self._first_wave_s = FIRST_WAVE_S

    @property
    def follower_count(self) -> int:
        """The number of followers that the compose file describes."""
        return sum(len(self._shared_ports(name)) or 1 for name in self._layout.followers)

    def _shared_ports(self, service: str) -> list[int]:
        """The ports of the followers in a service, if it is the only one and evidently has several."""
        if self._layout.followers != [service]:
            return []
        published = [port["target"] for port in self._services[service].get("ports") or ()]
        ports = max(dialled_ports(self._services, self._layout.leader, service), published, key=len)
        return ports if len(ports) >= SHARED_PORTS else []

    def _container(self, service: str) -> str:
        return f"{self._copy.name}-{service}"

    async def _compose(self, text: str, *arguments: str, timeout_s: float = 120) -> None:
        file = self._scratch / "compose.json"
        file.write_text(text, encoding="utf-8")
        options = ("--ansi", "never", "--project-name", self._copy.name, "--file", str(file))
        await docker("compose", *options, *arguments, cwd=self._scratch, timeout_s=timeout_s, with_stderr=True)

    # --- building and removing ---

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
            remedy = "Raise --build-timeout if it needs longer." if "did not end" in error.detail else ""
            raise ClusterError(f"The project does not build. {error.detail} {remedy}".strip()) from None
        for name in self._layout.nodes:
            ports = candidate_ports(self._services, self._layout, name, exposed[copy.services[name]["image"]])
            self._ports[name] = self._shared_ports(name) or ports

    async def _labelled(self, *command: str) -> list[str]:
        return (await docker(*command, "--quiet", "--filter", f"label={LABEL}={self._copy.name}")).split()

    async def _remove_data(self) -> None:
        if containers := await self._labelled("ps", "--all"):
            await docker("rm", "--force", "--volumes", *containers)
        if volumes := await self._labelled("volume", "ls"):
            await docker("volume", "rm", "--force", *volumes)

    async def remove(self) -> None:
        """Remove containers, volumes, networks and built images. Raises `ClusterError` if something is left."""
        kinds = (("ps", "--all"), ("volume", "ls"), ("network", "ls"), ("image", "ls"))
        for _ in range(4):  # The engine may still finish a request of a command that was interrupted.
            with suppress(DockerError):
                await self._remove_data()
                for kind in ("network", "image"):
                    if found := await self._labelled(kind, "ls"):
                        await docker(kind, "rm", "--force", *dict.fromkeys(found))
                if not any(await asyncio.gather(*(self._labelled(*kind) for kind in kinds))):
                    return
            await asyncio.sleep(0.5)
        raise ClusterError(f"Docker did not remove everything: remove what has the label {LABEL}={self._copy.name}.")

    # --- starting ---

    async def start(self, leader: Mapping[str, str], followers: Mapping[str, str]) -> dict[str, str]:
        """Start all nodes anew, without data, with these variables changed. Return their URLs, the leader first."""
        copy, layout = self._copy, self._layout
        await self._remove_data()
        self._killed.clear()
        services = dict(copy.services)
        services[layout.leader] = with_settings(services[layout.leader], leader, [*leader])
        services |= {name: with_settings(services[name], followers, self._added) for name in layout.followers}
        for place, file in copy.files.items():
            place.unlink(missing_ok=True)
            if file.is_file():
                shutil.copyfile(file, place)
                place.chmod(0o777)
        text = copy.run_file(services, self._ports)
        await self._compose(text, "up", "--no-start", "--no-build")
        for seed in copy.seeds:
            await self._fill(seed)
        if layout.supports:
            await self._compose(text, "up", "--detach", "--no-recreate", *layout.supports)
            await self._wait_for_supports()
        await self._start_in_order()
        urls = await self._wait(layout.nodes, START_TIMEOUT_S, RESTARTS)
        if late := [name for name in layout.nodes if name not in urls]:
            ports = ", ".join(map(str, self._ports[late[0]]))
            raise ClusterError(
                f"{late[0]} did not respond to HTTP on port {ports} within {START_TIMEOUT_S:g} s. It must listen on "
                f"0.0.0.0, on a port that the compose file names. Its log ends:\n{await self._log(late[0])}"
            )
        return self._named(urls)

    async def _fill(self, seed: Seed) -> None:
        with tempfile.TemporaryFile(dir=self._scratch) as archive:
            await asyncio.to_thread(_pack, seed.source, archive)
            archive.seek(0)
            await docker("cp", "-", f"{self._container(seed.service)}:{seed.target}", stdin=archive)

    async def _wait_for_supports(self) -> None:
        ends_s = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < ends_s:
            states = (await self._inspect(self._layout.supports)).values()
            if not any(
                each["State"]["Running"] and (each["State"].get("Health") or {}).get("Status") == "starting"
                for each in states
            ):
                return
            await asyncio.sleep(0.5)

    async def _start_in_order(self) -> None:
        """Start the followers first, so that the leader finds them, unless they say that they need it."""
        layout = self._layout
        leading = self._services[layout.leader]["x-service"]
        needs_leader = any(leading in (self._services[name].get("depends_on") or ()) for name in layout.followers)
        first, second = ([layout.leader], layout.followers) if needs_leader else (layout.followers, [layout.leader])
        await self._start(first)
        with suppress(NodeExited):
            if len(await self._wait(first, self._first_wave_s, 0)) < len(first):
                self._first_wave_s = 0.0
        await self._start(second)

    async def _start(self, services: Sequence[str]) -> None:
        await asyncio.gather(*(docker("start", self._container(name)) for name in services))

    async def _inspect(self, services: Sequence[str]) -> dict[str, Any]:
        text = await docker("inspect", "--type", "container", *map(self._container, services))
        return dict(zip(services, json.loads(text), strict=True))

    async def _wait(self, services: Sequence[str], timeout_s: float, restarts: int) -> dict[str, dict[int, str]]:
        """The URLs of the services that respond in time, by port. Raises `NodeExited`."""
        ends_s = time.monotonic() + timeout_s
        ready: dict[str, dict[int, str]] = {}
        exits = dict.fromkeys(services, 0)
        while (waiting := [name for name in services if name not in ready]) and time.monotonic() < ends_s:
            states = await self._inspect(waiting)
            for name in (name for name in waiting if not states[name]["State"]["Running"]):
                exits[name] += 1
                if exits[name] > restarts:
                    code = states[name]["State"]["ExitCode"]
                    raise NodeExited(f"{name} exited with code {code}. Its log ends:\n{await self._log(name)}")
                await self._start([name])
            found = await asyncio.gather(*(self._responding(name, states[name]) for name in waiting))
            ready |= {name: urls for name, urls in zip(waiting, found, strict=True) if urls}
        return ready

    async def _responding(self, service: str, state: Any) -> dict[int, str]:
        """Poll a service for a second. Return the URL of each of its nodes, or nothing if one does not respond."""
        if (state.get("HostConfig") or {}).get("NetworkMode") == "host":
            urls = {port: f"http://127.0.0.1:{port}" for port in self._ports[service][:1]}
        else:
            bound = state["NetworkSettings"].get("Ports") or {}
            urls = {
                p: f"http://127.0.0.1:{to[0]['HostPort']}"
                for p in self._ports[service]
                if (to := bound.get(f"{p}/tcp"))
            }
        for _ in range(10):
            responds = await asyncio.gather(*map(speaks_http, urls.values()))
            found = {port: url for (port, url), yes in zip(urls.items(), responds, strict=True) if yes}
            if found and len(found) >= len(self._shared_ports(service)):
                return found if self._shared_ports(service) else dict([next(iter(found.items()))])
            await asyncio.sleep(0.1)
        return {}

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
            await docker(_COMMANDS[action], *map(self._container, services))

    async def restart(self, node: str) -> str:
        """Kill a node, start it again on its files, and return its URL, which has a new port."""
        service = self._places[node][0]
        await docker("restart", "--signal", "KILL", self._container(service))
        urls = await self._wait([service], FIRST_WAVE_S * 2, 0)
        if not urls:
            raise ClusterError(f"{node} did not respond after a restart.")
        return next(iter(urls[service].values()))

    async def log(self, node: str) -> str:
        """The last lines of a node's output."""
        return await self._log(self._places[node][0])

    async def _log(self, service: str) -> str:
        return last_lines(await docker("logs", "--tail", "30", self._container(service), with_stderr=True))

    def shell_line(self, action: Action, nodes: Sequence[str]) -> str:
        """The command with which a user does this to the project; `START` is a restart."""
        services = [*dict.fromkeys(self._places[node][0] for node in nodes)]
        originals = [*dict.fromkeys(self._services[name]["x-service"] for name in services)]
        if originals == services:
            return shlex.join(["docker", "compose", _COMMANDS[action], *services])
        return f"docker {_COMMANDS[action]} $(docker compose ps -q {shlex.join(originals)} | head -n {len(services)})"


async def speaks_http(url: str) -> bool:
    """Whether a server begins a response. A published port accepts connections before its server listens."""
    [pool] = pools_at({"": url}).values()
    try:
        await pool.request("GET", "/health", timeout_s=2)
    except NotSent:
        return False
    except ResponseLost as lost:
        return lost.begun and "not HTTP" not in str(lost)
    return True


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


def _pack(folder: Path, archive: Any) -> None:
    """Archive a folder, which may be missing, so that any user of a container can write to it. Links stay links."""
    total = 0

    def chosen(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
        nonlocal total
        if Path(entry.name).name == ".git" or entry.isdev() or (folder / entry.name / "pyvenv.cfg").exists():
            return None
        if (total := total + entry.size) > SEED_LIMIT_BYTES:
            raise ClusterError(f"The mounted folder {folder} is larger than {SEED_LIMIT_BYTES >> 30} GiB: mount less.")
        entry.mode = (entry.mode & 0o777) | (0o777 if entry.isdir() else 0o666)
        return entry

    try:
        with tarfile.open(fileobj=archive, mode="w") as tar:
            if folder.is_dir():
                tar.add(folder, ".", filter=chosen)
    except OSError as error:
        raise ClusterError(f"The mounted folder {folder} cannot be copied: {error}.") from None


@asynccontextmanager
async def opened(project: Project, options: Options) -> AsyncIterator[Stack]:
    """A stack for the block. It is removed afterwards, even if the task is cancelled again meanwhile."""
    with tempfile.TemporaryDirectory(prefix="retinue-check-") as scratch:
        stack = Stack(project, options, Path(scratch))
        try:
            yield stack
        finally:
            removal = asyncio.ensure_future(stack.remove())
            try:
                await asyncio.shield(removal)
            except asyncio.CancelledError:
                await removal
                raise
