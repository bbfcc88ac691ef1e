"""A cluster's only node that has lost writes refuses at once, and goes on after the command that it names."""

import json
import os
import signal
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from retinue import Client, cli
from retinue.client.blocking import call
from retinue.errors import Conflict, NotServing, RetinueError
from retinue.plumbing import processes
from retinue.plumbing.ports import free_ports
from tests.cli.test_role import LOG, serving
from tests.serving import ports_in_a_row
from tests.system.disks.damages import accept_command_in
from tests.waiting import wait_until


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def delete(directory, pattern):
    for file in directory.glob(pattern):
        file.unlink()


def is_healthy(url):
    with suppress(RetinueError):
        return call(url, "GET", "/health").status == 200


def test_a_served_node_without_its_database_does_not_start_empty():
    with serving(DATA_DIR="my data") as url, Client(url) as client:
        lost = client.put("a", 1).version
    delete(Path("my data"), "retinue.db*")
    [port] = free_ports(1)
    url, settings = f"http://127.0.0.1:{port}", {"DATA_DIR": "my data", "PORT": str(port)}
    node = processes.spawn([*processes.RETINUE, "serve"], os.environ | settings, LOG)
    try:
        wait_until(lambda: "--accept-loss" in LOG.read_text(), "it logs the command", 60)
        assert call(url, "PUT", "/kv/a", {"value": "2"}).status == 503
        assert "--accept-loss" in call(url, "GET", "/backup").json_object["detail"]
        with Client(url, timeout_s=3600) as client:  # A client that retried would outlast the test.
            for request in partial(client.get, "a"), partial(client.put, "a", 2), client.scan:
                with pytest.raises(NotServing, match="--accept-loss"):
                    request()
        assert cli.main(accept_command_in(LOG.read_text())) == 0
        wait_until(lambda: is_healthy(url), "it goes on", 60)
        with pytest.raises(Conflict, match="earlier cluster"):
            call(url, "GET", f"/kv/a?min_version={lost}").checked()
        with Client(url) as client:
            assert client.put("a", 3).version > lost
    finally:
        processes.send([node], signal.SIGKILL)
        processes.wait([node], 20)


@pytest.mark.slow
def test_a_local_cluster_of_one_node_names_the_command(capsys):
    options = ["--data-dir", "my data", "--port", str(ports_in_a_row(1)), "--follower-count", "0"]
    url = f"http://127.0.0.1:{options[3]}"
    try:
        assert cli.main(["start", *options]) == cli.main(["stop", *options[:2]]) == 0
        earlier = Path("my data/leader/retinue.db").read_bytes()
        assert cli.main(["start", *options]) == cli.main(["put", "a", "1", "--url", url]) == 0
        assert cli.main(["stop", *options[:2]]) == 0
        Path("my data/leader/retinue.db").write_bytes(earlier)
        assert cli.main(["start", *options]) == 1
        refusal = capsys.readouterr().err
        assert "did not become healthy" not in refusal
        assert cli.main(accept_command_in(refusal)) == 0
        assert cli.main(["start", *options]) == cli.main(["put", "a", "2", "--url", url]) == 0
    finally:
        cli.main(["stop", *options[:2]])


@pytest.mark.slow(unless=["retinue.db-wal"])
@pytest.mark.parametrize("lost", ["retinue.db-wal", "retinue.db*"])
def test_a_home_names_the_command_and_so_does_its_doctor(machines, lost):
    machines.create("a", "init")
    machines.run("a", "put", "color", "kept")
    machines.run("a", "restart")
    version = json.loads(machines.run("a", "put", "color", "lost", "--json"))["version"]
    machines.kill("a")
    delete(machines.home("a").data_dir, lost)
    command = accept_command_in(machines.run("a", "start", code=1))
    assert cli.main(["doctor", "--home", str(machines.home("a").path)]) == 7
    assert f"on a: retinue {' '.join(command)}" in machines.capsys.readouterr().out
    assert cli.main(command) == 0
    machines.run("a", "doctor", "--wait", "30")
    assert ("kept" in machines.run("a", "scan")) == (lost == "retinue.db-wal")
    assert json.loads(machines.run("a", "put", "color", "new", "--json"))["version"] > version


@pytest.mark.slow
def test_the_last_member_of_a_shrunken_cluster_goes_on_under_its_name(machines):
    machines.create("a", "init")
    machines.create("b", "join", machines.invite("a"))
    machines.run("a", "leave", "--yes")
    machines.run("b", "put", "color", "kept")
    machines.run("b", "restart")
    machines.run("b", "put", "color", "lost")
    machines.kill("b")
    delete(machines.home("b").data_dir, "retinue.db-wal")
    assert cli.main(accept_command_in(machines.run("b", "start", code=1))) == 0
    machines.run("b", "doctor", "--wait", "30")
    machines.create("c", "join", machines.invite("b"))
    assert machines.run("c", "get", "color").strip() == "kept"


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["--data-dir", "."], "needs --accept-loss"),
        (["--accept-loss", "--data-dir", ".", "--url", "http://127.0.0.1:1"], "cannot be combined"),
        (["--accept-loss", "--data-dir", "missing"], "is no directory"),
        (["--accept-loss", "--data-dir", "."], "is not the data directory of a node"),
    ],
)
def test_a_wrong_command_changes_nothing(arguments, reason, capsys):
    assert cli.main(["promote", *arguments]) != 0
    assert reason in capsys.readouterr().err
    assert not any(Path().iterdir())
