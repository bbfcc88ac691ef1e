"""The tutorial works with Docker alone, by the commands that it gives for containers."""

import pytest

from tests.containers.checkout import student_checkout
from tests.test_docs_commands import follow_the_tutorial, in_containers

pytestmark = pytest.mark.timeout(1500)


def test_the_tutorial(docker_engine):
    def replace(command):
        if command.endswith("./run.sh restart"):
            assignments = command.split()[:-2]
            (terminal.directory / ".env").write_text("\r\n".join([*assignments, ""]))
        if command == "./run.sh stop":
            config = project.request("leader", "/config").json()
            assert (config["write_quorum"], config["min_delay_ms"], config["max_delay_ms"]) == (1, 50, 800)
        return in_containers(command)

    with student_checkout() as (terminal, project):
        follow_the_tutorial(terminal, replace)
