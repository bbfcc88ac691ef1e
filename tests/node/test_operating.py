"""What an operator of several machines relies on: quorum rules, warnings, and the advertised address."""

import dataclasses
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from retinue import cli
from retinue.errors import SettingsError
from retinue.node.advertising import with_reachable_address
from retinue.node.node import Node
from retinue.node.status.tolerance import failures_survivable
from retinue.node.storage.memory import MemoryStore
from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import load
from tests.serving import Cluster, Host, StartLeader
from tests.waiting import wait_until


def followers(count: int) -> list[str]:
    return [f"127.0.0.1:{8001 + number}" for number in range(count)]


@pytest.mark.parametrize(("count", "majority"), [(0, 0), (1, 1), (2, 1), (3, 2), (4, 2)])
def test_a_quorum_rule_becomes_a_number(count: int, majority: int, tmp_path: Path) -> None:
    file = tmp_path / "retinue.toml"
    file.write_text('write_quorum = "all"')
    settings = load({"followers": followers(count)}, {"WRITE_QUORUM": "Majority"})
    assert (settings.write_quorum, settings.quorum_rule) == (majority, "majority")
    assert dataclasses.replace(settings, max_connections=5).quorum_rule == "majority"
    assert load({"followers": followers(count)}, {}, file).write_quorum == count
    follower = load({"role": "follower", "write_quorum": "majority"}, {})
    assert (follower.quorum_for(0), follower.quorum_for(count + 1)) == (None, majority)


def test_an_unknown_rule_is_refused() -> None:
    with pytest.raises(SettingsError, match=r"--write-quorum=most .* majority or all"):
        load({"write_quorum": "most"}, {})


@pytest.mark.parametrize(
    ("nodes", "quorum", "counts", "cure"),
    [
        (1, 0, (0, 0), None),
        (2, 1, (0, 0), "three or more nodes"),
        (3, 0, (2, 0), "write_quorum=majority"),
        (3, 1, (1, 1), None),
        (3, 2, (0, 0), "write_quorum=majority"),
        (5, 1, (3, 1), None),
        (6, 3, (2, 2), None),
    ],
)
def test_failures_survivable(nodes: int, quorum: int, counts: tuple[int, int], cure: str | None) -> None:
    settings = load({"followers": followers(nodes - 1), "write_quorum": quorum, "memory": True}, {})
    tolerance = failures_survivable(Node(settings, MemoryStore()))
    assert (tolerance.writes, tolerance.elections) == counts
    assert tolerance.warning is None if cure is None else cure in tolerance.warning


def test_the_cure_in_the_warning_works(
    host: Host, request: pytest.FixtureRequest, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = Cluster(host)
    request.addfinalizer(cluster.stop)
    leader = cluster.leader
    assert cli.main(["status", "--url", leader.http.url]) == 0
    assert "`retinue config write_quorum=majority`" in capsys.readouterr().out
    assert cli.main(["config", "max_delay_ms=0", "--url", leader.http.url, "write_quorum=majority"]) == 0
    status = leader("GET", "/status").json()
    assert (status["write_quorum"], status["failures_survivable"]["warning"]) == (1, None)


def test_the_command_passes_a_silent_node_but_promotes_no_other(start_leader: StartLeader) -> None:
    leader = start_leader()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        urls = f"127.0.0.1:{silent.getsockname()[1]},{leader.http.url}"
        assert cli.main(["put", "k", "v", "--url", urls]) == 0
    assert cli.main(["promote", "--url", urls]) != 0


@pytest.mark.parametrize(
    ("words", "value"), [(["--json-value", "-5"], "-5"), (["--ttl", "5", "--", "-v"], "-v"), (["--json", ""], "")]
)
def test_options_may_stand_between_arguments(words: list[str], value: str) -> None:
    assert cli.build_parser().parse_args(["put", "k", *words]).value == value


@pytest.mark.parametrize("words", [["v", "--json", "w"], ["--json", "v", "w"], ["--json", "--other", "v"]])
def test_surplus_arguments_are_refused(words: list[str]) -> None:
    with pytest.raises(SystemExit):
        cli.build_parser().parse_args(["put", "k", *words])


def test_a_leader_on_every_address_advertises_the_one_towards_its_followers(caplog: pytest.LogCaptureFixture) -> None:
    given = {"host": "0.0.0.0", "insecure": True, "followers": followers(2)}
    local = with_reachable_address(load(given, {}))
    assert (local.peer_host, local.allowed_hosts) == ("127.0.0.1", (socket.gethostname(),))
    assert with_reachable_address(load(given | {"peer_host": "a.example"}, {})).advertise_url == "http://a.example:8000"
    assert with_reachable_address(load(given | {"followers": "[::1]:8001"}, {})).peer_host == socket.gethostname()
    assert "set peer_host" in caplog.text


def test_a_follower_on_another_port_names_the_data_that_it_leaves_behind(tmp_path: Path) -> None:
    def start_and_stop(port: int) -> str:
        file = tmp_path / f"{port}.log"
        command = [sys.executable, "-m", "retinue", "serve", "--role", "follower", "--port", str(port)]
        with file.open("w") as log, subprocess.Popen(command, cwd=tmp_path, stderr=log) as process:
            try:
                wait_until(lambda: "serves http" in file.read_text())
            finally:
                process.terminate()
        return file.read_text()

    first, second = free_ports(2)
    assert "starts empty" not in start_and_stop(first)
    assert f"no running node uses the data in .retinue/follower-{first}." in start_and_stop(second)
