"""The containers of a project copy: starting them, waiting until they serve HTTP, and removing all their resources."""

import asyncio
import json
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from retinue.client.exchange import NotSent, ResponseLost
from retinue.errors import ClusterError
from retinue.lab.grader.compose.docker import DockerError, docker, last_lines
from retinue.lab.grader.compose.rewriting import LABEL
from retinue.lab.grader.probes.nodes import NodeExited
from retinue.lab.grader.probes.subject import pools_at
from retinue.plumbing.polling import Polls


class Ports(NamedTuple):
    """The ports on which a service may listen, the likeliest first, and the number of nodes in it."""

    numbers: Sequence[int]
    nodes: int = 1


class Containers:
    """The containers of the project copy with this name. Methods take service names, and raise `ClusterError`."""

    def __init__(self, name: str) -> None:
        self._name = name

    def names(self, services: Sequence[str]) -> list[str]:
        """The container of each service."""
        return [f"{self._name}-{service}" for service in services]

    async def start(self, services: Sequence[str]) -> None:
        """Start containers that have been created."""
        await asyncio.gather(*(docker("start", name) for name in self.names(services)))

    async def log(self, service: str) -> str:
        """The last lines of a container's output."""
        return last_lines(await docker("logs", "--tail", "30", *self.names([service]), with_stderr=True))

    async def output(self, service: str) -> str:
        """All output that Docker has kept of a service's container, with timestamps; empty if the container is gone."""
        with suppress(DockerError):
            return await docker("logs", "--timestamps", *self.names([service]), with_stderr=True)
        return ""

    async def restart(self, service: str) -> None:
        """Kill a container and start it again. Podman has no `restart --signal`."""
        with suppress(DockerError):  # The container may have exited. If it still runs, the wait below fails.
            await docker("kill", *self.names([service]))
        await docker("wait", *self.names([service]))
        await self.start([service])

    # --- readiness ---

    async def _inspect(self, services: Sequence[str]) -> dict[str, Any]:
        text = await docker("inspect", "--type", "container", *self.names(services))
        return dict(zip(services, json.loads(text), strict=True))

    async def wait_until_up(self, services: Sequence[str], one_shots: Collection[str], timeout_s: float) -> None:
        """Wait until no health check of these services is pending, and the `one_shots` have ended.

        Those are services that run once and exit.
        """
        async for _ in Polls(0.5, timeout_s):
            states = {name: each["State"] for name, each in (await self._inspect(services)).items()}
            if not any(
                state["Running"] and (name in one_shots or (state.get("Health") or {}).get("Status") == "starting")
                for name, state in states.items()
            ):
                return

    async def wait_for_http(
        self, services: Mapping[str, Ports], timeout_s: float, restarts: int = 0
    ) -> dict[str, dict[int, str]]:
        """Wait for these services to serve HTTP, and return the URLs by port of each one that does so in time.

        A service that exits is started again up to `restarts` times. After that this raises `NodeExited`.
        """
        ends_s = time.monotonic() + timeout_s
        ready: dict[str, dict[int, str]] = {}
        exits = dict.fromkeys(services, 0)
        while (waiting := [name for name in services if name not in ready]) and time.monotonic() < ends_s:
            states = await self._inspect(waiting)
            for name in (name for name in waiting if not states[name]["State"]["Running"]):
                exits[name] += 1
                if exits[name] > restarts:
                    code = states[name]["State"]["ExitCode"]
                    raise NodeExited(f"{name} exited with code {code}. Its log ends:\n{await self.log(name)}")
                await self.start([name])
            found = await asyncio.gather(*(_responding(services[name], states[name]) for name in waiting))
            ready |= {name: urls for name, urls in zip(waiting, found, strict=True) if urls}
        return ready

    # --- removal ---

    async def _labelled(self, *command: str) -> list[str]:
        return (await docker(*command, "--quiet", "--filter", f"label={LABEL}={self._name}")).split()

    async def remove_data(self) -> None:
        """Remove the containers and volumes."""
        if containers := await self._labelled("ps", "--all"):
            await docker("rm", "--force", "--volumes", *containers)
        if volumes := await self._labelled("volume", "ls"):
            await docker("volume", "rm", "--force", *volumes)

    async def remove(self) -> None:
        """Remove containers, volumes, networks and built images. Raises `ClusterError` if something is left."""
        kinds = (("ps", "--all"), ("volume", "ls"), ("network", "ls"), ("image", "ls"))
        for _ in range(4):  # The engine may still finish a request of a command that was interrupted.
            with suppress(DockerError):
                await self.remove_data()
                for kind in ("network", "image"):
                    if found := await self._labelled(kind, "ls"):
                        await docker(kind, "rm", "--force", *dict.fromkeys(found))
                if not any(await asyncio.gather(*(self._labelled(*kind) for kind in kinds))):
                    return
            await asyncio.sleep(0.5)
        raise ClusterError(f"Docker did not remove everything: remove what has the label {LABEL}={self._name}.")


async def _responding(ports: Ports, state: Any) -> dict[int, str]:
    """Poll a container's ports for a second, and return the URL of each node that runs in it, by port.

    The result is empty if one of those nodes does not respond.
    """
    if (state.get("HostConfig") or {}).get("NetworkMode") == "host":
        urls = {port: f"http://127.0.0.1:{port}" for port in ports.numbers[: ports.nodes]}
    else:
        bound = state["NetworkSettings"].get("Ports") or {}
        urls = {p: f"http://127.0.0.1:{to[0]['HostPort']}" for p in ports.numbers if (to := bound.get(f"{p}/tcp"))}
    for _ in range(10):
        responds = await asyncio.gather(*map(speaks_http, urls.values()))
        found = [place for place, yes in zip(urls.items(), responds, strict=True) if yes]
        if len(found) >= ports.nodes:
            return dict(found[: ports.nodes])
        await asyncio.sleep(0.1)
    return {}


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
