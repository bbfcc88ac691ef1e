"""`retinue check` through a real engine. Every test also shows that nothing is left, and no project is changed."""

import json
import signal
import subprocess
import sys
import time

import pytest

from tests.containers.compose import docker
from tests.containers.engine import ROOT
from tests.lab.grader.variants import FAULTS, draw, write_project

pytestmark = pytest.mark.timeout(1500)

COMMAND = [sys.executable, "-m", "retinue", "check"]
KINDS = (("ps", "--all"), ("volume", "ls"), ("network", "ls"), ("image", "ls"))


def engine_state():
    return [sorted(docker(*kind, "--quiet").split()) for kind in KINDS]


@pytest.fixture(autouse=True)
def leaves_nothing(docker_engine):
    before = engine_state()
    yield
    assert engine_state() == before


def files_in(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


def check(cwd, *words):
    ended = subprocess.run([*COMMAND, *map(str, words), "--json"], cwd=cwd, capture_output=True, text=True, check=False)
    return ended.returncode, json.loads(ended.stdout)["projects"]


def test_our_own_compose_file_passes(tmp_path):
    code, [project] = check(tmp_path, ROOT)
    assert (code, project["faults"], project["notes"], project["error"]) == (0, [], [], None)


@pytest.mark.parametrize(
    ("seed", "fault", "language"),
    [
        (100, None, "python"),
        (101, "lost sends", "perl"),
        (102, "followers share a container", "python"),
        *(pytest.param(seed, fault, "python", marks=pytest.mark.slow) for seed, fault in enumerate(FAULTS, 200)),
    ],
)
def test_a_variant_gives_its_finding(tmp_path, seed, fault, language):
    folder = tmp_path / "project"
    write_project(folder, draw(seed, fault, language))
    before = files_in(folder)
    _, [project] = check(folder, ".", f"--out={tmp_path / 'results'}")
    assert (project["faults"] + project["notes"], project["error"]) == ([fault] if fault else [], None)
    assert files_in(folder) == before


def test_a_bad_project_spoils_only_its_own_row(tmp_path):
    two = "services:\n  leader: {%s}\n  follower: {image: 'python:3.15-slim', command: sleep 600}\n"
    projects = {
        "invalid": {"compose.yaml": "services: ["},
        "unsafe": {"compose.yaml": two % "image: 'python:3.15-slim', privileged: true"},
        "broken": {"compose.yaml": two % "build: .", "Dockerfile": "FROM python:3.15-slim\nRUN echo oh dear; false"},
        "hanging": {"compose.yaml": two % "build: .", "Dockerfile": "FROM python:3.15-slim\nRUN sleep 600"},
        "exiting": {"compose.yaml": two % "image: 'python:3.15-slim', command: python -c 1/0"},
    }
    for name, files in projects.items():
        (tmp_path / name).mkdir()
        for file, text in files.items():
            (tmp_path / name / file).write_text(text)
    write_project(tmp_path / "good", draw(103, "old value wins"))
    code, results = check(tmp_path, *projects, "missing", "good", "--build-timeout=20")
    phrases = ["cannot read", "--allow-unsafe", "oh dear", "--build-timeout", "ZeroDivisionError", "does not exist"]
    assert [each["error"] for each, phrase in zip(results, phrases, strict=False) if phrase not in each["error"]] == []
    assert (code, results[-1]["faults"]) == (7, ["old value wins"])


@pytest.mark.parametrize(
    ("stage", "number"), [("building", signal.SIGINT), ("starting", signal.SIGTERM), ("paused", signal.SIGINT)]
)
def test_an_interrupted_check_cleans_up(tmp_path, stage, number):
    write_project(tmp_path, draw(104))
    with subprocess.Popen([*COMMAND, "."], cwd=tmp_path, stderr=subprocess.PIPE, text=True) as process:
        for line in process.stderr:
            if stage in line or "cleaning up" in line:
                process.send_signal(number)
                time.sleep(0.15)
                process.send_signal(number)
    assert process.returncode in (130, -number), "the last signal may come while Python exits"
