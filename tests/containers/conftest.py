"""One Compose project for all tests of a module, healed before each test."""

import os
from collections.abc import Iterator

import pytest

from retinue.plumbing.ports import free_ports
from tests.containers.compose import SERVICES, Project, docker
from tests.containers.engine import ROOT, EngineMissingError, engine

MIN_DELAY_MS, MAX_DELAY_MS = 20.0, 40.0


@pytest.fixture(scope="module")
def docker_engine() -> Iterator[None]:
    try:
        with engine():
            yield
    except EngineMissingError as missing:
        pytest.skip(str(missing))


@pytest.fixture(scope="module")
def image(docker_engine: None) -> Iterator[str]:
    name = f"retinue-image-{os.getpid()}"
    docker("build", "--tag", name, str(ROOT), timeout_s=900)
    yield name
    docker("image", "rm", "--force", name)


@pytest.fixture(scope="module")
def started_project(docker_engine: None) -> Iterator[Project]:
    """The Compose file as users start it, with a simulated delay."""
    delays = {"MIN_DELAY": f"{MIN_DELAY_MS:g}", "MAX_DELAY": f"{MAX_DELAY_MS:g}"}
    name = f"retinue-test-{os.getpid()}"
    *ports, dashboard_port = free_ports(len(SERVICES) + 1)
    project = Project(name, name, ports, DASHBOARD_PORT=str(dashboard_port), **delays)
    try:
        project.up("--build")
        yield project
    finally:
        project.remove()
        docker("image", "rm", "--force", project.image)


@pytest.fixture
def project(started_project: Project) -> Project:
    """Six nodes that run and follow the leader."""
    started_project.heal()
    return started_project
