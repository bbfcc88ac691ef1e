"""A running cluster gets its write quorum and delays back, however the experiment ends."""

import asyncio
import signal
import subprocess
import time

import pytest

from retinue import LocalCluster
from retinue.client.blocking import call
from retinue.lab.options import ExperimentSettings, NetworkConditions
from retinue.lab.targets.opening import Where, open_target
from retinue.plumbing.processes import RETINUE
from tests.inherited import default_sighup
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

ORIGINAL = (1, 0)


@pytest.fixture
def cluster():
    with LocalCluster(nodes=4, write_quorum=1) as cluster:
        cluster.wait_for_replication()
        yield cluster


def config_of(node):
    config = call(node.url, "GET", "/config").json()
    return config["write_quorum"], config["max_delay_ms"]


def run(cluster, experiment):
    async def with_delays():
        async with open_target(Where(url=cluster.leader.url), ExperimentSettings()) as target:
            await target.simulate(NetworkConditions(delay_distribution="fixed", max_delay_ms=500))
            await experiment(target)

    asyncio.run(with_delays())


def test_after_an_interrupted_change_of_the_quorum(cluster):
    with pytest.raises(TimeoutError):
        run(cluster, lambda target: asyncio.wait_for(target.set_quorum(2), 0.2))
    cluster.client().put("behind", "the change")
    cluster.wait_for_replication()
    assert config_of(cluster.leader) == ORIGINAL


def test_after_the_leader_has_failed(cluster):
    async def experiment(target):
        await target.set_quorum(2)
        cluster.leader.kill()

    run(cluster, experiment)
    assert config_of(cluster.wait_for_leader()) == ORIGINAL


def test_what_cannot_be_restored_is_reported(cluster, capsys):
    leader = cluster.leader

    async def experiment(target):
        await target.set_quorum(3)
        cluster.followers[0].kill()

    run(cluster, experiment)
    assert "`retinue config write_quorum=1`" in capsys.readouterr().err
    assert config_of(leader)[1] == 0


@pytest.mark.parametrize("gap_s", [0.001, 0.005])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP])
def test_after_two_signals(cluster, tmp_path, number, gap_s):
    """A terminal that closes sends two, and so does an impatient user."""
    leader = cluster.leader
    line = f"lab quorum --url={leader.url} --quorums=2 --writes=10000 --max-delay-ms=100 --out={tmp_path}"
    with subprocess.Popen([*RETINUE, *line.split()], preexec_fn=default_sighup) as lab:
        try:
            wait_until(lambda: call(leader.url, "GET", "/dump").json(), "the lab writes", 60)
            for _ in range(2):
                lab.send_signal(number)
                time.sleep(gap_s)
            assert lab.wait(60), "the lab has run to its end"
        finally:
            lab.kill()
    assert config_of(leader) == ORIGINAL
