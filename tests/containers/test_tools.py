"""The README's way with Docker: the services `test`, `perf` and `retinue`."""

import html
import json
import os
import pty
import re
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from tests.containers.checkout import student_checkout
from tests.containers.compose import SERVICES, docker, until
from tests.test_docs_commands import WITH_DOCKER

pytestmark = pytest.mark.timeout(1500)

RUN = "docker compose run --rm"


@pytest.fixture(scope="module")
def student(docker_engine):
    with student_checkout() as opened:
        yield opened


@pytest.fixture
def running(student):
    """A cluster with a quorum and keys of its user. One key has a name that the lab uses by default."""
    terminal, project = student
    terminal.run("docker compose down --volumes && docker compose up -d --wait")
    terminal.run(f"{RUN} retinue config write_quorum=2")
    for key in "color", "lab-key0":
        project.put(key, "blue").checked()
    return student


def keys_and_settings(project):
    names = ("write_quorum", "min_delay_ms", "max_delay_ms", "seed", "links", "held_back")
    return [
        (project.request(node, "/dump").json(), {name: project.request(node, "/config").json()[name] for name in names})
        for node in SERVICES
    ]


def settled_state(project):
    until(lambda: all(project.has(node, "lab-key0", "blue") for node in SERVICES), "all nodes have the keys")
    return keys_and_settings(project)


def test_the_tools_keep_the_settings_from_the_shell_and_the_report_belongs_to_the_user(student):
    terminal, project = student
    terminal.run("docker compose down --volumes")
    assert "docker compose up" in terminal.run(f"{RUN} test || true")
    terminal.run("WRITE_QUORUM=1 docker compose up -d --build --wait")
    containers = project.run("ps", "--quiet")
    assert terminal.run(f"{RUN} test").count(" PASSED") == 8
    for _ in range(2):
        (terminal.directory / ".env").write_text("MAX_DELAY=30\n")
        printed = terminal.run(f"{RUN} perf --writes 10")
        report = terminal.directory / printed.rpartition("Report: ")[2].strip()
        assert json.loads(report.with_name("results.json").read_text())["settings"]["max_delay_ms"] == 30
        assert {file.stat().st_uid for file in report.parents[1].rglob("*")} == {terminal.directory.stat().st_uid}
        terminal.run("rm -r results .env")
    assert project.run("ps", "--quiet") == containers
    assert project.request("leader", "/config").json()["write_quorum"] == 1
    terminal.run("docker compose down --volumes")


@pytest.mark.parametrize("variable", ["REQUIRE_TOKEN", "RETINUE_TLS"])
def test_the_nodes_do_not_start_without_a_protection_that_is_set(student, variable):
    terminal, _ = student
    terminal.run(f"! {variable}=true docker compose up -d --build --wait")
    assert "needs peer_secret_file" in terminal.run("docker compose logs leader && docker compose down --volumes")


def test_the_column_of_the_readme(student):
    terminal, project = student
    printed = "".join(map(terminal.run, WITH_DOCKER))
    assert "8 passed" in printed
    assert "All 6 nodes agree on 0 keys" in printed
    assert {"report.html", "latency.png", "replicas.png"} <= {f.name for f in terminal.directory.glob("results/*/*")}
    assert project.run("ps", "--all", "--quiet") == ""


def test_the_report_has_the_race_and_commands_for_compose(running):
    terminal, _ = running
    printed = terminal.run(f"{RUN} perf --writes 20 --keys 2 --quorums 5")
    page = (terminal.directory / printed.rpartition("Report: ")[2].strip()).read_text()
    assert re.search(r"Without versions, \d+ of 10 cells", page)
    for command in re.findall("<pre>(.*)</pre>", page):
        assert command.startswith(f"{RUN} retinue lab ")
        (terminal.directory / "pasted.sh").write_text(html.unescape(command))  # so that its ports stay as they are
        assert "Report: results/" in terminal.run(". ./pasted.sh")
    terminal.run("rm -r results pasted.sh")


@pytest.mark.parametrize("fault", ["kill leader", "kill leader follower2 follower5", "promote"])
def test_after_a_failover_the_tools_work_and_change_nothing(running, fault):
    terminal, project = running
    before = settled_state(project)
    for tool in "test", "perf --writes 20 --max-delay-ms 100":
        if fault == "promote":
            project.promote("follower2" if tool == "test" else "follower4")
        else:
            terminal.run(f"docker compose {fault}")
            until(lambda: project.request("follower1", "/status").json()["leader"] != "leader", "the leader is gone")
            terminal.run("docker compose up -d --wait")
        terminal.run(f"{RUN} {tool}")
        assert "All 6 nodes agree on 2 keys" in terminal.run(f"{RUN} retinue verify")
        assert keys_and_settings(project) == before


def test_verify_names_the_nodes_that_are_down(running):
    terminal, project = running
    terminal.run("docker compose kill leader follower5")
    until(lambda: project.request("follower1", "/status").json()["leader"] not in ("leader", None), "a follower leads")
    printed = terminal.run(f"{RUN} retinue verify || true")
    assert "Not compared: leader at " in printed
    assert "Not compared: follower5 at " in printed


@pytest.mark.parametrize("has_terminal", [True, False])
@pytest.mark.parametrize("tool", ["test", "perf"])
def test_ctrl_c_leaves_the_keys_and_settings_as_they_were(running, tool, has_terminal):
    def has_changed_the_cluster():
        if tool == "test":
            return project.request("follower5", "/config").json()["held_back"]
        return len(project.request("leader", "/dump").json()) > 2

    terminal, project = running
    terminal.run(f"docker compose build {tool} && {RUN} retinue config max_delay_ms=700")
    before = settled_state(project)
    keyboard, device = pty.openpty()
    command = [shutil.which("setsid"), "--ctty", *RUN.split(), *([] if has_terminal else ["-T"]), tool]
    with subprocess.Popen(command, stdin=device, stdout=device, stderr=device, **terminal.options) as compose:
        os.close(device)
        with ThreadPoolExecutor() as threads:
            screen = threads.submit(read_screen, keyboard)
            until(has_changed_the_cluster, "the tool is at work", 120)
            os.write(keyboard, b"\x03")
        assert compose.wait() != 0, screen.result()
    os.close(keyboard)
    assert "Traceback" not in screen.result()
    until(lambda: not docker("ps", "--quiet", f"--filter=name={project.name}-{tool}"), "the tool has ended")
    until(lambda: keys_and_settings(project) == before, "all nodes are as before")


def read_screen(keyboard):
    """All that is printed until the terminal closes."""
    printed = b""
    with suppress(OSError):
        while chunk := os.read(keyboard, 65536):
            printed += chunk
    return printed.decode(errors="replace")
