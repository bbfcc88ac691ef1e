"""Several projects through a real engine: a run that is interrupted, killed or loses its engine, and the next one."""

import csv
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.containers.compose import docker
from tests.lab.grader.variants import draw, write_project

pytestmark = [pytest.mark.timeout(1500), pytest.mark.usefixtures("docker_engine")]

COMMAND = [sys.executable, "-m", "retinue", "check"]
KINDS = (("ps", "--all"), ("volume", "ls"), ("network", "ls"), ("image", "ls"))
TWO = "services:\n  leader: &node {%s}\n  follower: *node\n"
BROKEN = "FROM python:3.15-slim\nRUN echo oh dear; false"


@pytest.fixture(autouse=True)
def scratch(tmp_path, monkeypatch):
    (tmp_path / "scratch").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "scratch"))
    monkeypatch.chdir(tmp_path)
    return tmp_path / "scratch"


def check(*words):
    ended = subprocess.run([*COMMAND, *words, "--json"], capture_output=True, text=True, check=False)
    return ended.returncode, json.loads(ended.stdout)["projects"], ended.stderr


def stopped(words, stage, number, meanwhile=lambda: None):
    """Run until a line of progress matches, and send a signal. Return the progress so far, and the output."""
    progress = ""
    with subprocess.Popen([*COMMAND, *words], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            for line in process.stderr:
                progress += line
                if re.search(stage, line):
                    meanwhile()
                    break
        finally:
            process.send_signal(number)
        return progress, process.communicate()[0]


def in_engine(copy):
    return [each for kind in KINDS for each in docker(*kind, "--quiet", f"--filter=label=retinue.check={copy}").split()]


def latest_run():
    run = max(Path("results").iterdir())
    with (run / "results.csv").open(encoding="utf-8-sig", newline="") as file:
        return [row["result"] for row in csv.DictReader(file)], sorted(each.name for each in run.glob("projects/*"))


def write(name, leader, dockerfile=""):
    Path(name).mkdir()
    Path(name, "compose.yaml").write_text(TWO % leader)
    Path(name, "Dockerfile").write_text(dockerfile)


def test_an_interrupted_class_resumes(tmp_path, scratch):
    words = [str(tmp_path / "ann" / "lab"), str(tmp_path / "bob" / "lab")]
    write_project(Path(words[0]), draw(103, "lost sends"))
    write_project(Path(words[1]), draw(100))
    write("other", "build: .", BROKEN)

    def another_check_leaves_it_alone():
        [copy] = scratch.glob("retinue-check-*")
        before = in_engine(copy.name)
        assert "oh dear" in check("other", "--out=elsewhere")[1][0]["error"]
        assert copy.exists()
        assert {*before} & {*in_engine(copy.name)}

    stopped(words, "bob.*discovering", signal.SIGKILL, another_check_leaves_it_alone)
    [killed] = scratch.glob("retinue-check-*")
    assert in_engine(killed.name)
    assert latest_run() == (["FAIL", "not checked"], ["ann-lab"])

    progress, shown = stopped(words, "bob.*starting", signal.SIGINT)
    assert "ann" not in progress
    assert re.search(r"ann/lab +FAIL .*\n.*bob/lab +not checked(?s:.*)1 not finished", shown)
    assert (in_engine(killed.name), [*scratch.iterdir()]) == ([], [])

    code, [ann, bob], progress = check(*words)
    assert (code, ann["reused"], ann["faults"], bob["reused"], bob["faults"]) == (7, True, ["lost sends"], False, [])
    assert len([*Path(ann["folder"], "logs").iterdir()]) == 6
    assert re.match(r"=== start 1, (?s:.*)=== start 2, ", next(Path(ann["folder"], "logs").iterdir()).read_text())
    texts = [file.read_text() for file in Path(ann["folder"]).rglob("*") if file.is_file()]
    assert not re.search(rf"\bbob\b|{re.escape(str(tmp_path))}", " ".join(texts))

    code, projects, progress = check(*words, "--ignore=lost sends")
    assert (code, [each["reused"] for each in projects], progress) == (0, [True, True], "")


def test_errors_have_their_logs_and_are_tried_again(tmp_path):
    write("broken", "build: .", BROKEN)
    write("exiting", "image: 'python:3.15-slim', command: sh -c 'echo giving up; exit 3'")
    write("prying", "build: ., env_file: ../marks.env")
    for _ in range(2):
        code, [broken, exiting, prying], _ = check("broken", "exiting", "prying")
        assert (code, broken["reused"], exiting["reused"], prying["compose_file"]) == (1, False, False, "compose.yaml")
    assert "oh dear" in Path(broken["folder"], "logs", "build.log").read_text()
    assert "giving up" in Path(exiting["folder"], "logs", "leader.log").read_text()
    assert "marks.env" in prying["error"]
    assert str(tmp_path) not in Path(prying["folder"], "report.html").read_text()


def test_no_student_is_blamed_for_an_engine_that_stops(tmp_path, scratch, monkeypatch):
    for name in ("ann", "bob"):
        write(name, "image: 'python:3.15-slim', command: python -c 1/0")
    gone, real = tmp_path / "gone", shutil.which("docker")
    Path("docker").write_text(
        f'#!/bin/sh\n[ "$1" = start ] && touch {gone}\n[ -e {gone} ] && export DOCKER_HOST=unix://{gone}.sock\n'
        f'exec {shlex.quote(real)} "$@"\n'
    )
    Path("docker").chmod(0o755)
    with monkeypatch.context() as patched:
        patched.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
        code, projects, progress = check("ann", "bob")
    assert (code, latest_run(), "bob" in progress) == (1, (["error", "error"], []), False)
    assert all("Not checked. The Docker engine does not respond" in each["error"] for each in projects)
    [left] = scratch.glob("retinue-check-*")
    write("cy", "build: .", BROKEN)
    check("cy")
    assert (in_engine(left.name), [*scratch.iterdir()]) == ([], [])
