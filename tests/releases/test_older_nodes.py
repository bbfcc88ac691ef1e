"""A rolling upgrade from a release before the previous one is refused, and both steps of the refusal lose nothing."""

import subprocess

import pytest

from retinue import Client, __version__, cli
from retinue.cluster.local.cluster import Cluster
from retinue.node.links.handshake import UPGRADE_STEP
from retinue.plumbing.ports import free_ports
from retinue.plumbing.processes import RETINUE
from tests.releases.recorded import PREVIOUS, running
from tests.system.cluster.verification import led, put, status, wait_for_agreement
from tests.waiting import wait_until

REFUSED = ["e345ee1", "a018815", "323a153", "83c05c4", "5cddc29", "e829640e"]
FIRST_REFUSED, LAST_REFUSED = REFUSED[0], REFUSED[-1]


@pytest.fixture
def release():
    return LAST_REFUSED


@pytest.fixture
def refused(release, tmp_path):
    """A cluster of that release, in which follower1 runs today's code and has missed a write."""
    cluster = Cluster(tmp_path / "cluster", free_ports(3), {"write_quorum": "1"})
    try:
        with running(release):
            cluster.start()
        put(cluster, "before", "v", "leader")
        cluster.stop(["follower1"])
        cluster.launch(["follower1"])
        wait_until(lambda: UPGRADE_STEP in cluster.log_file("follower1").read_text())
        put(cluster, "meanwhile", "v", "leader")
        yield cluster
    finally:
        cluster.stop()


def check_upgraded(cluster):
    wait_for_agreement(cluster)
    assert {status(cluster, name)["release"] for name in cluster.names} == {__version__}
    with Client(cluster.url(led(cluster))) as client:
        assert [each.key for each in client.scan()] == ["before", "meanwhile"]


@pytest.mark.slow(unless=[FIRST_REFUSED, LAST_REFUSED])
@pytest.mark.parametrize("release", REFUSED)
def test_the_doctor_names_the_old_nodes_and_the_step(refused, capsys):
    for asked, old_nodes in ("leader", ["leader"]), ("follower1", ["leader", "follower2"]):
        assert cli.main(["doctor", "--url", refused.url(asked)]) == 7
        text = " ".join(capsys.readouterr().out.split())
        assert [name for name in refused.names if refused.url(name) in text] == old_nodes
        assert UPGRADE_STEP.removesuffix(".") in text
        assert "peer port" not in text
        assert "--accept-loss" not in text


@pytest.mark.slow(unless=[LAST_REFUSED])
@pytest.mark.parametrize("release", REFUSED)
def test_all_nodes_are_stopped_and_started(refused):
    refused.stop()
    refused.start()
    check_upgraded(refused)


def test_a_refused_node_is_not_recovered_while_the_old_nodes_serve(machines):
    def run_old(name, *words):
        command = [*RETINUE, *words, *machines.options(name), "--home", str(machines.home(name).path)]
        with running(LAST_REFUSED):
            return subprocess.check_output(command, text=True)

    ticket = run_old("a", "init").split()[-1]
    run_old("b", "join", ticket)
    run_old("c", "join", ticket)
    machines.run("b", "restart", "--background")
    assert "Nothing was changed" in machines.run("b", "recover", "--yes", code=1)


def test_the_nodes_go_through_the_previous_release(refused):
    for name in "follower1", "follower2", "leader":
        with running(PREVIOUS):
            refused.restart(name)
        wait_for_agreement(refused)
    for name in "follower1", "follower2", "leader":
        refused.restart(name)
    check_upgraded(refused)
