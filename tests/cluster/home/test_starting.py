"""`start` in a home whose node does not get ready, with real processes."""

import re
import shlex
import signal
import subprocess

import pytest

from retinue.cli import main
from retinue.cluster.home import process
from retinue.plumbing.processes import RETINUE
from tests.cluster.embedded.programs import processes_of
from tests.cluster.test_slow_start import DELAY, TIMEOUT_S
from tests.waiting import wait_until


def advice(message: str, beginning: str) -> list[str]:
    """The words of the command in a message that begins like this."""
    return shlex.split(re.search(f"`({beginning}[^`]*)`", message)[1])


@pytest.mark.slow
def test_a_start_ends_with_advice_if_the_node_is_locked_out_or_slow(machines, monkeypatch) -> None:
    home = machines.home("a")
    machines.create("a", "init")
    machines.run("a", "stop")
    with process.kept_stopped(home):
        assert "Another command is using" in machines.run("a", "start", code=1)

    with monkeypatch.context() as impatient, process.kept_stopped(home):
        impatient.setattr(process, "START_TIMEOUT_S", 0)
        message = machines.run("a", "start", code=1)
    assert "did not respond within 0 s" in message
    assert main(advice(message, "retinue start")[1:]) == 0  # Its process races with the one that is still starting.
    assert f"(pid {process.running(home).pid})" in machines.capsys.readouterr().err
    wait_until(lambda: processes_of(home.path) == [process.running(home)], "the loser of the race has exited")


@pytest.mark.slow
def test_a_start_waits_beyond_its_timeout_for_a_busy_node(machines, monkeypatch, tmp_path) -> None:
    machines.create("a", "init")
    (tmp_path / "sitecustomize.py").write_text(DELAY)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr(process, "START_TIMEOUT_S", TIMEOUT_S)
    machines.run("a", "restart")


def test_a_start_ends_with_advice_if_the_node_is_paused(machines, monkeypatch) -> None:
    machines.create("a", "init")
    node = process.running(home := machines.home("a"))
    node.send_signal(signal.SIGSTOP)
    wait_until(lambda: node.status() == "stopped")
    with monkeypatch.context() as impatient:
        impatient.setattr(process, "START_TIMEOUT_S", 0)
        impatient.setattr(process, "_PROBE_TIMEOUT_S", 0.05)
        message = machines.run("a", "start", code=1)
    subprocess.run(["sh", "-c", shlex.join(advice(message, "kill"))], check=True)
    machines.run("a", "start")
    assert process.running(home) == node


@pytest.mark.slow
def test_a_start_says_what_it_waits_for_and_how_long(machines) -> None:
    machines.create("a", "init")
    node = process.running(machines.home("a"))
    node.send_signal(signal.SIGSTOP)
    with subprocess.Popen([*RETINUE, "start", "--home", machines.home("a").path], stderr=subprocess.PIPE) as start:
        line = start.stderr.readline()
        node.send_signal(signal.SIGCONT)
        start.communicate()
    assert b"Waiting for a to load its data and listen, at most 60 s" in line
    assert start.returncode == 0


@pytest.mark.slow
def test_a_restart_without_a_majority_leaves_the_node_running(machines) -> None:
    machines.create("b", "join", machines.create("a", "init").split()[-1])
    machines.kill("b")
    doctor = advice(machines.run("a", "restart"), "retinue doctor")
    assert process.running(machines.home("a"))
    machines.run("b", "start")
    main([*doctor[1:], "--wait", "30"])
    assert "2 of 2 nodes" in machines.capsys.readouterr().out


def test_start_and_restart_show_the_summary_with_the_operators_names(machines):
    machines.create("a", "init")
    for subcommand in ("restart", "start"):
        assert {"led by: a", "writes: accepted"} <= set(machines.run("a", subcommand).splitlines())
