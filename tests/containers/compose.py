"""The Compose file as a test project, with its own name, image and ports, and a timeout on each command."""

import json
import os
import subprocess
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from retinue.client.blocking import call
from retinue.client.exchange import Response
from retinue.errors import RetinueError
from tests.containers.engine import ROOT
from tests.waiting import wait_until

FOLLOWERS = tuple(f"follower{number}" for number in range(1, 6))
SERVICES = ("leader", *FOLLOWERS)

_LABEL = "label=com.docker.compose.project="
_SETTINGS = ("WRITE_QUORUM", "MIN_DELAY", "MAX_DELAY", "DISTANCES", "PROXY_PORT")


def docker(
    *arguments: str, timeout_s: float = 60, environ: dict[str, str] | None = None, with_stderr: bool = False
) -> str:
    """Run docker and return its output. A failure fails the test."""
    command = ["docker", *arguments]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=timeout_s, env=environ, check=False)
    assert ended.returncode == 0, f"{' '.join(command)} ended with {ended.returncode}:\n{ended.stdout}{ended.stderr}"
    return (ended.stdout + ended.stderr if with_stderr else ended.stdout).strip()


def until(condition: Callable[[], bool], what: str, timeout_s: float = 30) -> None:
    """Wait for a condition; an unreachable node counts as false."""

    def holds() -> bool:
        with suppress(RetinueError):
            return condition()
        return False

    wait_until(holds, what, timeout_s)


class Project:
    """The six nodes, their dashboard and their proxy. `settings` are what a user would set in the shell."""

    file = ROOT / "docker-compose.yml"

    def __init__(self, name: str, image: str, ports: Sequence[int], **settings: str) -> None:
        self.name = name
        self.image = image
        self.overrides: list[Path] = []
        self._ports = dict(zip(SERVICES, ports, strict=True))
        given = {f"PORT{index}": str(port) for index, port in enumerate(ports)} | settings
        inherited = {name: text for name, text in os.environ.items() if name not in _SETTINGS}
        self.environ = inherited | given | {"RETINUE_IMAGE": image}

    # --- commands ---

    def run(self, *arguments: str, timeout_s: float = 60, with_stderr: bool = False) -> str:
        """Run `docker compose` with these arguments, ignoring any .env file in the checkout."""
        files = [f"--file={file}" for file in (self.file, *self.overrides)]
        options = ("--project-name", self.name, *files, "--env-file", os.devnull)
        return docker(
            "compose", *options, *arguments, timeout_s=timeout_s, environ=self.environ, with_stderr=with_stderr
        )

    def up(self, *arguments: str) -> str:
        """Start what is not running, wait until all of it is healthy, and return what Compose has printed."""
        return self.run("up", "--detach", "--wait", "--wait-timeout", "90", *arguments, timeout_s=400, with_stderr=True)

    def container(self, service: str) -> str:
        """The id of a container, running or not."""
        return self.run("ps", "--all", "--quiet", service)

    def inspect(self, service: str) -> dict[str, Any]:
        """`docker inspect` of a container."""
        found: list[dict[str, Any]] = json.loads(docker("inspect", self.container(service)))
        return found[0]

    def python(self, service: str, program: str) -> str:
        """Run a program inside a container."""
        return self.run("exec", "-T", service, "python", "-c", program)

    @property
    def network(self) -> str:
        """The network between the containers."""
        return f"{self.name}_default"

    def connect(self, service: str) -> None:
        """Connect a container again, under the name of its service."""
        docker("network", "connect", "--alias", service, self.network, self.container(service))

    def disconnect(self, service: str) -> None:
        """Disconnect a container from the network, like a pulled cable."""
        docker("network", "disconnect", self.network, self.container(service))

    def remove(self) -> None:
        """Remove containers, volumes and networks."""
        self.run("down", "--volumes", "--remove-orphans", "--timeout", "5", timeout_s=120)

    def left_behind(self) -> list[str]:
        """Containers, volumes and networks of this project."""
        label = _LABEL + self.name
        kinds = (("ps", "--all"), ("volume", "ls"), ("network", "ls"))
        return [line for kind in kinds for line in docker(*kind, "--quiet", "--filter", label).splitlines()]

    # --- requests ---

    def dashboard_address(self) -> str:
        """The address that the dashboard has logged, with its token."""
        return self.run("logs", "--no-log-prefix", "dashboard").split("Open ")[1].split()[0]

    def url(self, service: str) -> str:
        """The URL of a service on the host."""
        return f"http://127.0.0.1:{self._ports[service]}"

    def request(
        self, service: str, path: str, *, method: str = "GET", document: object = None, timeout_s: float = 15
    ) -> Response:
        """One request to a service."""
        return call(self.url(service), method, path, document, timeout_s=timeout_s)

    def put(self, key: str, value: str, *, to: str = "leader", timeout_ms: int = 4000) -> Response:
        """Write a value."""
        path = f"/kv/{key}?timeout_ms={timeout_ms}"
        return self.request(to, path, method="PUT", document={"value": value})

    def has(self, service: str, key: str, value: str) -> bool:
        """Whether a service has this value."""
        response = self.request(service, f"/kv/{key}?read=local")
        return response.status == 200 and response.json()["value"] == value

    def promote(self, service: str) -> None:
        """Make a service the leader."""
        response = self.request(service, "/promote", method="POST", document={})
        assert response.status == 200, response.body

    def followers_in(self, leader: str, state: str) -> list[str]:
        """The followers that the leader reports in this state."""
        followers: Any = self.request(leader, "/status").json()["followers"]
        return sorted(follower["name"] for follower in followers if follower["state"] == state)

    def heal(self) -> None:
        """Undo the faults of earlier tests: six nodes are running, connected and following the leader."""
        for service in SERVICES:
            seen = self.inspect(service)
            if self.network not in seen["NetworkSettings"]["Networks"]:
                self.connect(service)
        self.up()
        if self.request("leader", "/leader").status != 200:
            self.promote("leader")
        until(lambda: self.followers_in("leader", "live") == sorted(FOLLOWERS), "all five followers are live")
