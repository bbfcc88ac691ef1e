"""Redis clients with Sentinel support, and our own client, follow the leader and lose no acknowledged write."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import redis

from retinue.cluster.local import Cluster
from retinue.settings import RESP_PORT_OFFSET
from tests.cluster.conftest import StartCluster
from tests.cluster.verification import led
from tests.waiting import wait_until

CLIENTS = Path(__file__).parents[1] / "resp" / "clients"
MORE = 50
FAILOVERS = 10

# It catches no errors: the client itself must retry each write through a failover.
OWN_CLIENT = """
import itertools, sys, retinue
client = retinue.Client(sys.argv[1], timeout_s=60)
for number in itertools.count(1):
    client.put(f"followed:{number}", str(number))
    print(number, flush=True)
"""


def follow(cluster: Cluster, folder: Path, failovers: int, *command: str, **environment: str) -> None:
    """Let a client write while a node is promoted, and then leaders are killed; no acknowledged write may be lost."""
    ports = [port - RESP_PORT_OFFSET for port in cluster.ports]
    ack_file = folder / "acknowledged"

    def acknowledged() -> list[int]:
        return [
            int(line) for line in ack_file.read_text(encoding="ascii").splitlines(keepends=True) if line[-1] == "\n"
        ]

    def wait_for_progress() -> None:
        enough = len(acknowledged()) + MORE
        wait_until(lambda: len(acknowledged()) >= enough, "the client keeps writing")

    with ack_file.open("w") as output:
        client = subprocess.Popen([*command, *map(str, ports)], stdout=output, env=os.environ | environment)
    try:
        wait_for_progress()
        cluster.request("follower1", "POST", "/promote", {}, timeout_s=20).checked()
        wait_for_progress()
        for _ in range(failovers):
            killed = led(cluster)
            cluster.kill(killed)
            wait_for_progress()
            cluster.start([killed])
    finally:
        client.kill()
        client.wait()
    with redis.Redis(port=ports[cluster.names.index(led(cluster))]) as leader:
        numbers = acknowledged()
        found = leader.mget([f"followed:{number}" for number in numbers])
    assert found == [b"%d" % number for number in numbers]


@pytest.mark.timeout(600)
@pytest.mark.parametrize("failovers", [1, pytest.param(FAILOVERS, marks=pytest.mark.long)])
def test_redis_py_follows_the_leader(start_cluster: StartCluster, tmp_path: Path, failovers: int) -> None:
    cluster = start_cluster(followers=3, write_quorum=1, leader_returns=False)
    follow(cluster, tmp_path, failovers, sys.executable, str(CLIENTS / "sentinel_redis_py.py"))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_our_own_client_follows_the_leader(start_cluster: StartCluster, tmp_path: Path) -> None:
    cluster = start_cluster(followers=3, write_quorum=1, leader_returns=False)
    follow(cluster, tmp_path, FAILOVERS, sys.executable, "-c", OWN_CLIENT, ",".join(map(cluster.url, cluster.names)))


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("library", ["ioredis", "redis"])
def test_clients_of_node_js_follow_the_leader(start_cluster: StartCluster, tmp_path: Path, library: str) -> None:
    if shutil.which("npm") is None:
        pytest.skip("npm is not installed here")
    install = ["npm", "install", "--silent", "--prefix", str(tmp_path), library]
    if subprocess.run(install, timeout=300, check=False).returncode:
        pytest.skip(f"{library} cannot be installed here")
    cluster = start_cluster(followers=3, write_quorum=1, leader_returns=False)
    script = str(CLIENTS / "sentinel_node.js")
    follow(cluster, tmp_path, FAILOVERS, "node", script, library, NODE_PATH=str(tmp_path / "node_modules"))
