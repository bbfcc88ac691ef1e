"""The Compose file on a real engine: normal use and faults."""

import json
import subprocess
import sys
import time
from contextlib import closing
from typing import Any

import pytest
import redis

from retinue import Client
from retinue.client.blocking import call
from retinue.plumbing.ports import free_ports
from tests.containers.compose import SERVICES, Project, docker, until
from tests.containers.conftest import MAX_DELAY_MS, MIN_DELAY_MS
from tests.containers.engine import ROOT
from tests.dashboard.watching import Watching, states

# The first test waits for the engine and the image too, and for another test process that uses them.
pytestmark = pytest.mark.timeout(1500)


def until_all_have(project: Project, key: str, value: str) -> None:
    until(lambda: all(project.has(service, key, value) for service in SERVICES), f"all nodes have {key}")


def run_integration_test(project: Project) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "pytest", "tests/test_integration.py", "--url", project.url("leader")]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


# --- a healthy cluster ---


def test_the_nodes_have_the_names_of_their_services_and_a_quorum_of_three(project: Project) -> None:
    health = [project.request(service, "/health").json() for service in SERVICES]
    assert [(each["node"], each["write_quorum"]) for each in health] == [(service, 3) for service in SERVICES]


@pytest.mark.parametrize("leader", ["leader", "follower2"])
def test_the_integration_test_passes_and_changes_no_key_or_setting(project: Project, leader: str) -> None:
    def keys_and_settings() -> list[Any]:
        return [
            project.request(leader, "/dump").json(),
            *(project.request(each, "/config").json() for each in SERVICES),
        ]

    project.promote(leader)
    until(lambda: len(project.followers_in(leader, "live")) == 5, "all nodes follow")
    project.put("color", leader, to=leader).checked()
    until_all_have(project, "color", leader)
    before = keys_and_settings()
    done = run_integration_test(project)
    assert (done.returncode, "8 passed" in done.stdout) == (0, True), done.stdout
    assert keys_and_settings() == before


def test_entries_are_delayed_as_configured_in_the_shell(project: Project) -> None:
    config = project.request("leader", "/config").json()
    assert (config["min_delay_ms"], config["max_delay_ms"]) == (MIN_DELAY_MS, MAX_DELAY_MS)
    receipts: list[dict[str, Any]] = [project.put(f"delayed{number}", "x").checked().json() for number in range(10)]
    assert all(ack["ms"] >= MIN_DELAY_MS for receipt in receipts for ack in receipt["acked_by"])


def test_nodes_accept_only_their_own_service_name_as_host(project: Project) -> None:
    program = "import urllib.request; print(urllib.request.urlopen('http://{}/health', timeout=5).status)"
    assert project.python("leader", program.format("follower3:8003")) == "200"
    assert project.python("follower3", program.format("leader:8000")) == "200"
    assert call(project.url("leader"), "GET", "/health", headers={"Host": "example.org"}).status == 421


def test_containers_have_no_more_rights_than_they_need(project: Project) -> None:
    for service in (*SERVICES, "dashboard", "proxy"):
        seen = project.inspect(service)
        host = seen["HostConfig"]
        assert seen["Config"]["User"] == "retinue"
        assert host["ReadonlyRootfs"]
        assert not host["Privileged"]
        assert host["CapDrop"] == ["ALL"]
        assert host["CapAdd"] is None
        assert host["SecurityOpt"] == ["no-new-privileges:true"]
        published = [place for places in seen["NetworkSettings"]["Ports"].values() for place in places or ()]
        assert [place["HostIp"] for place in published] == ["127.0.0.1"]
    who = "import os; print(os.getuid(), os.stat('/proc/1').st_uid, oct(os.stat('/data').st_mode & 0o777))"
    assert project.python("follower1", who) == "10001 10001 0o700"


def test_the_dashboard_shows_the_nodes_and_cannot_kill_them(project: Project) -> None:
    address, _, token = project.dashboard_address().partition("/#token=")
    with closing(Watching(int(address.rpartition(":")[2]), token)) as page:
        hello = next(iter(page))
        assert set(hello["can"]) == {"write", "config", "practice"}
        page.until(lambda tick: states(tick) == dict.fromkeys(SERVICES, "up"))
    own = {"Authorization": f"Bearer {token}"}
    assert call(address, "PUT", "/kv/canvas/1,1", {"value": 3}, headers=own).status == 200
    assert call(address, "POST", "/nodes/leader/kill", headers=own).status == 403


def test_the_dashboard_leads_to_a_page_of_the_api_that_the_host_reaches(project: Project) -> None:
    location = call(project.dashboard_address().partition("/#")[0], "GET", "/docs").headers["location"]
    assert location == f"{project.url('leader')}/docs"
    assert b"SwaggerUIBundle" in project.request("leader", "/docs/swagger-ui-bundle.js").body


# --- node failures and recovery ---


def test_writes_continue_without_two_followers_and_stop_without_three(project: Project) -> None:
    project.run("kill", "follower1", "follower2")
    until(lambda: len(project.followers_in("leader", "live")) == 3, "the leader misses two followers")
    assert project.put("kept", "with three followers").status == 200

    project.run("kill", "follower3")
    until(lambda: len(project.followers_in("leader", "live")) == 2, "the leader misses three followers")
    refused = project.put("refused", "with two followers")
    assert refused.status == 503
    problem = refused.json()
    assert (problem["outcome"], problem["required_quorum"]) == ("not_written", 3)
    assert project.has("leader", "kept", "with three followers")
    assert project.inspect("follower1")["State"]["Status"] == "exited", "a killed node stays down"

    project.run("start", "follower1", "follower2", "follower3")
    until_all_have(project, "kept", "with three followers")
    assert project.put("again", "with all").status == 200
    until_all_have(project, "again", "with all")
    assert all(project.request(service, "/kv/refused?read=local").status == 404 for service in SERVICES)


def test_a_follower_that_was_cut_off_catches_up(project: Project) -> None:
    project.disconnect("follower5")
    for number in range(20):
        assert project.put(f"while-cut-off{number}", "x").status == 200
    until(lambda: project.followers_in("leader", "unreachable") == ["follower5"], "the leader misses the follower")
    project.connect("follower5")
    until_all_have(project, "while-cut-off19", "x")


def test_a_promoted_follower_leads_all_others_and_the_old_leader_follows_it(project: Project) -> None:
    project.put("before", "x").checked()
    project.run("kill", "leader")
    project.promote("follower2")
    until(lambda: len(project.followers_in("follower2", "live")) == 4, "four followers follow the new leader")
    assert project.put("after", "y", to="follower2").status == 200
    assert project.has("follower2", "before", "x")

    project.run("start", "leader")
    until_all_have(project, "after", "y")
    others = sorted({*SERVICES} - {"follower2"})
    until(lambda: project.followers_in("follower2", "live") == others, "five nodes follow the new leader")
    assert project.request("leader", "/health").json()["role"] == "follower"
    refused = project.put("hint", "x")
    assert refused.status == 403
    assert refused.json()["leader"] == project.url("follower2")


def test_a_client_of_the_proxy_does_not_see_a_failover(project: Project) -> None:
    with redis.from_url(f"redis://{project.run('port', 'proxy', '6390')}/0", socket_timeout=60) as connection:
        assert connection.incr("through the proxy") == 1
        project.run("kill", "leader")
        assert connection.incr("through the proxy") == 2


SILENT_NAME_SERVER = """
import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("", 53))
while True:
    print(server.recv(512), flush=True)
"""


def test_writes_resume_within_five_seconds_although_the_name_server_is_silent(project: Project, tmp_path) -> None:
    """Docker forwards the name of a stopped container to that server."""
    run = ("run", "--detach", "--user=0", f"--network={project.network}", "--entrypoint=python")
    server = docker(*run, project.image, "-c", SILENT_NAME_SERVER)
    try:
        address = docker("inspect", "--format={{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", server)
        project.overrides = [tmp_path / "dns.json"]
        project.overrides[0].write_text(json.dumps({"services": {each: {"dns": [address]} for each in SERVICES}}))
        project.heal()
        with Client([project.url(service) for service in SERVICES]) as client:
            client.put("color", "blue")
            begun_s = time.monotonic()
            project.run("kill", "leader")
            assert client.put("color", "red").committed
            print(f"Writes resumed after {(taken_s := time.monotonic() - begun_s):.1f} s.")
        assert taken_s < 5
        until(lambda: "leader" in docker("logs", server), "the name server is asked for the dead leader")
    finally:
        project.overrides = []
        docker("rm", "--force", server)


def test_a_restart_of_everything_keeps_the_data(project: Project) -> None:
    version = project.put("lasting", "x").checked().json()["version"]
    project.run("restart", timeout_s=120)
    project.up()
    until_all_have(project, "lasting", "x")
    assert project.request("leader", "/kv/lasting").json()["version"] == version
    assert project.put("lasting", "y").status == 200


@pytest.mark.parametrize("service", ["leader", "follower1"])
def test_a_node_exits_cleanly_before_it_is_killed(project: Project, service: str) -> None:
    project.run("stop", service)
    state = project.inspect(service)["State"]
    assert (state["Status"], state["ExitCode"], state["OOMKilled"]) == ("exited", 0, False)


# --- the file itself ---


@pytest.fixture
def unstarted_project(started_project: Project) -> Project:
    name, settings = f"{started_project.name}-unstarted", {"WRITE_QUORUM": "1", "MIN_DELAY": "2.5", "MAX_DELAY": "7"}
    return Project(name, started_project.image, free_ports(len(SERVICES)), **settings)


def test_the_shell_sets_quorum_and_delays(unstarted_project: Project) -> None:
    services = json.loads(unstarted_project.run("config", "--format", "json"))["services"]
    assert sorted(services) == sorted([*SERVICES, "dashboard", "proxy"])
    assert [name for name, service in services.items() if "build" in service] == ["leader"]
    for service in SERVICES:
        environment = services[service]["environment"]
        assert [environment[name] for name in ("WRITE_QUORUM", "MIN_DELAY", "MAX_DELAY")] == ["1", "2.5", "7"]


def test_the_integration_test_says_once_how_to_start_the_cluster(unstarted_project: Project) -> None:
    done = run_integration_test(unstarted_project)
    assert done.returncode != 0
    assert done.stdout.count("docker compose up") == 1


def test_down_leaves_nothing(unstarted_project: Project) -> None:
    try:
        unstarted_project.run("create")
        assert len(unstarted_project.left_behind()) == 2 * len(SERVICES) + 3
    finally:
        unstarted_project.remove()
    assert unstarted_project.left_behind() == []
