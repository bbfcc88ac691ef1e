"""The exercise on a real engine, by a user who does what the messages say."""

import json
import re

import pytest
import yaml

from retinue.cli import main
from retinue.plumbing.ports import free_ports
from tests.containers.compose import FOLLOWERS, SERVICES, Project, until
from tests.manual import code_blocks, marked_part

pytestmark = pytest.mark.timeout(1500)

[DOCUMENTED_FILE] = code_blocks(marked_part("docs/teach.md", "compose-file"), "yaml")


@pytest.fixture
def ports():
    return free_ports(len(SERVICES))


@pytest.fixture
def project(image, ports):
    project = Project(image, image, ports)
    yield project
    project.remove()


def usual_file(image, ports, added=()):
    """A compose file as solutions have it: no roles, and only the exercise's variables."""
    leader = [f"FOLLOWERS={','.join(f'http://{name}:5000' for name in FOLLOWERS)}", "WRITE_QUORUM=3", "MAX_DELAY=50"]
    services = {
        name: {
            "image": image,
            "ports": [f"127.0.0.1:{ports[number]}:5000"],
            "environment": ["PORT=5000", *([f"FOLLOWER_ID=follower-{number}"] if number else leader), *added],
        }
        for number, name in enumerate(SERVICES)
    }
    services["leader"]["depends_on"] = list(FOLLOWERS)
    return yaml.safe_dump({"services": services})


def advised(text):
    return set(re.findall(r"`(RETINUE_\w+=[^`]+)`", text))


def test_a_usual_compose_file_works_with_the_lines_that_it_is_told_to_add(project, ports, tmp_path):
    def checks(service):
        return " ".join(check["Output"] for check in project.inspect(service)["State"]["Health"]["Log"])

    project.file = tmp_path / "docker-compose.yml"
    project.file.write_text(usual_file(project.image, ports))
    project.run("up", "--detach", timeout_s=200)
    until(lambda: all(advised(checks(service)) for service in SERVICES), "the health checks give advice", 120)
    lines = advised(checks("leader"))
    assert all(advised(project.run("logs", service)) == lines for service in SERVICES)
    assert "Start the others" not in project.run("logs") + checks("leader")
    assert set(re.findall(r"- (\S+) +#", DOCUMENTED_FILE)) == lines

    project.file.write_text(usual_file(project.image, ports, lines))
    project.up()
    assert not advised(project.run("logs") + checks("follower1"))
    assert project.put("name", "Ada", to="follower1").status == 403
    assert project.request("leader", "/write?key=name&value=Ada", method="POST").json()["acks"] >= 3
    until(lambda: all(project.has(service, "name", "Ada") for service in SERVICES), "all nodes have the write")
    for entry in ({"value": "without a version"}, {"value": "far ahead", "version": 200}):
        project.request("follower1", "/replicate", method="POST", document={"key": "name", **entry}).checked()
        assert project.has("follower1", "name", entry["value"])
    project.request("leader", "/write?key=name&value=Grace&w=all", method="POST").checked()
    assert project.has("follower1", "name", "Grace")

    project.run("restart", timeout_s=200)
    project.up()
    assert all(project.has(service, "name", "Grace") for service in SERVICES)


def test_the_compose_file_of_the_manual(project, ports, tmp_path):
    text = DOCUMENTED_FILE.replace("image: retinue", f"image: {project.image}")
    project.file = tmp_path / "docker-compose.yml"
    project.file.write_text(re.sub(r":800(\d):", lambda match: f":{ports[int(match[1])]}:", text))
    project.up()
    assert project.put("a", "1").json()["acks"] == 1
    assert project.has("follower1", "a", "1")


def test_perf_sets_its_delays_without_a_restart_and_restores_them(project, tmp_path, capsys):
    perf = ["lab", "quorum", "--preset=classic", "--writes=20", "--quorums=1,5", f"--out={tmp_path}", "--json"]
    perf.append(f"--url={project.url('leader')}")
    project.up(*SERVICES)
    project.put("kept", "x").checked()
    for options in ([], ["--max-delay-ms=50", "--distribution=exponential", "--delivery=in-order"]):
        assert main([*perf, *options]) == 0
        run = json.loads(capsys.readouterr().out)
        assert (run["settings"]["max_delay_ms"], run["not_applied"]) == (50 if options else 1000, {})
        assert run["summary"]["verdicts"]["replicas_equal"]["answer"] == "yes"
        assert (tmp_path / run["folder"] / "latency.png").exists()
        config = project.request("leader", "/config").json()
        assert (config["write_quorum"], config["max_delay_ms"], config["in_order_delivery"]) == (3, 0, False)
    assert project.has("leader", "kept", "x")

    project.promote("follower2")
    until(lambda: len(project.followers_in("follower2", "live")) == 5, "all follow the new leader")
    until(lambda: project.request("leader", "/status").json()["leader_url"], "the old leader names the new one")
    assert main(perf) == 0
    assert json.loads(capsys.readouterr().out)["not_applied"] == {}
