"""`docker compose up` and `down`: what is logged, and what becomes of an open page."""

import os
import re
from contextlib import closing

import pytest

from retinue.client.blocking import call
from retinue.node.status.problems import POLL_S
from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import START_GRACE_S
from tests.containers.compose import SERVICES, Project, docker, until
from tests.dashboard.watching import Watching

pytestmark = pytest.mark.timeout(1500)


@pytest.fixture
def project(docker_engine):
    """Its image does not exist yet."""
    name = f"retinue-start-{os.getpid()}"
    *ports, dashboard_port = free_ports(len(SERVICES) + 1)
    project = Project(name, name, ports, DASHBOARD_PORT=str(dashboard_port))
    yield project
    project.remove()
    docker("image", "rm", "--force", name)


def warnings(text):
    return re.findall(r"^.*\b(?:WARN|[Ww]arning|ERROR).*", text, re.MULTILINE)


def test_a_first_and_a_second_start_log_no_warning(project):
    def is_past_the_start():
        return project.request("leader", "/health").checked().json()["uptime_s"] > START_GRACE_S + 2 * POLL_S

    for options, max_delay in ((), "0"), (("--build",), "1000"):
        project.environ["MAX_DELAY"] = max_delay
        printed = project.up(*options)
        project.put("color", "blue").checked()
        until(is_past_the_start, "a missing node would have been reported", 60)
        assert warnings(f"{printed}\n{project.run('logs')}") == []
        project.run("down")


def test_the_leader_and_the_proxy_warn_of_a_follower_that_stays_away(project):
    project.up(*SERVICES[:-1], "proxy")
    until(lambda: all(warnings(project.run("logs", each)) for each in ("leader", "proxy")), "both warn", 60)
    assert [line for line in warnings(project.run("logs")) if "follower5" not in line] == []


def test_a_page_keeps_its_token_through_new_settings_and_its_write_quorum_outlasts_the_containers(project):
    project.up()
    address, port, token = re.search(r"(http://\S+:(\d+))/#token=(\S+)", project.run("logs", "dashboard")).groups()
    project.environ["MAX_DELAY"] = "100"
    project.up()
    with closing(Watching(int(port), token)):
        until(lambda: call(address, "PATCH", "/config", {"write_quorum": 5}, token=token).status == 200, "a change")
        project.run("down")
    project.up()
    assert project.request("leader", "/config").json()["write_quorum"] == 5
