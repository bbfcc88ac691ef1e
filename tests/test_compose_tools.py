"""The commands of Compose's tools, without an engine. tests/containers runs them on one.

As inside the Compose network, the addresses that these nodes advertise are closed.
"""

import json
import os
import re
import shlex
import signal
import subprocess
import sys

import pytest
import yaml

from retinue.cli import main
from tests.manual import ROOT
from tests.waiting import wait_until

SERVICES = yaml.safe_load((ROOT / "docker-compose.yml").read_text())["services"]
NUMBERS = range(6)


@pytest.fixture
def cluster(nodes):
    nodes.own = {
        number: {"advertise_url": nodes.url(f"closed{number}"), "peer_host": "127.0.0.1"} for number in NUMBERS
    }
    nodes.own[0] |= {"followers": tuple(map(nodes.url, NUMBERS[1:])), "write_quorum": 3}
    nodes.start(*reversed(NUMBERS))
    nodes.at_leader("PUT", "/kv/color?w=all", {"value": "blue"})
    return nodes


def with_addresses(cluster, text):
    return re.sub(r"http://\w+:800(\d)", lambda url: cluster.url(int(url[1])), text)


def arguments_of(cluster, tool):
    """The arguments that the tool gives to Python."""
    return shlex.split(with_addresses(cluster, SERVICES[tool]["entrypoint"]))[2:]


def start_test(cluster):
    """Docker passes the proxy of a campus to its containers, which does not reach the nodes."""
    environment = os.environ | {"http_proxy": cluster.url("closed"), "no_proxy": "", "NO_PROXY": ""}
    command = [sys.executable, *arguments_of(cluster, "test")]
    return subprocess.Popen(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True)


def keys_and_settings(cluster, leader):
    configs = [cluster.send("GET", "/config", number=number).json() for number in NUMBERS]
    networks = [(config["max_delay_ms"], config["held_back"]) for config in configs]
    return cluster.send("GET", "/dump", number=leader).json(), configs[leader]["write_quorum"], networks


def promote(cluster, number):
    cluster.send("POST", "/promote", {}, number=number).checked()


def test_no_tool_starts_a_node_which_would_reset_its_settings():
    tools = {name: service.get("depends_on") for name, service in SERVICES.items() if "profiles" in service}
    assert tools == dict.fromkeys(["test", "perf", "retinue"])


def test_all_three_work_while_a_follower_leads(cluster, tmp_path, monkeypatch, capsys):
    before = keys_and_settings(cluster, 0)
    promote(cluster, 2)
    printed, _ = start_test(cluster).communicate()
    assert printed.count(" PASSED") == 8, printed
    quick = ["--writes=10", "--quorums=1,5", "--max-delay-ms=10", f"--out={tmp_path}"]
    assert main([*arguments_of(cluster, "perf")[2:], *quick]) == 0
    monkeypatch.setenv("RETINUE_URL", with_addresses(cluster, SERVICES["retinue"]["environment"]["RETINUE_URL"]))
    assert main(["verify"]) == 0
    assert "All 6 nodes agree on 1 key" in capsys.readouterr().out
    assert keys_and_settings(cluster, 2) == before


def test_the_integration_test_runs_as_a_script_and_takes_no_value_of_an_option_for_a_test():
    file = "tests/test_integration.py"
    command = [sys.executable, file, "--collect-only", "--deselect", f"{file}::test_a_"]
    assert "3/8 tests collected" in subprocess.check_output(command, cwd=ROOT, text=True)


def test_verify_compares_the_others_while_the_first_node_is_down(cluster, capsys):
    promote(cluster, 2)
    cluster.stop(0)
    assert main(["verify", f"--url={','.join(map(cluster.url, NUMBERS))}", "--quiet=0.2", "--json"]) == 1
    found, _ = json.JSONDecoder().raw_decode(capsys.readouterr().out)
    assert (found["leader"], list(found["silent"]), found["differences"]) == ("follower2", ["leader"], [])

    first_two, others = (",".join(map(cluster.url, numbers)) for numbers in (NUMBERS[:2], NUMBERS[1:]))
    assert main(["verify", f"--url={first_two}", f"--followers={others}"]) == 4
    assert f"No server responds at {cluster.url(0)}" in capsys.readouterr().err


@pytest.mark.slow(unless=["retinue"])
@pytest.mark.parametrize("tool", ["test", "retinue"])
def test_a_tool_waits_for_the_leader_that_returns(cluster, tool, capsys):
    promote(cluster, 2)
    cluster.stop(0)
    cluster.start(0)
    if tool == "test":
        printed, _ = start_test(cluster).communicate()
        assert printed.count(" PASSED") == 8, printed
    else:
        assert main(["verify", f"--url={','.join(map(cluster.url, NUMBERS))}", "--json"]) == 0
        assert '"leader": "leader"' in capsys.readouterr().out


@pytest.mark.slow(unless=["SIGINT"])
@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM"])
def test_an_interrupted_integration_test_undoes_its_changes(cluster, name):
    before = keys_and_settings(cluster, 0)
    with start_test(cluster) as test:
        wait_until(lambda: cluster.send("GET", "/status").json()["keys"] > 1, "the test has written a key", 60)
        test.send_signal(signal.Signals[name])
        printed, _ = test.communicate()
    assert test.returncode == pytest.ExitCode.INTERRUPTED, printed
    assert keys_and_settings(cluster, 0) == before
