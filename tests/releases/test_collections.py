"""The first collection in a cluster with real processes of the releases that have none."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import redis

from retinue import cli
from retinue.client.blocking import call
from retinue.cluster.ports import free_ports
from retinue.errors import ClusterError
from retinue.home.files import Home
from retinue.tokens import operator_token, read_secret
from tests.clusters import RecordedCluster
from tests.releases.recorded import source_of
from tests.system.cluster.verification import agree, follower, put, status
from tests.waiting import wait_until

pytestmark = pytest.mark.parametrize("release", ["f916ec0", pytest.param("a018815", marks=pytest.mark.slow)])


def downgrade(cluster: RecordedCluster, name: str) -> None:
    with cluster.old_release():
        cluster.restart(name)


def settle(cluster: RecordedCluster, leader: str = "leader") -> None:
    if status(cluster, leader)["node_type"] != "leader":
        cluster.request(leader, "POST", "/promote", {}, timeout_s=30).checked()
    wait_until(lambda: [each["state"] for each in status(cluster, leader)["followers"]] == ["live", "live"])
    wait_until(lambda: status(cluster, leader)["serving"])
    put(cluster, "turn", leader, leader)
    wait_until(lambda: agree(cluster), "all logs are equal")


@pytest.fixture
def cluster(release: str, tmp_path: Path) -> Iterator[RecordedCluster]:
    settings = {"write_quorum": "1", "failover_ms": "0"}
    made = RecordedCluster(tmp_path / "cluster", free_ports(3), settings, release=release)
    yield made
    made.stop()


def test_nodes_go_up_and_down_until_the_first_collection(cluster: RecordedCluster) -> None:
    with cluster.old_release():
        cluster.start()
    cluster.restart("follower1")
    settle(cluster)
    settle(cluster, "follower1")
    with pytest.raises(redis.ResponseError, match="Upgrade and start leader and follower2, last seen with an older"):
        cluster.redis("follower1", "HSET", "h", "f", "v")
    settle(cluster, "follower2")
    downgrade(cluster, "follower1")
    settle(cluster, "follower1")

    for name in "leader", "follower2":
        cluster.restart(name)
    settle(cluster, "leader")
    with pytest.raises(redis.ResponseError, match="Upgrade and start follower1,"):
        cluster.redis("leader", "HSET", "h", "f", "v")
    cluster.restart("follower1")
    settle(cluster)
    assert cluster.redis("leader", "HSET", "h", "f", "v") == 1

    settle(cluster)
    with pytest.raises(ClusterError, match="has format 6 and this release reads formats 3 to 5"):
        downgrade(cluster, "follower2")
    cluster.start(["follower2"])
    assert cluster.redis("follower2", "HGET", "h", "f") == b"v"


@pytest.mark.slow
def test_a_member_that_was_downgraded_while_down_stays_out_until_it_is_upgraded(
    cluster: RecordedCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.start()
    settle(cluster)
    cluster.stop(["follower2"])
    assert cluster.redis("leader", "HSET", "h", "f", "v") == 1
    with cluster.old_release():
        cluster.launch(["follower2"])
    wait_until(lambda: "upgrade the node with the older release" in follower(cluster, "follower2")["link"]["refused"])
    assert cluster.request("follower2", "POST", "/promote?timeout_ms=1000", {}, timeout_s=30).status == 503
    assert cluster.redis("leader", "HSET", "h", "g", "v") == 1

    cli.main(["doctor", "--json", "--wait", "0", "--url", cluster.url("leader")])
    links = [each for each in json.loads(capsys.readouterr().out)["findings"] if each["check"] == "link"]
    assert links
    assert all("install the newest release" in json.dumps(each["cures"]) for each in links)

    cluster.restart("follower2")
    settle(cluster)
    assert cluster.redis("follower2", "HGET", "h", "f") == b"v"


@pytest.mark.slow
def test_an_older_machine_cannot_join_until_it_is_upgraded(release: str, tmp_path: Path) -> None:
    def run(name: str, *words: str, **variables: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-Pm", "retinue", *words, f"--home={tmp_path / name}"]
        return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)

    ports = dict(zip("ab", free_ports(2), strict=True))
    where = {name: (f"--name={name}", "--address=127.0.0.1", f"--port={ports[name]}", "--background") for name in ports}
    with ExitStack() as cleanup:
        for name in ports:
            cleanup.callback(run, name, "stop")
        ticket = run("a", "init", *where["a"]).stdout.split()[-1]
        home = Home(tmp_path / "a")
        token = operator_token(read_secret(home.secret_file))
        port = call(home.identity().url, "GET", "/config", token=token, ca=home.ca_file).json_object["resp_port"]
        with redis.Redis("127.0.0.1", port, password=token, ssl=True, ssl_ca_certs=home.ca_file) as client:
            assert client.hset("h", "f", "v") == 1
        assert run("a", "token", "create", "--role=read", "--name=shop").returncode == 0
        listed = run("a", "token", "list").stdout
        assert ("shop" in listed, "collections" in listed) == (True, False)

        refused = run("b", "join", ticket, *where["b"], PYTHONPATH=str(source_of(release)))
        assert "upgrade the node with the older release" in " ".join(refused.stderr.split())
        run("b", "stop")
        assert "b has joined" in run("b", "join", ticket, *where["b"]).stdout
