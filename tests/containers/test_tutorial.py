"""The tutorial works on containers, with the commands that it gives for them."""

import os

import pytest

from retinue.cluster.ports import free_ports
from tests.containers.compose import Project
from tests.test_docs_commands import IN_CONTAINERS, Terminal, follow_the_tutorial

pytestmark = pytest.mark.timeout(1500)


def test_the_tutorial(image, tmp_path):
    terminal = Terminal(tmp_path)
    ports = range(terminal.port, terminal.port + 6)
    project = Project(f"retinue-tutorial-{os.getpid()}", image, ports, DASHBOARD_PORT=str(free_ports(1)[0]))
    terminal.variables = project.environ | {
        "COMPOSE_FILE": str(project.file),
        "COMPOSE_PROJECT_NAME": project.name,
        "RETINUE_URL": ",".join(terminal.urls),  # These are not the default ports.
    }
    try:
        follow_the_tutorial(terminal, IN_CONTAINERS)
    finally:
        project.remove()
