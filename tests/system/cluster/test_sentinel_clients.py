"""Redis clients with Sentinel support, and our own client, follow the leader and lose no acknowledged write."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import redis

from retinue import LocalCluster
from tests.waiting import wait_until

CLIENTS = Path(__file__).parents[2] / "server" / "resp" / "clients"
MORE = 50
FAILOVERS = 10
FOUR_SYNCED_NODES = pytest.mark.retinue(nodes=4, write_quorum=1, synchronous="FULL")
"""For the long runs, in which killed nodes lead again with what they have stored."""

# It catches no errors: the client itself must retry each write through a failover.
OWN_CLIENT = """
import itertools, sys, retinue
client = retinue.Client(sys.argv[1], timeout_s=60)
for number in itertools.count(1):
    client.put(f"followed:{number}", str(number))
    print(number, flush=True)
"""


def follow(cluster: LocalCluster, folder: Path, failovers: int, *command: str, **environment: str) -> None:
    """Let a client write while a node is promoted, and then leaders are killed; no acknowledged write may be lost."""
    ports = [port for _, port in cluster.sentinels]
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
        cluster.followers[0].client().request("POST", "/promote", {}, timeout_s=20)
        wait_for_progress()
        for _ in range(failovers):
            killed = cluster.wait_for_leader()
            killed.kill()
            wait_for_progress()
            killed.start()
    finally:
        client.kill()
        client.wait()
    with redis.from_url(cluster.wait_for_leader().redis_url) as leader:
        numbers = acknowledged()
        found = leader.mget([f"followed:{number}" for number in numbers])
    assert found == [b"%d" % number for number in numbers]


@pytest.mark.timeout(600)
@pytest.mark.parametrize("failovers", [1, pytest.param(FAILOVERS, marks=(pytest.mark.slow, FOUR_SYNCED_NODES))])
def test_redis_py_follows_the_leader(retinue_cluster: LocalCluster, tmp_path: Path, failovers: int) -> None:
    follow(retinue_cluster, tmp_path, failovers, sys.executable, str(CLIENTS / "sentinel_redis_py.py"))


@FOUR_SYNCED_NODES
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_our_own_client_follows_the_leader(retinue_cluster: LocalCluster, tmp_path: Path) -> None:
    follow(retinue_cluster, tmp_path, FAILOVERS, sys.executable, "-c", OWN_CLIENT, ",".join(retinue_cluster.urls))


@FOUR_SYNCED_NODES
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("library", ["ioredis", "redis"])
def test_clients_of_node_js_follow_the_leader(retinue_cluster: LocalCluster, tmp_path: Path, library: str) -> None:
    if shutil.which("npm") is None:
        pytest.skip("npm is not installed here")
    install = ["npm", "install", "--silent", "--prefix", str(tmp_path), library]
    if subprocess.run(install, timeout=300, check=False).returncode:
        pytest.skip(f"{library} cannot be installed here")
    script = str(CLIENTS / "sentinel_node.js")
    follow(retinue_cluster, tmp_path, FAILOVERS, "node", script, library, NODE_PATH=str(tmp_path / "node_modules"))
