"""A data directory that the node's user may not write, cured by the command that the error prints."""

import re
import subprocess

import pytest
import yaml

from retinue.plumbing.ports import free_ports
from tests.containers.compose import SERVICES, Project, docker, until

pytestmark = pytest.mark.timeout(1500)


@pytest.fixture
def as_root(image, tmp_path):
    """Runs a script as root in the project's folder, whoever runs the tests."""

    def run(script):
        docker("run", "--rm", "--user=0", f"--volume={tmp_path}:/data", "--entrypoint=sh", image, "-ec", script)

    yield run
    run("rm -rf data")


@pytest.fixture
def project(image, as_root, tmp_path):
    project = Project(image, image, free_ports(len(SERVICES)))
    project.file = tmp_path / "docker-compose.yml"
    yield project
    project.remove()


def configure(project, **changes):
    """Write a compose file with the repository's leader alone, on the mount that solutions of the exercise use."""
    leader = yaml.safe_load(Project.file.read_text())["services"]["leader"]
    del leader["build"], leader["environment"]["FOLLOWERS"]
    leader["environment"] |= {"WRITE_QUORUM": 0} | changes.pop("environment", {})
    leader |= {"volumes": ["./data/leader:/data"]} | changes
    project.file.write_text(yaml.safe_dump({"services": {"leader": leader}, "volumes": {"leader": None}}))


def start_and_write(project, key):
    project.run("up", "--detach")
    until(lambda: project.put(key, "x").status == 200, "the node takes a write")


def follow_advice(project, user):
    error = project.run("up", with_stderr=True)
    assert f"runs as user {user}," in error
    subprocess.run(["sh", "-c", re.findall("`(.*?)`", error)[0]], check=True)
    start_and_write(project, "after")
    assert project.python("leader", "import os; print(os.stat('/proc/1').st_uid)") == str(user)


@pytest.mark.parametrize(
    ("script", "changes", "user"),
    [
        pytest.param("", {}, 10001, id="created by Docker"),
        pytest.param("install -d -o1000 -m755 data/leader", {"hostname": "shop"}, 10001, id="0755"),
        pytest.param("install -d -o1000 -m700 data/leader", {}, 10001, id="0700"),
        pytest.param("", {"environment": {"DATA_DIR": "/data/my node"}}, 10001, id="subdirectory"),
        pytest.param("", {"user": "1234:1234"}, 1234, id="another user"),
        pytest.param("", {"user": "1234", "volumes": ["leader:/data"]}, 1234, id="another user on a volume"),
    ],
)
def test_an_empty_directory(project, as_root, script, changes, user):
    as_root(script)
    configure(project, **changes)
    follow_advice(project, user)


@pytest.mark.parametrize("files", ["*", "retinue.db"])
def test_files_of_another_user_keep_their_data(project, as_root, files):
    as_root("install -d -o10001 data/leader")
    configure(project)
    start_and_write(project, "before")
    project.run("down")
    as_root(f"chown 1000 data/leader/{files}")
    follow_advice(project, 10001)
    assert project.has("leader", "before", "x")


def test_a_read_only_mount_is_not_blamed_on_its_owner(project):
    configure(project, volumes=["./data/leader:/data:ro"])
    error = project.run("up", with_stderr=True)
    assert "Read-only file system" in error
    assert "chown" not in error
