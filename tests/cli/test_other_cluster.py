"""Subcommands beside a cluster that they did not start, as after `docker compose up`."""

import json
import re

import pytest

from retinue import cli
from retinue.cli import destination
from retinue.cluster.local import lookup
from retinue.cluster.local.cluster import Cluster
from tests.serving import ports_in_a_row
from tests.waiting import wait_until


@pytest.fixture
def run(nodes, tmp_path, monkeypatch, capsys):
    port = ports_in_a_row(6)
    nodes.ports.update(enumerate(range(port, port + 6)))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PORT", str(port))
    for module in (lookup, destination):
        monkeypatch.setattr(module, "DEFAULT_URL", nodes.url(0))
    monkeypatch.setattr(lookup, "_CHECKOUT", tmp_path)
    monkeypatch.setattr(lookup, "IMAGE_VOLUME", nodes.directory(1))  # The nodes stand for the checkout's containers.

    def run_subcommand(command, code=0):
        assert cli.main(command.split()) == code
        return "".join(capsys.readouterr())

    return run_subcommand


def test_the_cluster_is_shown_and_used_also_after_a_failover(nodes, run, tmp_path):
    assert "No cluster exists" in run("nodes")
    nodes.start(1, 2, 0, leader_returns=False)
    nodes.wait_for(2)
    summary = nodes.status(0)["summary"]
    assert "\n".join(summary["lines"][1:]) in run("nodes")
    listed = json.loads(run("nodes --json"))
    assert (listed["nodes"], listed["summary"], listed["other_cluster"]["summary"]) == ([], None, summary)
    for command, code in (("stop follower1", 0), ("logs", 1), ("start", 2), ("restart", 2)):
        assert "docker compose" in run(command, code)

    earlier = Cluster(tmp_path / ".retinue", list(nodes.ports.values()))
    earlier.write_state(dict.fromkeys(earlier.names), stopped=True)
    assert "is stopped" in run("nodes")
    assert "healthy" not in run("nodes")

    nodes.stop(0)
    wait_until(lambda: "writes: accepted" in run("nodes"))
    assert re.search(r"^follower\d (leads|has led for)", run("nodes"), re.MULTILINE)
    run("put color red")
    assert run("get color --read strong").startswith(f"redThe node at {nodes.url(0)} does not respond")
    run("status", code=4)
    run("config held_back=true", code=4)
    assert "Not compared" in run("verify --quiet 0.1", code=1)
    run("promote", code=4)


def test_a_node_of_another_cluster_on_the_next_port_is_left_alone(nodes, run):
    nodes.start(1, role="leader")
    nodes.wait_for(0, 1)
    assert "No cluster exists" in run("nodes")
    run("put color red", code=4)
    assert nodes.status(1)["keys"] == 0


@pytest.mark.parametrize("setting", ["require_token", "tls"])
def test_the_state_of_a_secured_cluster_is_unknown(nodes, run, setting):
    nodes.secret = b"0123456789abcdef" * 4
    nodes.start(0, followers=(), write_quorum=0, **{setting: True})
    assert "Its state is unknown" in run("nodes")


def test_three_nodes_that_survive_no_failure_warn_until_the_advice_is_followed(run):
    try:
        warning = json.loads(run("start --follower-count 2 --no-resp --json"))["summary"]["warning"]
        assert f"warning: {warning}" in run("nodes")
        run(warning.split("`")[1].removeprefix("retinue "))
        assert "warning" not in run("nodes")
    finally:
        run("stop")


def test_no_other_member_stands_in_for_a_caller_with_a_token(nodes, run, monkeypatch):
    nodes.start(1, 2, 0, failover_ms=0)
    nodes.wait_for(2)
    nodes.stop(0)
    parsed = cli.build_parser().parse_args(["get", "color"])
    assert nodes.url(1) in destination.resolve(parsed).urls
    monkeypatch.setenv("RETINUE_TOKEN", "token")
    assert destination.resolve(parsed).urls == (nodes.url(0),)


def test_the_members_of_an_earlier_cluster_do_not_count_for_the_node_at_the_default_address(nodes, run):
    nodes.start(1, 2, 0, failover_ms=0)
    nodes.wait_for(2)
    nodes.wipe(0)
    nodes.start(0, role="follower", followers=(), write_quorum=0)
    assert list(lookup.cluster_at(nodes.ports[0])) == [nodes.url(0)]
